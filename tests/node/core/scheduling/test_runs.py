"""How a steward runs a task: its runs, retries, gaps, schedule, and the user's requests."""

from typing import Any

import pytest

from node.core.protocol.jobs import DeadLetter, Job, JobCounts, JobReport
from node.core.task_view import TaskReader
from sharding.ids import parse_task_id
from state.facts import FIRST_RUN
from tests.node.core.harness import CoreHarness, make_node_facts, make_spec

RANGE = {"field": "day", "from": 0, "to": 30}


@pytest.fixture
def desk() -> CoreHarness:
    desk = CoreHarness()
    desk.set_members()
    return desk


def finish_run(desk: CoreHarness, task: str, *, written: int = 1) -> None:
    """Let every shard and the publish of the task's run succeed."""
    for job in desk.find_jobs("shard", task):
        desk.end_job(job, written=written)
    desk.advance()
    desk.end_job(desk.only_job("publish", task))
    desk.advance()


def test_a_run_plans_collects_shards_and_publishes(desk: CoreHarness) -> None:
    (task,) = desk.submit(make_spec("many"))
    assert [job.key.kind for job in desk.started] == ["plan"]
    desk.end_plan(desk.only_job("plan"), "x", "y")
    desk.advance()
    assert [job.key.shard for job in desk.find_jobs("shard")] == ["x", "y"]
    desk.end_job(desk.find_jobs("shard")[0], written=3)
    assert desk.find_jobs("publish") == []
    finish_run(desk, task, written=4)
    assert desk.run_state(task) == "succeeded"
    fact = desk.get_run_fact(task)
    assert fact is not None
    assert (fact.totals.written, fact.shards) == (7, {"succeeded": 2})
    assert desk.jobs == {}


def test_a_run_whose_end_is_not_written_yet_still_runs(desk: CoreHarness) -> None:
    """It must not be shown as cancelled, or in the state of the run before it."""
    (task,) = desk.submit(make_spec("many"))
    desk.end_plan(desk.only_job("plan"), "x")
    desk.advance()
    desk.end_job(desk.only_job("shard"))
    desk.advance()
    job = desk.only_job("publish")
    end = JobReport(key=job.key, state="done", token=job.token, counts=JobCounts(1, 1))
    desk.core.steward.handle_reports(desk.name, [end])
    at = parse_task_id(task)
    assert at is not None
    assert TaskReader(desk.core, at, desk.wall).get_state()[0] == "running"
    desk.flush()
    assert TaskReader(desk.core, at, desk.wall).get_state()[0] == "succeeded"


def test_no_shard_is_leased_before_the_plan_is_durable(desk: CoreHarness) -> None:
    desk.submit(make_spec("many"))
    desk.durable = False
    desk.end_plan(desk.only_job("plan"), "x")
    desk.advance(3.0)
    assert desk.find_jobs("shard") == [], "the disk has not answered, though the write was given up waiting for"
    desk.durable = True
    desk.sync_disk()
    desk.flush()
    desk.advance()
    assert [job.key.shard for job in desk.find_jobs("shard")] == ["x"]


def test_finished_bulk_tasks_leave_no_per_task_facts(desk: CoreHarness) -> None:
    ids = desk.submit(*[make_spec()] * 20)
    while desk.jobs:
        desk.end_job(next(iter(desk.jobs.values())), written=5)
        desk.advance()
    assert [desk.run_state(task) for task in ids] == ["succeeded"] * 20
    batch, _ = desk.locate_task(ids[0])
    assert batch.tasks == {}
    assert len(desk.started) == 20
    assert desk.core.scheduler.bulk == {}


def test_a_bulk_task_that_fails_turns_single_and_is_retried(desk: CoreHarness) -> None:
    ids = desk.submit(make_spec(), make_spec(retry={"strategy": "fixed", "delay": 2.0, "attempts": 2}))
    desk.end_job(desk.only_job("solo", ids[0]))
    desk.end_job(desk.only_job("solo", ids[1]), "failed", error="down", code="io")
    desk.advance(1.8)
    assert desk.find_jobs("solo") == []
    desk.advance(0.5)
    again = desk.only_job("solo", ids[1])
    assert again.attempt == 2
    desk.end_job(again, written=2)
    desk.advance()
    assert [desk.run_state(task) for task in ids] == ["succeeded", "succeeded"]
    batch, _ = desk.locate_task(ids[0])
    assert list(batch.tasks) == [1]


def test_a_task_out_of_attempts_fails_with_its_error(desk: CoreHarness) -> None:
    (task,) = desk.submit(make_spec(retry={"strategy": "fixed", "delay": 0.1, "attempts": 3}))
    for attempt in (1, 2, 3):
        job = desk.only_job("solo")
        assert job.attempt == attempt
        desk.end_job(job, "failed", error=f"no {attempt}", code="io")
        desk.advance(0.5)
    assert desk.jobs == {}
    fact = desk.get_run_fact(task)
    assert fact is not None
    assert (fact.state, fact.shards) == ("failed", {"failed": 1})
    assert "no 3" in fact.error


def test_attempts_that_make_progress_do_not_count(desk: CoreHarness) -> None:
    """An API that makes the task wait again and again is read to its end. A task that makes no progress fails."""
    (task,) = desk.submit(make_spec("many", retry={"strategy": "exponential", "delay": 0.1, "attempts": 2}))
    desk.end_plan(desk.only_job("plan"), "x")
    for attempt, position in enumerate((10, 20, 30, 40, 40), 1):
        assert desk.only_job("shard").attempt == attempt
        desk.end_job(desk.only_job("shard"), "failed", error="429", code="io", position=position)
        desk.advance(0.2)
    assert desk.run_state(task) == "failed"


def test_a_source_that_asks_to_wait_is_asked_again_for_as_long_as_it_says(desk: CoreHarness) -> None:
    """The waits are no failed attempts, so a failure after them is retried as ever."""
    (task,) = desk.submit(make_spec(retry={"strategy": "fixed", "delay": 0.1, "attempts": 2}))
    limit: dict[str, Any] = {"error": "429", "code": "http-429", "give_up_after": 60.0}
    for _ in range(5):
        desk.end_job(desk.only_job("solo"), "failed", **limit, after=10.0)
        desk.advance(9.5, pace=0.5)
        assert desk.jobs == {}
        desk.advance(1.0)
    desk.end_job(desk.only_job("solo"), "failed", error="502", code="http-502")
    desk.advance(10.0, pace=0.5)
    desk.end_job(desk.only_job("solo"), "failed", **limit)
    assert desk.run_state(task) == "failed"


def test_a_repeated_failure_report_counts_once(desk: CoreHarness) -> None:
    desk.submit(make_spec("many", retry={"strategy": "fixed", "delay": 0.1, "attempts": 3}))
    desk.end_plan(desk.only_job("plan"), "x")
    desk.advance()
    desk.end_job(desk.only_job("shard"), "failed", error="down", code="io")
    desk.advance(0.5)
    again = desk.only_job("shard")
    stale = JobReport(key=again.key, state="failed", token=again.token, error="down", code="io", attempt=1)
    desk.core.steward.handle_reports(desk.name, [stale])
    desk.flush()
    desk.end_job(again, "failed", error="down", code="io")
    desk.advance(0.5)
    assert desk.only_job("shard").attempt == 3


def test_an_out_of_order_progress_report_is_ignored(desk: CoreHarness) -> None:
    (task,) = desk.submit(make_spec("many"))
    desk.end_plan(desk.only_job("plan"), "x")
    job = desk.only_job("shard")
    for position, written in ((10, 10), (30, 30), (20, 20)):
        desk.end_job(job, "progress", position=position, written=written)
    (live_task,) = desk.core.scheduler.tasks.values()
    assert live_task.run is not None
    (shard,) = live_task.run.shards.values()
    assert (str(live_task.id), shard.position, shard.totals.written) == (task, 30, 30)


def test_a_permanent_failure_is_not_retried(desk: CoreHarness) -> None:
    (task,) = desk.submit(make_spec())
    desk.end_job(desk.only_job("solo"), "failed", error="bad option", code="config", retryable=False)
    desk.advance(5.0)
    assert (desk.run_state(task), desk.jobs) == ("failed", {})


def test_a_failed_shard_lets_the_others_end_first(desk: CoreHarness) -> None:
    (task,) = desk.submit(make_spec("many"))
    desk.end_plan(desk.only_job("plan"), "x", "y")
    desk.advance()
    x, y = desk.find_jobs("shard")
    desk.end_job(x, "failed", error="gone", code="io", retryable=False)
    desk.advance()
    assert desk.run_state(task) == "running"
    desk.end_job(y)
    desk.advance()
    assert desk.run_state(task) == "failed"
    assert "1 of 2 shards failed: gone" in desk.get_run_fact(task).error  # type: ignore[union-attr]


def test_a_record_set_aside_makes_the_run_partial(desk: CoreHarness) -> None:
    (task,) = desk.submit(make_spec())
    letter = DeadLetter(shard="0", stream="s", position=[1, "x", 0], step="x", code="bad", reason="why", record={})
    desk.end_job(desk.only_job("solo"), counts=JobCounts(2, 1, 0, 1), letters=(letter,))
    desk.advance()
    assert desk.run_state(task) == "partial"
    batch, place = desk.locate_task(task)
    assert len(batch.tasks[place].runs[FIRST_RUN].letters) == 1


@pytest.mark.parametrize("plugin", ["solo", "many"])
def test_a_leased_task_is_not_shown_as_blocked(desk: CoreHarness, plugin: str) -> None:
    (task,) = desk.submit(make_spec(plugin))
    desk.core.handle_message(desk.core.me, make_node_facts(desk.name, paused=True), desk.now, desk.wall)
    assert "is paused" not in (desk.get_reader(task).describe_task().reason or "")


# ---- commands


def test_a_pending_task_that_is_cancelled_never_runs(desk: CoreHarness) -> None:
    desk.core.executor.set_paused(paused=True)
    ids = desk.submit(*[make_spec()] * 2, key="k")
    desk.send_command(ids[1], "cancel")
    desk.core.executor.set_paused(paused=False)
    desk.advance(1.0)
    assert [job.key.task for job in desk.started] == [ids[0]]


@pytest.mark.parametrize("plugin", ["solo", "many"])
def test_a_running_task_that_is_cancelled_is_stopped(desk: CoreHarness, plugin: str) -> None:
    (task,) = desk.submit(make_spec(plugin))
    (job,) = desk.started
    desk.send_command(task, "cancel")
    assert desk.stops == [(job.key, False)]
    assert desk.run_state(task) == "cancelled"
    desk.end_job(job, "stopped")
    desk.advance(3.0)
    assert desk.started == [job]
    assert desk.core.scheduler.tasks == {}


def test_a_final_report_after_the_cancel_changes_nothing(desk: CoreHarness) -> None:
    (task,) = desk.submit(make_spec())
    job = desk.only_job("solo")
    desk.send_command(task, "cancel")
    desk.end_job(job, written=1)
    desk.advance(3.0)
    assert desk.run_state(task) == "cancelled"


def test_a_pause_drains_and_a_resume_starts_at_the_position_of_the_sink(desk: CoreHarness) -> None:
    (task,) = desk.submit(make_spec("many"))
    desk.end_plan(desk.only_job("plan"), "x")
    desk.advance()
    job = desk.only_job("shard")
    desk.send_command(task, "pause")
    assert desk.stops == [(job.key, True)]
    desk.end_job(job, "stopped", written=4, position=4, initial_records=0)
    desk.advance(3.0)
    assert desk.jobs == {}
    desk.send_command(task, "resume")
    desk.advance()
    again = desk.only_job("shard")
    assert again.resume == 4
    desk.end_job(again, written=6, position=10, initial_records=4)
    finish_run(desk, task)
    assert desk.get_run_fact(task).totals.written == 10  # type: ignore[union-attr]


def test_a_task_resumed_before_its_job_stops_continues(desk: CoreHarness) -> None:
    (task,) = desk.submit(make_spec())
    job = desk.only_job("solo")
    desk.send_command(task, "pause")
    desk.send_command(task, "resume")
    desk.end_job(job, "stopped", written=1, position=1)
    desk.advance(1.0)
    desk.end_job(desk.only_job("solo"), written=1)
    desk.advance()
    assert desk.run_state(task) == "succeeded"


def test_a_retry_starts_where_the_failed_run_stopped(desk: CoreHarness) -> None:
    (task,) = desk.submit(make_spec("many", retry={"attempts": 1}))
    desk.end_plan(desk.only_job("plan"), "x", "y")
    desk.advance()
    x, y = desk.find_jobs("shard")
    desk.end_job(x, written=5, position=10)
    desk.end_job(y, "failed", written=2, position=2, error="down", code="io")
    desk.advance()
    assert desk.run_state(task) == "failed"
    desk.send_command(task, "retry", run="retry-1", origin=FIRST_RUN)
    desk.advance()
    again = desk.only_job("shard")
    assert (again.key.run, again.key.shard, again.resume, again.origin) == ("retry-1", "y", 2, FIRST_RUN)
    assert again.sink_run == FIRST_RUN
    desk.end_job(again, written=8, position=10, initial_records=2)
    desk.advance()
    desk.end_job(desk.only_job("publish"))
    desk.advance()
    assert desk.run_state(task, "retry-1") == "succeeded"
    assert desk.get_run_fact(task, "retry-1").totals.written == 15  # type: ignore[union-attr]
    assert desk.run_state(task) == "failed"


def test_a_retry_of_a_retry_writes_as_the_first_run(desk: CoreHarness) -> None:
    (task,) = desk.submit(make_spec(retry={"attempts": 1}))
    desk.end_job(desk.only_job("solo"), "failed", error="1", code="io")
    desk.advance()
    desk.send_command(task, "retry", run="r1", origin=FIRST_RUN)
    desk.end_job(desk.only_job("solo"), "failed", error="2", code="io")
    desk.advance()
    desk.send_command(task, "retry", run="r2", origin="r1")
    job = desk.only_job("solo")
    assert (job.key.run, job.sink_run) == ("r2", FIRST_RUN)


def test_a_new_run_may_be_asked_for_after_a_cancel(desk: CoreHarness) -> None:
    (task,) = desk.submit(make_spec())
    desk.send_command(task, "cancel")
    desk.end_job(desk.started[0], "stopped")
    desk.advance()
    desk.send_command(task, "run", run="again")
    desk.advance()
    desk.end_job(desk.only_job("solo"))
    desk.advance()
    assert (desk.run_state(task), desk.run_state(task, "again")) == ("cancelled", "succeeded")


def test_priority_is_obeyed_while_work_waits() -> None:
    desk = CoreHarness(concurrency=1)
    desk.set_members()
    busy = desk.submit(make_spec("many"))[0]
    low = desk.submit(make_spec("many"))[0]
    high = desk.submit(make_spec("many"))[0]
    assert [job.key.task for job in desk.started] == [busy]
    desk.send_command(high, "priority", priority=9)
    desk.send_command(busy, "cancel")
    desk.end_job(desk.started[0], "stopped")
    desk.advance(1.0)
    assert [job.key.task for job in desk.started] == [busy, high]
    desk.send_command(high, "cancel")
    desk.end_job(desk.started[1], "stopped")
    desk.advance(1.0)
    assert [job.key.task for job in desk.started] == [busy, high, low]


def test_a_tasks_concurrency_limit_holds(desk: CoreHarness) -> None:
    (task,) = desk.submit(make_spec("many", limits={"concurrency": 2, "rate": 10.0}))
    desk.end_plan(desk.only_job("plan"), *"vwxyz")
    desk.advance()
    assert len(desk.find_jobs("shard")) == 2
    assert [job.rate for job in desk.find_jobs("shard")] == [5.0, 5.0]
    desk.send_command(task, "limits", limits={"concurrency": 4})
    desk.advance()
    assert len(desk.find_jobs("shard")) == 4


# ---- ranges


def plan_range_run(desk: CoreHarness, task: str, **covers: tuple[int, int]) -> Job:
    """Plan the waiting run with these shards; its plan job."""
    plan = desk.only_job("plan", task)
    desk.end_plan(plan, *covers, **covers)
    desk.advance()
    return plan


def test_a_second_run_collects_only_the_gaps(desk: CoreHarness) -> None:
    (task,) = desk.submit(make_spec("many", mode="range", range=RANGE))
    first = plan_range_run(desk, task, x=(0, 10), y=(10, 20), z=(20, 30))
    assert first.ranges == ((0, 30),)
    for job in desk.find_jobs("shard"):
        if job.key.shard == "y":
            desk.end_job(job, "failed", error="hole", code="io", retryable=False)
        else:
            desk.end_job(job)
    desk.advance()
    desk.end_job(desk.only_job("publish"))  # what was collected is shown, though the run as a whole failed
    desk.advance()
    assert desk.run_state(task) == "failed"
    desk.send_command(task, "run", run="second")
    second = plan_range_run(desk, task, g=(10, 20))
    assert second.ranges == ((10, 20),)
    finish_run(desk, task)
    desk.send_command(task, "run", run="third")
    desk.advance()
    assert desk.find_jobs("plan") == []
    desk.end_job(desk.only_job("publish"))
    desk.advance()
    assert desk.run_state(task, "third") == "succeeded"
    desk.send_command(task, "run", run="fourth", force=True)
    assert desk.only_job("plan").ranges == ((0, 30),)


# ---- incremental


def test_the_cursor_moves_when_a_run_succeeded_and_not_before(desk: CoreHarness) -> None:
    (task,) = desk.submit(
        make_spec("many", mode="incremental", incremental={"field": "id", "start": 0}, retry={"attempts": 1})
    )
    plan = desk.only_job("plan")
    assert plan.since is not None
    assert (plan.since.value, plan.since.inclusive) == (0, True)
    desk.end_plan(plan, "x", "y")
    desk.advance()
    x, y = desk.find_jobs("shard")
    desk.end_job(x, max_cursor=50, written=1)
    desk.end_job(y, "failed", error="down", code="io")
    desk.advance()
    desk.send_command(task, "run", run="second")
    plan = desk.only_job("plan")
    assert plan.since is not None
    assert plan.since.value == 0
    desk.end_plan(plan, "x")
    desk.advance()
    desk.end_job(desk.only_job("shard"), max_cursor=70, written=1)
    desk.advance()
    desk.end_job(desk.only_job("publish"))
    desk.advance()
    desk.send_command(task, "run", run="third")
    plan = desk.only_job("plan")
    assert plan.since is not None
    assert plan.since.value == 70


# ---- schedules


def test_a_run_is_published_while_other_tasks_use_all_concurrency() -> None:
    desk = CoreHarness(concurrency=1)
    desk.set_members()
    (first,) = desk.submit(make_spec("many"))
    desk.end_plan(desk.only_job("plan"), "x")
    shard = desk.only_job("shard")
    (second,) = desk.submit(make_spec("many"))
    desk.end_job(shard, written=1)
    assert desk.find_jobs("plan", second)
    desk.advance()
    desk.end_job(desk.only_job("publish", first))
    assert desk.run_state(first) == "succeeded"


@pytest.mark.parametrize(("read_again", "written_now"), [(1, 0), (0, 0), (3, 2)])
def test_a_small_task_counts_the_records_of_an_attempt_that_could_not_report(
    desk: CoreHarness, read_again: int, written_now: int
) -> None:
    """A node stopped between a commit and its report. `cluster verify` found a record more in the manifest."""
    (task,) = desk.submit(make_spec())
    desk.end_job(desk.only_job("solo"), counts=JobCounts(read_again, written_now), position=3, initial_records=1)
    desk.advance()
    (run,) = desk.get_reader(task).list_runs()
    assert (run.state, run.records.read, run.records.written) == ("succeeded", 1 + written_now, 1 + written_now)
