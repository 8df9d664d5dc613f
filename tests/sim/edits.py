"""Tasks that users edit through any replica in some worlds, while they run and while faults strike."""

import functools
import json
import random
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from node.core.protocol.jobs import Job
from node.core.task_view import TaskReader
from sharding.ids import TaskId
from sharding.ownership import Token
from state.commands import ChangeRetryPolicy, Command, ReplaceSpec
from state.entries import RunFacts
from state.facts import FIRST_RUN
from tests.sim.model import decode_spec, make_spec
from tests.sim.node import SimNode
from tests.sim.workload import SubmittedTask

if TYPE_CHECKING:
    from tests.sim.world import World

ONE_IN = 4
MAX_TASKS = 12
PARTS = ("source.name", "source.name", "transform", "errors.max", "retry.max_delay", "schedule", "overlap")

Definition = tuple[str, int]
"""The name of a job's source, and its generation."""


class Edit(NamedTuple):
    """`known`: the authors of the edits that the replica had. `lost`: the lost changes that it showed."""

    author: str
    part: str
    value: Any
    known: set[str]
    lost: set[tuple[str, Any]]


class Edits:
    """Each edit changes one of the `PARTS`. Replicas that cannot reach each other take concurrent edits."""

    def __init__(self, world: "World") -> None:
        self._world = world
        self._rng = random.Random(f"{world.seed}:edits")
        self._tasks: dict[str, SubmittedTask] = {}
        self._edits: dict[str, list[Edit]] = {}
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
            readers = [pair for pair in self.list_readers(task) if pair[0].is_responsive]
            for node, reader in self._rng.sample(readers, min(len(readers), self._rng.randint(1, 2))):
                self.edit_task(task, node, reader)

    def _submit_task(self) -> None:
        self._count += 1
        more = {"schedule": "every 10s"} if self._rng.random() < 0.3 else {}
        raw = make_spec(300, sharded=not more and self._rng.random() < 0.5, secret=False, name="submitted", more=more)
        if task := self._world.workload.submit_untracked(raw, f"edited-{self._count}"):
            self._tasks[task.id] = task

    def edit_task(self, task: SubmittedTask, node: SimNode, reader: TaskReader) -> None:
        self._count += 1
        spec = decode_spec(msgspec.json.encode(reader.effective.current))
        part = self._rng.choice(PARTS)
        value = _change_part(spec, part, self._count)
        starts_over = part in ("source.name", "transform")
        command: Command = ReplaceSpec(json.dumps(spec, sort_keys=True).encode(), int(starts_over), edited=True)
        if part == "retry.max_delay":
            command = ChangeRetryPolicy({"max_delay": value})
        edit = Edit(f"edit-{self._count}", part, value, _list_authors(reader), _list_lost_values(reader))
        self._edits.setdefault(task.id, []).append(edit)
        self._world.workload.write_command(node, task, command, by=edit.author)

    def check_definition(self, job: Job, run: RunFacts | None) -> None:
        """I24: a job has the definition of every earlier job of its run that its steward can know of.

        `run`: the facts that the steward has. The run of a submit may begin without a fact, so it never has an edit.
        """
        if job.key.task not in self._tasks:
            return
        definition = (decode_spec(job.spec)["source"]["name"], job.generation)
        if job.key.run == FIRST_RUN and b"schedule" not in self._tasks[job.key.task].raw:
            assert definition == ("submitted", 0), f"I24: {job.key} is leased with {definition}"
        self._leased.setdefault((job.key.task, job.key.run, job.token), definition)
        tokens = {job.token, *(fact.token for fact in run.facts.values())} if run else {job.token}
        self._world.hits["run of an edited task taken over"] += len(tokens) > 1
        for token in sorted(tokens):
            earlier = self._leased.get((job.key.task, job.key.run, token), definition)
            assert earlier == definition, f"I24: {job.key} began with {earlier}, and is leased with {definition}"

    def settle(self) -> None:
        for task in self._tasks.values():
            self._world.wait_until(30.0, functools.partial(self.check_merge, task))
            for node, _ in self.list_readers(task)[:1]:
                self._world.workload.send_command(node, task, "cancel")

    def check_merge(self, task: SubmittedTask, world: "World") -> None:
        """I25: all replicas have the same valid spec, with every mask. Each edit applies, was changed by a user who
        knew it, or is or was shown as lost. A task has started over only as often as its editors asked for.
        """
        readers = [reader for _, reader in self.list_readers(task)]
        assert len({repr(reader.effective) for reader in readers}) <= 1, f"I25: replicas differ about {task.id}"
        edits = self._edits.get(task.id, [])
        if not readers or _list_authors(readers[0]) != {edit.author for edit in edits}:
            return  # an edit was lost with a disk
        reader = readers[0]
        spec = decode_spec(msgspec.json.encode(reader.effective.current))
        assert "schedule" in spec or "overlap" not in spec, f"I25: {task.id} is invalid"
        assert reader.effective.generation <= sum(edit.part in ("source.name", "transform") for edit in edits), "I25"
        masked = {name for step in spec.get("transform", ()) for name in step["mask"]}
        shown = _list_lost_values(reader).union(*(edit.lost for edit in edits))
        world.hits["edit lost in a conflict"] += len(shown)
        for edit in edits:
            section, _, key = edit.part.partition(".")
            if edit.part == "transform":
                assert edit.value in masked, f"I25: {task.id} has lost the mask of {edit.value}"
            elif key and spec.get(section, {}).get(key) != edit.value:
                is_changed = any(other.part == edit.part and edit.author in other.known for other in edits)
                assert is_changed or (edit.part, edit.value) in shown, f"I25: {edit} of {task.id} has vanished"

    def list_readers(self, task: SubmittedTask) -> list[tuple[SimNode, TaskReader]]:
        task_id = TaskId(task.slot, task.submission, task.index)
        return [
            (node, TaskReader(node.core, task_id, node.wall, node.find_ledger(task.slot, task.submission)))
            for node in self._world.members
            if node.up and node.core.is_slot_holder(task.slot) and self._world.workload.find_entry(node, task)
        ]


def _change_part(spec: dict[str, Any], part: str, number: int) -> Any:
    """Change the spec, and return the new value. A task with `overlap` is invalid without a schedule."""
    section, _, key = part.partition(".")
    value: Any = f"edit-{number}" if part in ("source.name", "transform") else 1000 + number
    if key:
        spec.setdefault(section, {})[key] = value
    elif part == "transform":
        spec.setdefault("transform", [{"plugin": "fields", "mask": {}}])[0]["mask"][value] = "redact"
    elif "schedule" not in spec:
        spec["schedule"] = "every 10s"
    elif part == "overlap":
        spec["overlap"] = "queue"
    else:
        del spec["schedule"]
        spec.pop("overlap", None)
    return value


def _list_authors(reader: TaskReader) -> set[str]:
    return {fact.by for fact in reader.facts.commands if fact.by}


def _list_lost_values(reader: TaskReader) -> set[tuple[str, Any]]:
    """Return part and value of the lost changes. A source that lost as a whole stands for its name."""
    lost = [change for change in reader.effective.lost if change.part != "transform"]
    return {("source.name", it.value["name"]) if it.part == "source" else (it.part, it.value) for it in lost}
