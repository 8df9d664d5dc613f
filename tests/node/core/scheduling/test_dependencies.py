"""`after` starts one run for each set of upstream successes, and steps outlast their steward."""

import pytest

from node.core.scheduling.dependencies import UpstreamState, UpstreamTask
from node.core.user_facts import derive_run_id
from tests.node.core.harness import CoreHarness, advance_all, deliver_messages, make_spec
from tests.node.core.scheduling.test_run_takeover import INCREMENTAL, complete_run, fail_over
from tests.node.core.scheduling.test_takeover import find_steward, make_mesh


def report_success(desks: list[CoreHarness], task: str, run: str, finished_ms: int) -> None:
    """Tell the steward about the upstream task, as its service does."""
    steward = find_steward(desks, task)
    live = steward.get_reader(task).live_task
    live.upstream = UpstreamState(["up"], [UpstreamTask("up", [], "succeeded", run, finished_ms)])
    steward.core.scheduler.schedule_wakeup(live, steward.now)
    advance_all(desks, 0.5)


def finish_jobs(desks: list[CoreHarness]) -> list[str]:
    """Let all jobs succeed, and return their runs."""
    jobs = [(desk, job) for desk in desks for job in desk.jobs.values()]
    for desk, job in jobs:
        desk.end_job(job)
    advance_all(desks, 0.5)
    return [job.key.run for _, job in jobs]


@pytest.mark.parametrize("skew_ms", [-3_600_000, 0, 3_600_000])
def test_each_success_starts_one_run_whatever_the_clocks_say(skew_ms: int) -> None:
    desks = make_mesh("a")
    (task,) = desks[0].submit(make_spec(after=["up"]), name="down")
    advance_all(desks, 1)
    assert not finish_jobs(desks)
    runs = []
    for number in range(3):
        for _ in range(2):
            report_success(desks, task, f"run-{number}", desks[0].wall + skew_ms - 10_000 * number)
            runs += finish_jobs(desks)
    assert len(runs) == 3
    assert runs == sorted(set(runs))
    desks[0].send_command(task, "replace", spec=make_spec())
    assert not finish_jobs(desks)


def test_a_new_steward_continues_a_triggered_run_and_starts_no_other() -> None:
    desks = make_mesh("a", "b", "c")
    (task,) = desks[0].submit(make_spec(after=["up"]), name="down")
    advance_all(desks, 3)
    finished_ms, steward = desks[0].wall, find_steward(desks, task)
    report_success(desks, task, "run-1", finished_ms)
    run = steward.only_job("solo").key.run
    rest = fail_over(desks, steward)
    assert finish_jobs(rest) == [run]
    report_success(rest, task, "run-1", finished_ms)
    assert not finish_jobs(rest)


def test_a_schedule_starts_runs_too_and_they_use_up_earlier_successes() -> None:
    desks = make_mesh("a")
    (task,) = desks[0].submit(make_spec(after=["up"], schedule="every 1m"), name="down")
    before_ms = desks[0].wall
    advance_all(desks, 60, pace=1)
    assert len(finish_jobs(desks)) == 1
    report_success(desks, task, "run-1", before_ms)
    assert not finish_jobs(desks)
    report_success(desks, task, "run-2", desks[0].wall)
    assert len(finish_jobs(desks)) == 1
    advance_all(desks, 60, pace=1)
    assert len(finish_jobs(desks)) == 1


def test_a_new_steward_runs_only_the_steps_and_keeps_the_cursor() -> None:
    desks = make_mesh("a", "b", "c")
    (task,) = desks[0].submit(make_spec("many", steps=[{"sql": "ANALYZE"}], **INCREMENTAL))
    deliver_messages(*desks)
    advance_all(desks, 3)
    complete_run(desks, task, max_cursor=7)
    steward = find_steward(desks, task)
    assert steward.only_job("steps").records == 1
    rest = fail_over(desks, steward)
    assert [job.key.kind for desk in rest for job in desk.jobs.values()] == ["steps"]
    finish_jobs(rest)
    reader = find_steward(rest, task).get_reader(task)
    assert (reader.get_state()[0], reader.compute_coverage().cursor) == ("succeeded", 7)


def test_a_run_of_some_targets_does_not_use_up_a_success() -> None:
    desks = make_mesh("a")
    (task,) = desks[0].submit(make_spec(after=["up"]), name="down")
    report_success(desks, task, "run-1", desks[0].wall)
    assert len(finish_jobs(desks)) == 1
    before_ms = desks[0].wall
    advance_all(desks, 2)
    run = derive_run_id("run", task, "key", now_ms=desks[0].wall, revision=1)
    desks[0].send_command(task, "run", run=run, targets=["a"])
    assert finish_jobs(desks) == [run]
    report_success(desks, task, "run-2", before_ms)
    assert len(finish_jobs(desks)) == 1
