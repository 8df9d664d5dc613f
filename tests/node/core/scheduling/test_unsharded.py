"""Tasks whose source has only one shard."""

import pytest

from node.core.scheduling.state import MAX_SINGLE_NOTICES
from tests.node.core.harness import CoreHarness, make_spec
from tests.node.core.scheduling.test_runs import RANGE, finish_run, plan_range_run


@pytest.fixture
def desk() -> CoreHarness:
    desk = CoreHarness()
    desk.set_members()
    return desk


def test_a_bulk_task_that_takes_long_turns_single_and_shows_its_progress(desk: CoreHarness) -> None:
    long, short = desk.submit(make_spec("solo"), make_spec("solo"))
    job = desk.only_job("solo", long)
    desk.end_job(job, "progress", written=7, position=7)
    desk.advance()
    (live_task,) = desk.core.scheduler.tasks.values()
    assert live_task.run is not None
    (shard,) = live_task.run.shards.values()
    assert (shard.state, shard.totals.written, shard.node) == ("running", 7, desk.core.me)
    assert len(desk.find_jobs("solo", long)) == 1  # it is not leased again
    for ended in desk.find_jobs("solo"):
        desk.end_job(ended, written=9)
    desk.advance()
    assert (desk.run_state(long), desk.run_state(short)) == ("succeeded", "succeeded")


@pytest.mark.parametrize(
    ("count", "kinds"), [(2, {"task"}), (MAX_SINGLE_NOTICES, {"task"}), (MAX_SINGLE_NOTICES + 1, {"batch"})]
)
def test_bulk_tasks_end_with_one_event_each_or_one_batch_event(desk: CoreHarness, count: int, kinds: set[str]) -> None:
    tasks = desk.submit(*[make_spec("solo")] * count, tenant="t")
    desk.notices.clear()
    while jobs := desk.find_jobs("solo"):
        desk.end_job(jobs[0])
    desk.advance()
    assert {notice.kind for notice in desk.notices} == kinds
    assert {(notice.data["state"], notice.data["tenant"]) for notice in desk.notices} == {("succeeded", "t")}
    if kinds == {"task"}:
        assert sorted(str(notice.data["task"]) for notice in desk.notices) == sorted(tasks)
    else:
        assert [(notice.data["first"], notice.data["tasks"]) for notice in desk.notices] == [(tasks[0], count)]
    desk.notices.clear()
    desk.advance(5.0)
    assert desk.notices == [], "once"


def test_an_unsharded_source_is_planned_for_a_range_too(desk: CoreHarness) -> None:
    (task,) = desk.submit(make_spec("solo", mode="range", range=RANGE))
    plan_range_run(desk, task, x=(0, 30))
    finish_run(desk, task)
    assert desk.run_state(task) == "succeeded"
    desk.send_command(task, "run", run="second")
    desk.advance()
    assert desk.find_jobs("plan") + desk.find_jobs("solo") + desk.find_jobs("shard") == []
