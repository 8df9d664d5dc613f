"""How a steward runs a task: its runs, retries, gaps, schedule, and the user's requests."""

from typing import Any

import pytest

from node.core.protocol.jobs import DeadLetter, DoneReport, FailedReport, JobCounts
from node.core.task_view import TaskReader
from sharding.ids import parse_task_id
from state.facts import FIRST_RUN
from tests.node.core.harness import CoreHarness, make_node_info, make_spec
from tests.node.core.scheduling.runs import RANGE, finish_run, plan_range_run


@pytest.fixture
def harness() -> CoreHarness:
    harness = CoreHarness()
    harness.set_members()
    return harness


def test_a_run_plans_collects_shards_and_publishes(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("many"))
    assert [job.key.kind for job in harness.started] == ["plan"]
    harness.end_plan(harness.only_job("plan"), "x", "y")
    harness.advance()
    assert [job.key.shard for job in harness.find_jobs("shard")] == ["x", "y"]
    harness.end_job(harness.find_jobs("shard")[0], written=3)
    assert harness.find_jobs("publish") == []
    finish_run(harness, task, written=4)
    assert harness.run_state(task) == "succeeded"
    fact = harness.get_run_fact(task)
    assert fact is not None
    assert (fact.totals.written, fact.shards) == (7, {"succeeded": 2})
    assert harness.jobs == {}


def test_a_run_whose_end_is_not_written_yet_still_runs(harness: CoreHarness) -> None:
    """It must not be shown as cancelled, or in the state of the run before it."""
    (task,) = harness.submit(make_spec("many"))
    harness.end_plan(harness.only_job("plan"), "x")
    harness.advance()
    harness.end_job(harness.only_job("shard"))
    harness.advance()
    job = harness.only_job("publish")
    end = DoneReport(key=job.key, token=job.token, counts=JobCounts(1, 1))
    harness.core.steward.handle_reports(harness.name, [end])
    at = parse_task_id(task)
    assert at is not None
    assert TaskReader(harness.core, at, harness.wall).get_state()[0] == "running"
    harness.flush()
    assert TaskReader(harness.core, at, harness.wall).get_state()[0] == "succeeded"


def test_no_shard_is_leased_before_the_plan_is_durable(harness: CoreHarness) -> None:
    harness.submit(make_spec("many"))
    harness.durable = False
    harness.end_plan(harness.only_job("plan"), "x")
    harness.advance(3.0)
    assert harness.find_jobs("shard") == [], "the disk has not answered, though the write was given up waiting for"
    harness.durable = True
    harness.sync_disk()
    harness.flush()
    harness.advance()
    assert [job.key.shard for job in harness.find_jobs("shard")] == ["x"]


def test_finished_bulk_tasks_leave_no_per_task_facts(harness: CoreHarness) -> None:
    ids = harness.submit(*[make_spec()] * 20)
    while harness.jobs:
        harness.end_job(next(iter(harness.jobs.values())), written=5)
        harness.advance()
    assert [harness.run_state(task) for task in ids] == ["succeeded"] * 20
    submission, _ = harness.locate_task(ids[0])
    assert submission.tasks == {}
    assert len(harness.started) == 20
    assert harness.core.scheduler.bulk == {}


def test_a_bulk_task_that_fails_turns_single_and_is_retried(harness: CoreHarness) -> None:
    ids = harness.submit(make_spec(), make_spec(retry={"strategy": "fixed", "delay": 2.0, "attempts": 2}))
    harness.end_job(harness.only_job("solo", ids[0]))
    harness.end_job(harness.only_job("solo", ids[1]), "failed", error="down", code="io")
    harness.advance(1.8)
    assert harness.find_jobs("solo") == []
    harness.advance(0.5)
    again = harness.only_job("solo", ids[1])
    assert again.attempt == 2
    harness.end_job(again, written=2)
    harness.advance()
    assert [harness.run_state(task) for task in ids] == ["succeeded", "succeeded"]
    submission, _ = harness.locate_task(ids[0])
    assert list(submission.tasks) == [1]


def test_a_task_out_of_attempts_fails_with_its_error(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec(retry={"strategy": "fixed", "delay": 0.1, "attempts": 3}))
    for attempt in (1, 2, 3):
        job = harness.only_job("solo")
        assert job.attempt == attempt
        harness.end_job(job, "failed", error=f"no {attempt}", code="io")
        harness.advance(0.5)
    assert harness.jobs == {}
    fact = harness.get_run_fact(task)
    assert fact is not None
    assert (fact.state, fact.shards) == ("failed", {"failed": 1})
    assert "no 3" in fact.error


def test_attempts_that_make_progress_do_not_count(harness: CoreHarness) -> None:
    """An API that makes the task wait again and again is read to its end. A task that makes no progress fails."""
    (task,) = harness.submit(make_spec("many", retry={"strategy": "exponential", "delay": 0.1, "attempts": 2}))
    harness.end_plan(harness.only_job("plan"), "x")
    for attempt, position in enumerate((10, 20, 30, 40, 40), 1):
        assert harness.only_job("shard").attempt == attempt
        harness.end_job(harness.only_job("shard"), "failed", error="429", code="io", position=position)
        harness.advance(0.2)
    assert harness.run_state(task) == "failed"


def test_a_source_that_asks_to_wait_is_asked_again_for_as_long_as_it_says(harness: CoreHarness) -> None:
    """The waits are no failed attempts, so a failure after them is retried as ever."""
    (task,) = harness.submit(make_spec(retry={"strategy": "fixed", "delay": 0.1, "attempts": 2}))
    limit: dict[str, Any] = {"error": "429", "code": "http-429", "give_up_after": 60.0}
    for _ in range(5):
        harness.end_job(harness.only_job("solo"), "failed", **limit, after=10.0)
        harness.advance(9.5, pace=0.5)
        assert harness.jobs == {}
        harness.advance(1.0)
    harness.end_job(harness.only_job("solo"), "failed", error="502", code="http-502")
    harness.advance(10.0, pace=0.5)
    harness.end_job(harness.only_job("solo"), "failed", **limit)
    assert harness.run_state(task) == "failed"


def test_a_repeated_failure_report_counts_once(harness: CoreHarness) -> None:
    harness.submit(make_spec("many", retry={"strategy": "fixed", "delay": 0.1, "attempts": 3}))
    harness.end_plan(harness.only_job("plan"), "x")
    harness.advance()
    harness.end_job(harness.only_job("shard"), "failed", error="down", code="io")
    harness.advance(0.5)
    again = harness.only_job("shard")
    stale = FailedReport(key=again.key, token=again.token, error="down", code="io", attempt=1)
    harness.core.steward.handle_reports(harness.name, [stale])
    harness.flush()
    harness.end_job(again, "failed", error="down", code="io")
    harness.advance(0.5)
    assert harness.only_job("shard").attempt == 3


def test_an_out_of_order_progress_report_is_ignored(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("many"))
    harness.end_plan(harness.only_job("plan"), "x")
    job = harness.only_job("shard")
    for position, written in ((10, 10), (30, 30), (20, 20)):
        harness.end_job(job, "progress", position=position, written=written)
    (live_task,) = harness.core.scheduler.tasks.values()
    assert live_task.run is not None
    (shard,) = live_task.run.shards.values()
    assert (str(live_task.id), shard.position, shard.totals.written) == (task, 30, 30)


def test_a_permanent_failure_is_not_retried(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec())
    harness.end_job(harness.only_job("solo"), "failed", error="bad option", code="config", retryable=False)
    harness.advance(5.0)
    assert (harness.run_state(task), harness.jobs) == ("failed", {})


def test_a_failed_shard_lets_the_others_end_first(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("many"))
    harness.end_plan(harness.only_job("plan"), "x", "y")
    harness.advance()
    x, y = harness.find_jobs("shard")
    harness.end_job(x, "failed", error="gone", code="io", retryable=False)
    harness.advance()
    assert harness.run_state(task) == "running"
    harness.end_job(y)
    harness.advance()
    assert harness.run_state(task) == "failed"
    assert "1 of 2 shards failed: gone" in harness.get_run_fact(task).error  # type: ignore[union-attr]


def test_a_record_set_aside_makes_the_run_partial(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec())
    letter = DeadLetter(shard="0", stream="s", position=[1, "x", 0], step="x", code="bad", reason="why", record={})
    harness.end_job(harness.only_job("solo"), counts=JobCounts(2, 1, 0, 1), letters=(letter,))
    harness.advance()
    assert harness.run_state(task) == "partial"
    submission, place = harness.locate_task(task)
    assert len(submission.tasks[place].runs[FIRST_RUN].letters) == 1


@pytest.mark.parametrize("plugin", ["solo", "many"])
def test_a_leased_task_is_not_shown_as_blocked(harness: CoreHarness, plugin: str) -> None:
    (task,) = harness.submit(make_spec(plugin))
    harness.core.handle_message(harness.core.me, make_node_info(harness.name, paused=True), harness.now, harness.wall)
    assert "is paused" not in (harness.get_reader(task).describe_task().reason or "")


# ---- commands


def test_a_pending_task_that_is_cancelled_never_runs(harness: CoreHarness) -> None:
    harness.core.executor.set_paused(paused=True)
    ids = harness.submit(*[make_spec()] * 2, key="k")
    harness.send_command(ids[1], "cancel")
    harness.core.executor.set_paused(paused=False)
    harness.advance(1.0)
    assert [job.key.task for job in harness.started] == [ids[0]]


@pytest.mark.parametrize("plugin", ["solo", "many"])
def test_a_running_task_that_is_cancelled_is_stopped(harness: CoreHarness, plugin: str) -> None:
    (task,) = harness.submit(make_spec(plugin))
    (job,) = harness.started
    harness.send_command(task, "cancel")
    assert harness.stops == [(job.key, False)]
    assert harness.run_state(task) == "cancelled"
    harness.end_job(job, "stopped")
    harness.advance(3.0)
    assert harness.started == [job]
    assert harness.core.scheduler.tasks == {}


def test_a_final_report_after_the_cancel_changes_nothing(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec())
    job = harness.only_job("solo")
    harness.send_command(task, "cancel")
    harness.end_job(job, written=1)
    harness.advance(3.0)
    assert harness.run_state(task) == "cancelled"


def test_a_pause_drains_and_a_resume_starts_at_the_position_of_the_sink(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("many"))
    harness.end_plan(harness.only_job("plan"), "x")
    harness.advance()
    job = harness.only_job("shard")
    harness.send_command(task, "pause")
    assert harness.stops == [(job.key, True)]
    harness.end_job(job, "stopped", written=4, position=4, initial_records=0)
    harness.advance(3.0)
    assert harness.jobs == {}
    harness.send_command(task, "resume")
    harness.advance()
    again = harness.only_job("shard")
    assert again.resume == 4
    harness.end_job(again, written=6, position=10, initial_records=4)
    finish_run(harness, task)
    assert harness.get_run_fact(task).totals.written == 10  # type: ignore[union-attr]


def test_a_task_resumed_before_its_job_stops_continues(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec())
    job = harness.only_job("solo")
    harness.send_command(task, "pause")
    harness.send_command(task, "resume")
    harness.end_job(job, "stopped", written=1, position=1)
    harness.advance(1.0)
    harness.end_job(harness.only_job("solo"), written=1)
    harness.advance()
    assert harness.run_state(task) == "succeeded"


def test_a_retry_starts_where_the_failed_run_stopped(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("many", retry={"attempts": 1}))
    harness.end_plan(harness.only_job("plan"), "x", "y")
    harness.advance()
    x, y = harness.find_jobs("shard")
    harness.end_job(x, written=5, position=10)
    harness.end_job(y, "failed", written=2, position=2, error="down", code="io")
    harness.advance()
    assert harness.run_state(task) == "failed"
    harness.send_command(task, "retry", run="retry-1", origin=FIRST_RUN)
    harness.advance()
    again = harness.only_job("shard")
    assert (again.key.run, again.key.shard, again.resume, again.origin) == ("retry-1", "y", 2, FIRST_RUN)
    assert again.sink_run == FIRST_RUN
    harness.end_job(again, written=8, position=10, initial_records=2)
    harness.advance()
    harness.end_job(harness.only_job("publish"))
    harness.advance()
    assert harness.run_state(task, "retry-1") == "succeeded"
    assert harness.get_run_fact(task, "retry-1").totals.written == 15  # type: ignore[union-attr]
    assert harness.run_state(task) == "failed"


def test_a_retry_of_a_retry_writes_as_the_first_run(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec(retry={"attempts": 1}))
    harness.end_job(harness.only_job("solo"), "failed", error="1", code="io")
    harness.advance()
    harness.send_command(task, "retry", run="r1", origin=FIRST_RUN)
    harness.end_job(harness.only_job("solo"), "failed", error="2", code="io")
    harness.advance()
    harness.send_command(task, "retry", run="r2", origin="r1")
    job = harness.only_job("solo")
    assert (job.key.run, job.sink_run) == ("r2", FIRST_RUN)


def test_a_new_run_may_be_asked_for_after_a_cancel(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec())
    harness.send_command(task, "cancel")
    harness.end_job(harness.started[0], "stopped")
    harness.advance()
    harness.send_command(task, "run", run="again")
    harness.advance()
    harness.end_job(harness.only_job("solo"))
    harness.advance()
    assert (harness.run_state(task), harness.run_state(task, "again")) == ("cancelled", "succeeded")


def test_a_cancel_dismisses_only_the_failures_before_it(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec(retry={"attempts": 1}))
    for run in ("again", "once-more"):
        harness.end_job(harness.only_job("solo"), "failed", error="down", code="io")
        harness.advance()
        assert harness.get_reader(task).get_state()[0] == "failed"
        harness.send_command(task, "cancel")
        harness.advance()
        assert harness.get_reader(task).get_state()[0] == "cancelled"
        harness.send_command(task, "run", run=run)
        harness.advance()


def test_priority_is_obeyed_while_work_waits() -> None:
    harness = CoreHarness(concurrency=1)
    harness.set_members()
    busy = harness.submit(make_spec("many"))[0]
    low = harness.submit(make_spec("many"))[0]
    high = harness.submit(make_spec("many"))[0]
    assert [job.key.task for job in harness.started] == [busy]
    harness.send_command(high, "priority", priority=9)
    harness.send_command(busy, "cancel")
    harness.end_job(harness.started[0], "stopped")
    harness.advance(1.0)
    assert [job.key.task for job in harness.started] == [busy, high]
    harness.send_command(high, "cancel")
    harness.end_job(harness.started[1], "stopped")
    harness.advance(1.0)
    assert [job.key.task for job in harness.started] == [busy, high, low]


def test_a_tasks_concurrency_limit_holds(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("many", limits={"concurrency": 2, "rate": 10.0}))
    harness.end_plan(harness.only_job("plan"), *"vwxyz")
    harness.advance()
    assert len(harness.find_jobs("shard")) == 2
    assert [job.rate for job in harness.find_jobs("shard")] == [5.0, 5.0]
    harness.send_command(task, "limits", limits={"concurrency": 4})
    harness.advance()
    assert len(harness.find_jobs("shard")) == 4


# ---- ranges


def test_a_second_run_collects_only_the_gaps(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("many", mode="range", range=RANGE))
    first = plan_range_run(harness, task, x=(0, 10), y=(10, 20), z=(20, 30))
    assert first.ranges == ((0, 30),)
    for job in harness.find_jobs("shard"):
        if job.key.shard == "y":
            harness.end_job(job, "failed", error="hole", code="io", retryable=False)
        else:
            harness.end_job(job)
    harness.advance()
    harness.end_job(harness.only_job("publish"))  # what was collected is shown, though the run as a whole failed
    harness.advance()
    assert harness.run_state(task) == "failed"
    harness.send_command(task, "run", run="second")
    second = plan_range_run(harness, task, g=(10, 20))
    assert second.ranges == ((10, 20),)
    finish_run(harness, task)
    harness.send_command(task, "run", run="third")
    harness.advance()
    assert harness.find_jobs("plan") == []
    harness.end_job(harness.only_job("publish"))
    harness.advance()
    assert harness.run_state(task, "third") == "succeeded"
    harness.send_command(task, "run", run="fourth", force=True)
    assert harness.only_job("plan").ranges == ((0, 30),)


# ---- incremental


def test_the_cursor_moves_when_a_run_succeeded_and_not_before(harness: CoreHarness) -> None:
    (task,) = harness.submit(
        make_spec("many", mode="incremental", incremental={"field": "id", "start": 0}, retry={"attempts": 1})
    )
    plan = harness.only_job("plan")
    assert plan.since is not None
    assert (plan.since.value, plan.since.inclusive) == (0, True)
    harness.end_plan(plan, "x", "y")
    harness.advance()
    x, y = harness.find_jobs("shard")
    harness.end_job(x, max_cursor=50, written=1)
    harness.end_job(y, "failed", error="down", code="io")
    harness.advance()
    harness.send_command(task, "run", run="second")
    plan = harness.only_job("plan")
    assert plan.since is not None
    assert plan.since.value == 0
    harness.end_plan(plan, "x")
    harness.advance()
    harness.end_job(harness.only_job("shard"), max_cursor=70, written=1)
    harness.advance()
    harness.end_job(harness.only_job("publish"))
    harness.advance()
    harness.send_command(task, "run", run="third")
    plan = harness.only_job("plan")
    assert plan.since is not None
    assert plan.since.value == 70


# ---- schedules


def test_a_run_is_published_while_other_tasks_use_all_concurrency() -> None:
    harness = CoreHarness(concurrency=1)
    harness.set_members()
    (first,) = harness.submit(make_spec("many"))
    harness.end_plan(harness.only_job("plan"), "x")
    shard = harness.only_job("shard")
    (second,) = harness.submit(make_spec("many"))
    harness.end_job(shard, written=1)
    assert harness.find_jobs("plan", second)
    harness.advance()
    harness.end_job(harness.only_job("publish", first))
    assert harness.run_state(first) == "succeeded"


@pytest.mark.parametrize(("read_again", "written_now"), [(1, 0), (0, 0), (3, 2)])
def test_a_small_task_counts_the_records_of_an_attempt_that_could_not_report(
    harness: CoreHarness, read_again: int, written_now: int
) -> None:
    """A node stopped between a commit and its report. `cluster verify` found a record more in the manifest."""
    (task,) = harness.submit(make_spec())
    harness.end_job(harness.only_job("solo"), counts=JobCounts(read_again, written_now), position=3, initial_records=1)
    harness.advance()
    (run,) = harness.get_reader(task).list_runs()
    assert (run.state, run.records.read, run.records.written) == ("succeeded", 1 + written_now, 1 + written_now)
