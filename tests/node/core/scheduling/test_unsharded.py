"""Tasks whose source has only one shard."""

import contextlib

import pytest

from node.core.protocol.jobs import JobCounts
from node.core.protocol.wire import WireReport, unpack_report
from node.core.scheduling.state import MAX_SINGLE_NOTICES
from node.runtime.events import EventStream, expand_task_ids
from state.facts import FIRST_RUN
from tests.node.core.harness import CoreHarness, make_spec
from tests.node.core.scheduling.runs import RANGE, finish_run, plan_range_run


@pytest.fixture
def harness() -> CoreHarness:
    harness = CoreHarness()
    harness.set_members()
    return harness


def test_a_bulk_task_that_takes_long_turns_single_and_shows_its_progress(harness: CoreHarness) -> None:
    long, short = harness.submit(make_spec("solo"), make_spec("solo"))
    job = harness.only_job("solo", long)
    harness.end_job(job, "progress", written=7, position=7)
    harness.advance()
    (live_task,) = harness.core.scheduler.tasks.values()
    assert live_task.run is not None
    (shard,) = live_task.run.shards.values()
    assert (shard.state, shard.totals.written, shard.node) == ("running", 7, harness.core.me)
    assert len(harness.find_jobs("solo", long)) == 1  # it is not leased again
    for ended in harness.find_jobs("solo"):
        harness.end_job(ended, written=9)
    harness.advance()
    assert (harness.run_state(long), harness.run_state(short)) == ("succeeded", "succeeded")


@pytest.mark.parametrize(
    ("count", "kinds"), [(2, {"task"}), (MAX_SINGLE_NOTICES, {"task"}), (MAX_SINGLE_NOTICES + 1, {"batch"})]
)
def test_bulk_tasks_end_with_one_event_each_or_one_batch_event(
    harness: CoreHarness, count: int, kinds: set[str]
) -> None:
    tasks = harness.submit(*[make_spec("solo")] * count, tenant="t")
    harness.notices.clear()
    while jobs := harness.find_jobs("solo"):
        harness.end_job(jobs[0])
    harness.advance()
    assert {notice.kind for notice in harness.notices} == kinds
    assert {(notice.data["state"], notice.data["tenant"]) for notice in harness.notices} == {("succeeded", "t")}
    if kinds == {"task"}:
        assert sorted(str(notice.data["task"]) for notice in harness.notices) == sorted(tasks)
    else:
        assert [(notice.data["first"], notice.data["tasks"]) for notice in harness.notices] == [(tasks[0], count)]
        assert expand_task_ids(harness.notices[0].data)["ids"] == tasks
    harness.notices.clear()
    harness.advance(5.0)
    assert harness.notices == [], "once"


async def test_a_listener_to_one_task_learns_that_it_has_ended_in_bulk(harness: CoreHarness) -> None:
    events = EventStream()
    for _ in range(2):
        tasks = harness.submit(*[make_spec("solo")] * (MAX_SINGLE_NOTICES + 1))
        while jobs := harness.find_jobs("solo"):
            harness.end_job(jobs[0])
        harness.advance()
    for notice in harness.notices:
        events.publish(notice.kind, notice.data)

    async with contextlib.aclosing(events.listen(after=0, task=tasks[3])) as heard:
        assert await anext(heard) is None
        data = {"task": tasks[3], "tenant": "t", "name": None, "state": "succeeded", "run": FIRST_RUN}
        assert await anext(heard) == (2, "task", data)


def test_an_unsharded_source_is_planned_for_a_range_too(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("solo", mode="range", range=RANGE))
    plan_range_run(harness, task, x=(0, 30))
    finish_run(harness, task)
    assert harness.run_state(task) == "succeeded"
    harness.send_command(task, "run", run="second")
    harness.advance()
    assert harness.find_jobs("plan") + harness.find_jobs("solo") + harness.find_jobs("shard") == []


def test_a_bulk_task_whose_progress_and_success_arrive_together_does_not_run_again(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("solo"))
    job = harness.only_job("solo")
    harness.jobs.clear()
    for state in ("progress", "done"):
        report = unpack_report(WireReport(key=job.key, state=state, token=job.token, counts=JobCounts(1, 1)))
        harness.core.steward.results.handle_report(harness.core.me, report)
    harness.flush()
    assert not harness.jobs

    harness.advance(1.0)
    assert harness.get_reader(task).get_state()[0] == "succeeded"
