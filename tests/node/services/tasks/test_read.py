"""Lists of tasks by state, and the reasons that `collect why` gives."""

import asyncio
import itertools
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest

from collect_node.schema.tasks import TASK_STATES
from node.core.task_view import TaskReader
from node.runtime import task_index
from node.runtime.compaction import CompactionPolicy, Compactor
from node.runtime.storage import Storage
from node.services.tasks.queries.read import NO_STEWARD, TaskPlacement, explain_task
from tests.node.core.harness import CoreHarness, make_spec
from tests.node.host import archive_submission
from tests.node.services.tasks.reading import get_task_state, harness, list_task_ids
from tests.node.services.turns import count_loop_turns

__all__ = ["harness"]


@pytest.fixture
def compactor(harness: CoreHarness, tmp_path: Path) -> Iterator[Compactor]:
    """With an empty archive."""
    storage = Storage(tmp_path)
    with closing(storage.submissions.archive):
        yield Compactor(harness.core, storage, CompactionPolicy(), flush_soon=harness.flush)


async def test_a_list_by_state_has_each_task_in_that_state(harness: CoreHarness, compactor: Compactor) -> None:
    every = await list_task_ids(harness, compactor)
    states = {task: get_task_state(harness, task) for task in every}
    assert {"succeeded", "failed", "running", "pending", "scheduled", "paused", "cancelled"} <= set(states.values())
    for count in (1, 2):
        for wanted in itertools.combinations(TASK_STATES, count):
            listed = await list_task_ids(harness, compactor, state=list(wanted))
            assert listed == [task for task in every if states[task] in wanted], wanted


async def test_a_list_by_state_reads_few_other_tasks(
    harness: CoreHarness, compactor: Compactor, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness.submit(*[make_spec("solo")] * 50)
    harness.advance()
    looked = []
    init = TaskReader.__init__

    def counting(self: TaskReader, core: Any, task: Any, *rest: Any) -> None:
        looked.append(task)
        init(self, core, task, *rest)

    monkeypatch.setattr(TaskReader, "__init__", counting)
    assert len(await list_task_ids(harness, compactor, state=["failed"])) == 1
    assert len(looked) < 15


async def test_a_long_scan_without_matches_yields_to_the_event_loop(
    harness: CoreHarness, compactor: Compactor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_index, "YIELD_AFTER", 0)
    monkeypatch.setattr("node.services.tasks.queries.candidates.ENTRIES_PER_STEP", 2)
    for _ in range(8):
        harness.submit(make_spec("solo"))
    listed, turns = await count_loop_turns(list_task_ids(harness, compactor, tenant="nobody"))
    assert listed == []
    assert turns >= 4


@pytest.mark.parametrize("turns", [1, 4], ids=["before its turn", "while its tasks are read"])
async def test_a_submission_that_is_archived_while_the_list_is_made_is_listed(
    harness: CoreHarness, compactor: Compactor, monkeypatch: pytest.MonkeyPatch, turns: int
) -> None:
    monkeypatch.setattr(task_index, "YIELD_AFTER", 0)
    replicator = harness.core.replicator
    slot, name = next(
        (slot, name)
        for slot, ledger in replicator.ledgers.items()
        for name, submission in ledger.submissions.items()
        if len(submission.present) == 6
    )
    before = await list_task_ids(harness, compactor, slots=[slot])
    pending = asyncio.create_task(list_task_ids(harness, compactor, slots=[slot]))
    for _ in range(turns):
        await asyncio.sleep(0)
    archive_submission(compactor, slot, name)
    assert name not in replicator.ensure_ledger(slot).submissions
    assert await pending == before


@pytest.mark.parametrize("steward", [None, "a"])
def test_a_scheduled_task_without_a_steward_says_so_first(harness: CoreHarness, steward: str | None) -> None:
    (task_id,) = harness.submit(make_spec("solo", schedule="0 0 1 1 *"))
    task = msgspec.structs.replace(harness.get_reader(task_id).describe_task(), reason=None, steward=steward)
    reasons = explain_task(TaskPlacement(task, [], [], [])).reasons
    assert reasons[0] == (NO_STEWARD if steward is None else f"it runs next at {task.next_run_at}")
    assert reasons[-1] == f"it runs next at {task.next_run_at}"


@pytest.mark.parametrize("limit", ["LARGE_ROW_BYTES", "MAX_ROW_BYTES"])
async def test_a_large_submission_is_read_after_a_compaction(
    harness: CoreHarness, compactor: Compactor, limit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """From the archive, unless its row would not fit into a message."""
    monkeypatch.setattr(f"node.runtime.compaction.{limit}", 1)
    (task,) = harness.submit(make_spec("many"))
    harness.send_command(task, "cancel")
    harness.advance(20, pace=20)
    slot, submission, _ = harness.get_reader(task).id
    compactor.compact_slot(slot)
    assert (compactor.find_archived_row(slot, submission) is None) == (limit == "MAX_ROW_BYTES")
    assert compactor.read_archived(slot, submission) is compactor.read_archived(slot, submission)
    assert task in await list_task_ids(harness, compactor, state=["cancelled"])
