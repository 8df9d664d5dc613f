"""`after` starts one run for each set of upstream successes, and steps outlast their steward."""

import pytest

from node.core.protocol.wire import pack_job
from node.core.scheduling.dependencies import UpstreamState, UpstreamTask
from node.core.user_facts import derive_run_id
from tests.node.core.harness import CoreHarness, advance_all, deliver_messages, make_spec
from tests.node.core.scheduling.runs import complete_run
from tests.support.takeovers import INCREMENTAL, fail_over, find_steward, make_mesh


def report_success(harnesses: list[CoreHarness], task: str, run: str, finished_ms: int) -> None:
    """Tell the steward about the upstream task, as its service does."""
    steward = find_steward(harnesses, task)
    live = steward.get_reader(task).live_task
    live.upstream = UpstreamState(["up"], [UpstreamTask("up", [], "succeeded", run, finished_ms)])
    steward.core.scheduler.schedule_wakeup(live, steward.now)
    advance_all(harnesses, 0.5)


def finish_jobs(harnesses: list[CoreHarness]) -> list[str]:
    """Let all jobs succeed, and return their runs."""
    jobs = [(harness, job) for harness in harnesses for job in harness.jobs.values()]
    for harness, job in jobs:
        harness.end_job(job)
    advance_all(harnesses, 0.5)
    return [job.key.run for _, job in jobs]


@pytest.mark.parametrize("skew_ms", [-3_600_000, 0, 3_600_000])
def test_each_success_starts_one_run_whatever_the_clocks_say(skew_ms: int) -> None:
    harnesses = make_mesh("a")
    (task,) = harnesses[0].submit(make_spec(after=["up"]), name="down")
    advance_all(harnesses, 1)
    assert not finish_jobs(harnesses)
    runs = []
    for number in range(3):
        for _ in range(2):
            report_success(harnesses, task, f"run-{number}", harnesses[0].wall + skew_ms - 10_000 * number)
            runs += finish_jobs(harnesses)
    assert len(runs) == 3
    assert runs == sorted(set(runs))
    harnesses[0].send_command(task, "replace", spec=make_spec())
    assert not finish_jobs(harnesses)


def test_a_new_steward_continues_a_triggered_run_and_starts_no_other() -> None:
    harnesses = make_mesh("a", "b", "c")
    (task,) = harnesses[0].submit(make_spec(after=["up"]), name="down")
    advance_all(harnesses, 3)
    finished_ms, steward = harnesses[0].wall, find_steward(harnesses, task)
    report_success(harnesses, task, "run-1", finished_ms)
    run = steward.only_job("solo").key.run
    rest = fail_over(harnesses, steward)
    assert finish_jobs(rest) == [run]
    report_success(rest, task, "run-1", finished_ms)
    assert not finish_jobs(rest)


def test_a_schedule_starts_runs_too_and_they_use_up_earlier_successes() -> None:
    harnesses = make_mesh("a")
    (task,) = harnesses[0].submit(make_spec(after=["up"], schedule="every 1m"), name="down")
    before_ms = harnesses[0].wall
    advance_all(harnesses, 60, pace=1)
    assert len(finish_jobs(harnesses)) == 1
    report_success(harnesses, task, "run-1", before_ms)
    assert not finish_jobs(harnesses)
    report_success(harnesses, task, "run-2", harnesses[0].wall)
    assert len(finish_jobs(harnesses)) == 1
    advance_all(harnesses, 60, pace=1)
    assert len(finish_jobs(harnesses)) == 1


def test_a_new_steward_runs_only_the_steps_and_keeps_the_cursor() -> None:
    harnesses = make_mesh("a", "b", "c")
    (task,) = harnesses[0].submit(make_spec("many", steps=[{"sql": "ANALYZE"}], **INCREMENTAL))
    deliver_messages(*harnesses)
    advance_all(harnesses, 3)
    complete_run(harnesses, task, max_cursor=7)
    steward = find_steward(harnesses, task)
    assert pack_job(steward.only_job("steps")).records == 1
    rest = fail_over(harnesses, steward)
    assert [job.key.kind for harness in rest for job in harness.jobs.values()] == ["steps"]
    finish_jobs(rest)
    reader = find_steward(rest, task).get_reader(task)
    assert (reader.get_state()[0], reader.compute_coverage().cursor) == ("succeeded", 7)


def test_a_run_of_some_targets_does_not_use_up_a_success() -> None:
    harnesses = make_mesh("a")
    (task,) = harnesses[0].submit(make_spec(after=["up"]), name="down")
    report_success(harnesses, task, "run-1", harnesses[0].wall)
    assert len(finish_jobs(harnesses)) == 1
    before_ms = harnesses[0].wall
    advance_all(harnesses, 2)
    run = derive_run_id("run", task, "key", now_ms=harnesses[0].wall, revision=1)
    harnesses[0].send_command(task, "run", run=run, targets=["a"])
    assert finish_jobs(harnesses) == [run]
    report_success(harnesses, task, "run-2", before_ms)
    assert len(finish_jobs(harnesses)) == 1
