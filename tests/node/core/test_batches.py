"""What a reading of a batch costs, and which missing nodes make it incomplete."""

from typing import Any

import pytest
from msgspec.structs import replace
from pyroaring import BitMap

from collect_node.plugin import ShardPlan
from collect_node.schema.batches import BatchStatus
from gossip.identity import NodeId
from gossip.member import MemberState
from node.core import user_facts
from node.core.task_batches import RATE_WINDOW, TaskBatchReport, have_enough_nodes_answered, merge_reports
from node.runtime import task_batch_index
from node.runtime.storage import ArchivedSubmissions
from node.runtime.task_batch_index import TaskBatchIndex
from sharding.ids import parse_task_id
from state.commands import Cancel
from tests.node.core.harness import CoreHarness, advance_all, make_member, make_spec
from tests.node.core.scheduling.remote_executor import lease_to_remote_executor
from tests.support.memory_archive import MemoryArchive


class EmptyArchive:
    retention_ms = 1 << 40

    def __init__(self) -> None:
        self.submissions = ArchivedSubmissions(MemoryArchive())

    def read_archived(self, _slot: int, _submission: str, /) -> None:
        return None


@pytest.fixture
def alone() -> CoreHarness:
    harness = CoreHarness()
    harness.set_members()
    return harness


def read_status(harness: CoreHarness, index: TaskBatchIndex) -> BatchStatus:
    reports: list[TaskBatchReport] = []
    list(index.refresh())
    list(index.report_batches([("t", "one")], None, reports))
    status = merge_reports(("t", "one"), reports, has_enough_answers=True, now_ms=harness.wall)
    assert status is not None
    return status


def record_calls(monkeypatch: pytest.MonkeyPatch, name: str) -> list[object]:
    calls: list[object] = []
    function = getattr(task_batch_index, name)

    def record(*arguments: Any) -> Any:
        calls.append(arguments)
        return function(*arguments)

    monkeypatch.setattr(task_batch_index, name, record)
    return calls


def test_a_reading_opens_no_bulk_task_and_no_unchanged_submission(
    alone: CoreHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened = record_calls(monkeypatch, "TaskReader")
    counted = record_calls(monkeypatch, "split_bulk_tasks")
    index = TaskBatchIndex(alone.core, EmptyArchive())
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
    assert status.records_per_s == pytest.approx(2.0, abs=0.2)
    assert status.eta_s == pytest.approx(4996, rel=0.1)
    assert opened == []


def test_a_batch_is_paused_if_all_its_open_tasks_are(alone: CoreHarness) -> None:
    index = TaskBatchIndex(alone.core, EmptyArchive())
    first, second = alone.submit(make_spec("many"), make_spec("many"), batch="one")
    alone.send_command(first, "pause")
    assert read_status(alone, index).state == "running"
    alone.send_command(second, "pause")
    assert read_status(alone, index).state == "paused"


def test_a_batch_is_pending_while_nothing_runs_or_has_just_ended(alone: CoreHarness) -> None:
    index = TaskBatchIndex(alone.core, EmptyArchive())
    alone.submit(*[make_spec(schedule="2999-01-01T00:00")] * 2, batch="one")
    assert read_status(alone, index).state == "pending"

    alone.submit(make_spec(), batch="one")
    assert read_status(alone, index).state == "running"
    alone.end_job(alone.only_job("solo"))
    alone.advance(1.0)
    assert read_status(alone, index).state == "running"
    alone.advance(RATE_WINDOW, pace=5.0)
    assert read_status(alone, index).state == "pending"


def cancel_in_bulk(harness: CoreHarness, tasks: list[str]) -> None:
    """Write one cancel for all tasks of a submission. The steward acts on it in the next flush."""
    first = parse_task_id(tasks[0])
    assert first is not None
    fact = user_facts.build_bulk_command_fact(
        harness.core.replicator.ledgers[first.slot], first.submission, BitMap(range(len(tasks))), Cancel(),
        writer=harness.core.writer, key="cancel", now_ms=harness.wall,
    )  # fmt: skip
    harness.core.write_facts(first.slot, [fact], harness.now, harness.wall)


def test_a_cancelled_batch_waits_for_its_jobs_and_counts_their_rows(alone: CoreHarness) -> None:
    index = TaskBatchIndex(alone.core, EmptyArchive())
    tasks = alone.submit(*[make_spec()] * 3, batch="one")
    alone.advance()
    completing, stopping, empty = alone.jobs.values()

    cancel_in_bulk(alone, tasks)
    assert read_status(alone, index).tasks == {"running": 3}
    alone.advance(5.0)
    assert read_status(alone, index).tasks == {"running": 3}
    assert len(alone.stops) == 3

    alone.end_job(completing, written=5)
    alone.end_job(stopping, "stopped", written=2)
    alone.advance()
    assert read_status(alone, index).state == "running"
    alone.end_job(empty, "stopped")
    alone.advance()
    status = read_status(alone, index)
    assert (status.state, status.tasks, status.records) == ("finished", {"cancelled": 2, "succeeded": 1}, 7)


def test_a_cancelled_plan_that_has_published_its_rows_counts(alone: CoreHarness) -> None:
    index = TaskBatchIndex(alone.core, EmptyArchive())
    (task,) = alone.submit(make_spec("many"), batch="one")
    alone.send_command(task, "cancel")
    alone.durable = False
    alone.end_job(alone.only_job("plan"), "planned", plans=(ShardPlan(key="x"),), published=True, written=4)
    alone.advance(1.5)
    alone.durable = True
    alone.sync_disk()
    alone.advance()
    status = read_status(alone, index)
    assert (status.state, status.tasks, status.records) == ("finished", {"succeeded": 1}, 4)


def test_a_node_reports_the_jobs_of_a_slot_that_it_does_not_store(alone: CoreHarness) -> None:
    steward = CoreHarness("b")
    steward.set_members()
    steward.submit(make_spec(), batch="one")
    alone.core.executor.accept_jobs(steward.name, [steward.only_job("solo")], alone.now)
    status = read_status(alone, TaskBatchIndex(alone.core, EmptyArchive()))
    assert (status.state, status.complete) == ("running", False)


def test_a_job_that_the_next_steward_does_not_know_keeps_the_batch_open() -> None:
    steward, executor, task = lease_to_remote_executor("solo", batch="one")
    job = executor.only_job("solo")
    steward.send_command(task, "cancel")
    advance_all([steward, executor], 1.0)
    executor.set_members(make_member("a", state=MemberState.DEAD, since=executor.now), make_member("b"))
    executor.advance(15.0)

    index = TaskBatchIndex(executor.core, EmptyArchive())
    status = read_status(executor, index)
    assert (status.state, status.tasks) == ("running", {"cancelled": 1})
    executor.end_job(job, "stopped")
    assert read_status(executor, index).state == "finished"


@pytest.mark.parametrize(
    ("dead", "answered", "is_enough"), [("", "abc", True), ("", "ab", False), ("c", "ab", True), ("bc", "a", False)]
)
def test_one_dead_node_may_be_missing_but_no_live_one(dead: str, answered: str, is_enough: bool) -> None:
    harness = CoreHarness()
    states = {name: MemberState.DEAD if name in dead else MemberState.ALIVE for name in "abc"}
    harness.set_members(*(make_member(name, state=state) for name, state in states.items()))
    assert have_enough_nodes_answered(harness.core, list(map(NodeId, answered))) is is_enough


@pytest.mark.parametrize(("dead", "is_enough"), [("b", True), ("d", True), ("bd", False)])
def test_a_submit_may_be_on_one_missing_node_in_each_of_two_regions(dead: str, is_enough: bool) -> None:
    harness = CoreHarness()
    members = [make_member(name, state=MemberState.DEAD if name in dead else MemberState.ALIVE) for name in "abcd"]
    far = [replace(member, meta=replace(member.meta, region="far")) for member in members[2:]]
    harness.set_members(*members[:2], *far)
    answered = [NodeId(name) for name in "abcd" if name not in dead]
    assert have_enough_nodes_answered(harness.core, answered) is is_enough


@pytest.mark.parametrize(("enrolled", "is_enough"), [("a", True), ("ab", True), ("abc", False)])
def test_a_node_that_restarts_before_its_first_vote_misses_those_of_its_roster(enrolled: str, is_enough: bool) -> None:
    harness = CoreHarness()
    assert harness.core.leases.waits_alone
    assert have_enough_nodes_answered(harness.core, [harness.core.me], map(NodeId, enrolled)) is is_enough


@pytest.mark.parametrize("seconds", [0.0, 3.0])
@pytest.mark.parametrize(("enrolled", "is_enough"), [("abc", True), ("abcd", False)])
def test_a_node_with_a_new_disk_misses_those_of_its_roster_until_a_voter_answers(
    enrolled: str, is_enough: bool, seconds: float
) -> None:
    """After a second it has made an electorate of the two nodes that it sees. That says nothing of the others."""
    harness = CoreHarness()
    harness.set_members(make_member("a"), make_member("b"))
    harness.advance(seconds)
    assert have_enough_nodes_answered(harness.core, list(map(NodeId, "ab")), map(NodeId, enrolled)) is is_enough
