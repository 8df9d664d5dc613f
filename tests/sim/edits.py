"""Tasks that users edit through any replica in some worlds, while they run and while faults strike."""

import json
import random
from typing import TYPE_CHECKING

from node.core.protocol.jobs import Job
from node.core.task_view import TaskReader
from sharding.ids import TaskId
from sharding.ownership import Token
from state.commands import ReplaceSpec
from state.entries import RunFacts
from state.facts import FIRST_RUN
from tests.sim.model import decode_spec, make_spec
from tests.sim.node import SimNode
from tests.sim.workload import SubmittedTask, is_replica

if TYPE_CHECKING:
    from tests.sim.world import World

ONE_IN = 4
MAX_TASKS = 12

Definition = tuple[str, int]
"""The name of a job's source, and its generation."""


class Edits:
    """Each edit points the task at a source with a new name."""

    def __init__(self, world: "World") -> None:
        self._world = world
        self._rng = random.Random(f"{world.seed}:edits")
        self._tasks: dict[str, SubmittedTask] = {}
        self._count = 0
        self._leased: dict[tuple[str, str, Token], Definition] = {}
        """Task, run and the token of a steward -> the definition with which it has leased jobs."""

    def step(self) -> None:
        if self._world.seed % ONE_IN != ONE_IN // 2:
            return
        if len(self._tasks) < MAX_TASKS and self._rng.random() < 0.15:
            self._submit_task()
        if self._tasks and self._rng.random() < 0.5:
            task = self._rng.choice(list(self._tasks.values())[-3:])
            readers = [pair for pair in self._list_readers(task) if pair[0].is_responsive]
            if readers:
                self._edit_task(task, *self._rng.choice(readers))

    def _submit_task(self) -> None:
        self._count += 1
        more = {"schedule": "every 10s"} if self._rng.random() < 0.3 else {}
        raw = make_spec(300, sharded=not more and self._rng.random() < 0.5, secret=False, name="submitted", more=more)
        if task := self._world.workload.submit_untracked(raw, f"edited-{self._count}"):
            self._tasks[task.id] = task

    def _edit_task(self, task: SubmittedTask, node: SimNode, reader: TaskReader) -> None:
        self._count += 1
        spec = decode_spec(reader.effective.raw)
        spec["source"]["name"] = f"edit-{self._count}"
        command = ReplaceSpec(json.dumps(spec, sort_keys=True).encode(), generation=1, edited=True)
        self._world.workload.write_command(node, task, command)

    def check_definition(self, job: Job, run: RunFacts | None) -> None:
        """I24: a job has the definition of every earlier job of its run that its steward can know of.

        `run`: the facts that the steward has. The run of a submit may begin without a fact, so it never has an edit.
        """
        if job.key.task not in self._tasks:
            return
        definition = (decode_spec(job.spec)["source"]["name"], job.generation)
        if job.key.run == FIRST_RUN:
            assert definition == ("submitted", 0), f"I24: {job.key} is leased with {definition}"
        self._leased.setdefault((job.key.task, job.key.run, job.token), definition)
        tokens = {job.token, *(fact.token for fact in run.facts.values())} if run else {job.token}
        self._world.hits["run of an edited task taken over"] += len(tokens) > 1
        for token in sorted(tokens):
            earlier = self._leased.get((job.key.task, job.key.run, token), definition)
            assert earlier == definition, f"I24: {job.key} began with {earlier}, and is leased with {definition}"

    def settle(self) -> None:
        for task in self._tasks.values():
            for node, _ in self._list_readers(task)[:1]:
                self._world.workload.send_command(node, task, "cancel")

    def _list_readers(self, task: SubmittedTask) -> list[tuple[SimNode, TaskReader]]:
        task_id = TaskId(task.slot, task.batch, task.index)
        return [
            (node, TaskReader(node.core, task_id, node.wall, node.find_ledger(task.slot, task.batch)))
            for node in self._world.members
            if node.up and is_replica(node, task.slot) and self._world.workload.find_entry(node, task)
        ]
