"""A task that runs every two seconds in some worlds, so that its history is pruned under their faults."""

import zlib
from typing import TYPE_CHECKING

from node.core.scheduling.run_start import find_cursor
from node.core.task_view import TaskReader
from sharding.ids import TaskId
from state import merge
from tests.sim.model import make_spec
from tests.sim.node import KEEP_RUNS, SimNode

if TYPE_CHECKING:
    from tests.sim.workload import SubmittedTask
    from tests.sim.world import World

ONE_IN = 3
CANCEL_ONE_IN = 4
"""The share of the runs in progress that a user cancels."""


class Schedules:
    """Each run of the task notes its own id, and finds one more record."""

    def __init__(self, world: "World") -> None:
        self._world = world
        self._task: SubmittedTask | None = None
        self._known: dict[tuple[str, int], tuple[set[str], int]] = {}

    def step(self) -> None:
        """I15: pruning takes no note and no cursor from a node that has had them."""
        world = self._world
        if self._task is None and world.seed % ONE_IN == 0:
            raw = make_spec(0, sharded=True, grows=True, name="scheduled", more={"schedule": "every 2s"})
            self._task = world.workload.submit_untracked(raw)
        for node, reader in self._list_readers():
            before = self._known.get((node.name, node.life), (set(), -1))
            notes, cursor = self._known[node.name, node.life] = _read_notes_and_cursor(reader)
            assert before[0] <= notes, f"I15: {node.name} has lost the notes {sorted(before[0] - notes)}"
            assert before[1] <= cursor, f"I15: the cursor at {node.name} went from {before[1]} to {cursor}"
            world.hits["runs pruned"] += bool(reader.facts.summaries)
            world.hits["runs pruned on two sides"] += len(reader.facts.summaries) > 1
            self._cancel_some_runs(node, reader)

    def _cancel_some_runs(self, node: SimNode, reader: TaskReader) -> None:
        run = reader.live_run
        if self._task is None or run is None or not node.is_responsive or reader.live_task.is_cancelled(run.request):
            return
        if zlib.crc32(f"{self._world.seed}|{run.name}".encode()) % CANCEL_ONE_IN == 0:
            self._world.workload.send_command(node, self._task, "abandon", run.name)

    def settle(self) -> None:
        if self._task is None or not (readers := self._list_readers()):
            return
        self._world.wait_until(60.0, self._check_run_count)
        self._world.workload.send_command(readers[0][0], self._task, "cancel")
        self._world.wait_until(30.0, self._check_histories)
        self.step()

    def _check_run_count(self, _: "World") -> None:
        for node, reader in self._list_readers():
            spared = {name for summary in reader.facts.summaries for name in summary.unfinished}
            runs = len(reader.facts.runs.keys() - spared)
            assert runs <= 2 * KEEP_RUNS, f"I18: {node.name} keeps {runs} runs"

    def _check_histories(self, world: "World") -> None:
        first, *others = (reader for _, reader in self._list_readers())
        assert all(_read_notes_and_cursor(other) == _read_notes_and_cursor(first) for other in others), (
            "I10: the pruned histories differ"
        )
        rows = {
            row
            for run in world.sink.published
            if run[0] == str(first.id)
            for row in world.sink.get_published_rows(*run)
        }
        assert rows.issuperset(range(_read_notes_and_cursor(first)[1] + 1)), (
            "I5: the cursor of the scheduled task has skipped records"
        )

    def _list_readers(self) -> list[tuple[SimNode, TaskReader]]:
        if (task := self._task) is None:
            return []
        at = TaskId(task.slot, task.submission, task.index)
        return [
            (node, TaskReader(node.core, at, node.wall, node.find_ledger(at.slot, at.submission)))
            for node in self._world.members
            if node.up and node.core.is_slot_holder(at.slot) and self._world.workload.find_entry(node, task)
        ]


def _read_notes_and_cursor(reader: TaskReader) -> tuple[set[str], int]:
    cursor = find_cursor(reader.live_task, 0)
    return set(merge.merge_source_state(reader.facts, 0)), cursor if isinstance(cursor, int) else -1
