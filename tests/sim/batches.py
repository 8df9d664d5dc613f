"""Asks for the status of batches as the service does, and compares it with what the tasks have really done."""

import random
from collections import Counter
from typing import TYPE_CHECKING

from collect_node.schema.batches import BatchStatus
from node.core.task_batches import TaskBatchKey, TaskBatchReport, have_enough_nodes_answered, merge_reports
from node.core.task_view import TaskReader
from node.runtime.task_batch_index import TaskBatchIndex
from sharding.ids import TaskId
from state.facts import FIRST_RUN
from state.merge import TERMINAL
from tests.sim.checkers import get_run_state
from tests.sim.disk import RecordId
from tests.sim.node import SimNode

if TYPE_CHECKING:
    from tests.sim.workload import SubmittedTask
    from tests.sim.world import World

BATCH_SEEDS = (19, *range(0, 100, 10))
"""The tasks of a world have batches if its seed ends with these digits."""
SUBMITS_PER_BATCH = 4


def choose_batch(seed: int, key: str) -> str:
    """Return the batch of a submit. Those of the ordinary workload have keys such as "key-7"."""
    number = key.removeprefix("key-")
    if seed % 100 not in BATCH_SEEDS or not number.isdigit():
        return ""
    return f"batch-{int(number) // SUBMITS_PER_BATCH}"


class Batches:
    def __init__(self, world: "World") -> None:
        self._world = world
        self._rng = random.Random(f"{world.seed}:batches")
        self._indexes: dict[tuple[str, int], TaskBatchIndex] = {}

    def step(self) -> None:
        """I27: a batch is finished only if every run has ended whose request is on two disks or on a live node."""
        batches = self._group_tasks()
        askers = [node for node in self._world.members if node.is_responsive and node.compared]
        if not (batches and askers):
            return

        asker = self._rng.choice(askers)
        answering = self._list_answering_nodes(asker)
        for key, status in self._read_batches(asker, list(batches)).items():
            if status is not None and status.state != "finished":
                self._world.hits["batch open" if status.complete else "batch incomplete"] += 1
                continue
            self._world.hits["batch finished"] += 1
            for task in batches[key]:
                self._check_ended(task, answering)

    def _check_ended(self, task: "SubmittedTask", answering: list[SimNode]) -> None:
        entries = [entry for node in answering if (entry := node.find_entry(task.slot, task.submission))]
        for run, names in {FIRST_RUN: task.names, **task.runs}.items():
            were_two_promised = run == FIRST_RUN and task.acked >= 2
            is_on_two_disks = any(self._count_copies(name, were_two_promised=were_two_promised) >= 2 for name in names)
            is_on_live_node = any(name in node.disk.by_name for name in names for node in answering)
            if is_on_two_disks or is_on_live_node:
                states = {get_run_state(entry, task.index, run) for entry in entries if entry.parts}
                assert states & TERMINAL, f"I27: the batch of {task.id} is finished, but its run {run} is {states}"

    def _count_copies(self, name: RecordId, *, were_two_promised: bool) -> int:
        copies = self._world.count_copies(name)
        if were_two_promised:
            return copies
        # A node that has left may fetch a copy before it stops. That counts only if the client was promised it.
        return copies - sum(name in node.disk.by_name for node in self._world.members if node.has_left)

    def check_counts(self, world: "World") -> None:
        """I27: in a calm mesh, every node gets complete counts, and they equal a scan of all tasks."""
        batches = self._group_tasks()
        scanned = {key: self._scan_states(tasks) for key, tasks in batches.items()}
        for asker in world.members:
            for key, status in self._read_batches(asker, list(batches)).items():
                assert status is None or status.complete, f"I27: {key} is incomplete on {asker.name}"
                counted = status.tasks if status else {}
                assert counted == scanned[key], f"I27: {key} has {scanned[key]}, but is counted as {counted}"
                if status is not None:
                    assert (status.state == "finished") == (counted.keys() <= TERMINAL), f"I27: {status}"

    def _scan_states(self, tasks: list["SubmittedTask"]) -> dict[str, int]:
        states = Counter[str]()
        for task in tasks:
            steward = self._world.find_node(self._world.members[0].core.find_steward(task.slot) or "")
            assert steward is not None, f"I27: slot {task.slot} has no steward"
            if self._world.workload.find_entry(steward, task) is not None:
                ledger = steward.find_ledger(task.slot, task.submission)
                reader = TaskReader(steward.core, TaskId(task.slot, task.submission, task.index), steward.wall, ledger)
                if not reader.desired.deleted:
                    states[reader.get_state()[0]] += 1
        return dict(states)

    def _group_tasks(self) -> dict[TaskBatchKey, list["SubmittedTask"]]:
        batches: dict[TaskBatchKey, list[SubmittedTask]] = {}
        for task in self._world.tasks:
            if task.batch:
                batches.setdefault((task.tenant, task.batch), []).append(task)
        return batches

    def _list_answering_nodes(self, asker: SimNode) -> list[SimNode]:
        can_reach = self._world.network.can_reach
        live = asker.core.ownership.get_live_nodes()
        peers = [node for node in self._world.members if node is not asker and node.name in live and node.is_responsive]
        return [asker, *(n for n in peers if can_reach(asker.host, n.host) and can_reach(n.host, asker.host))]

    def _read_batches(self, asker: SimNode, keys: list[TaskBatchKey]) -> dict[TaskBatchKey, BatchStatus | None]:
        answering = self._list_answering_nodes(asker)
        reports: list[TaskBatchReport] = []
        for node in answering:
            if (node.name, node.life) not in self._indexes:
                self._indexes[node.name, node.life] = TaskBatchIndex(node.core, node.compactor)
            index = self._indexes[node.name, node.life]
            list(index.refresh())
            list(index.report_batches(keys, None, reports))

        enrolled = [*(node.name for node in self._world.members), *self._world.gone]
        is_enough = have_enough_nodes_answered(asker.core, [node.name for node in answering], enrolled)
        return {
            key: merge_reports(
                key,
                [report for report in reports if (report.tenant, report.name) == key],
                has_enough_answers=is_enough,
                now_ms=asker.wall,
            )
            for key in keys
        }
