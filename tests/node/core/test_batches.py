"""What a reading of a batch costs, and which missing nodes make it incomplete."""

from collections.abc import Callable
from typing import Any

import pytest

from collect_node.schema.batches import BatchStatus
from gossip.identity import NodeId
from gossip.member import MemberState
from node.core.batches import BatchReport, have_enough_nodes_answered, merge_reports
from node.runtime import batch_index
from node.runtime.batch_index import BatchIndex
from state.storage.archive import ArchiveRow
from tests.node.core.harness import CoreHarness, make_member, make_spec


class EmptyArchive:
    retention_ms = 1 << 40

    def __init__(self) -> None:
        self.on_restore: list[Callable[[int, ArchiveRow], None]] = []

    def list_row_headers(self, _slot: int, /) -> list[ArchiveRow]:
        return []

    def read_archived(self, _slot: int, _submission: str, /) -> None:
        return None


@pytest.fixture
def alone() -> CoreHarness:
    harness = CoreHarness()
    harness.set_members()
    return harness


def read_status(harness: CoreHarness, index: BatchIndex) -> BatchStatus:
    reports: list[BatchReport] = []
    list(index.refresh())
    list(index.report_batches([("t", "one")], None, reports))
    status = merge_reports(("t", "one"), reports, has_enough_answers=True, now_ms=harness.wall)
    assert status is not None
    return status


def record_calls(monkeypatch: pytest.MonkeyPatch, name: str) -> list[object]:
    calls: list[object] = []
    function = getattr(batch_index, name)

    def record(*arguments: Any) -> Any:
        calls.append(arguments)
        return function(*arguments)

    monkeypatch.setattr(batch_index, name, record)
    return calls


def test_a_reading_opens_no_bulk_task_and_no_unchanged_submission(
    alone: CoreHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened = record_calls(monkeypatch, "TaskReader")
    counted = record_calls(monkeypatch, "split_bulk_tasks")
    index = BatchIndex(alone.core, EmptyArchive())
    alone.submit(*[make_spec()] * 5000, batch="one")
    alone.advance(1.0)

    running = len(alone.jobs)
    assert read_status(alone, index).tasks == {"pending": 5000 - running, "running": running}
    assert (len(counted), opened) == (10, [])

    counted.clear()
    read_status(alone, index)
    assert len(counted) == len({job.key.task[:-3] for job in alone.jobs.values()}) < 10

    for job in list(alone.jobs.values())[:4]:
        alone.end_job(job, written=2)
    alone.advance(3.0)
    status = read_status(alone, index)
    assert (status.tasks["succeeded"], status.tasks["running"], status.records) == (4, len(alone.jobs), 8)
    assert status.rate == pytest.approx(1.0, abs=0.1)
    assert status.eta_s == pytest.approx(4996, rel=0.1)
    assert opened == []


def test_a_batch_is_paused_if_all_its_open_tasks_are(alone: CoreHarness) -> None:
    index = BatchIndex(alone.core, EmptyArchive())
    first, second = alone.submit(make_spec("many"), make_spec("many"), batch="one")
    alone.send_command(first, "pause")
    assert read_status(alone, index).state == "running"
    alone.send_command(second, "pause")
    assert read_status(alone, index).state == "paused"


@pytest.mark.parametrize(
    ("dead", "answered", "is_enough"), [("", "abc", True), ("", "ab", False), ("c", "ab", True), ("bc", "a", False)]
)
def test_one_dead_node_may_be_missing_but_no_live_one(dead: str, answered: str, is_enough: bool) -> None:
    harness = CoreHarness()
    states = {name: MemberState.DEAD if name in dead else MemberState.ALIVE for name in "abc"}
    harness.set_members(*(make_member(name, state=state) for name, state in states.items()))
    assert have_enough_nodes_answered(harness.core, list(map(NodeId, answered))) is is_enough
