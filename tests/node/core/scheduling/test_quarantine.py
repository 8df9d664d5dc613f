"""A task that is blamed for three dead workers without progress is paused until a user resumes it, or fails."""

from typing import Any

from node.core.protocol.jobs import WORKER_DIED
from tests.node.core.harness import CoreHarness, advance_all, make_spec
from tests.support.takeovers import fail_over, find_steward, make_mesh


def crash_next_job(harnesses: list[CoreHarness], task: str, state: str = "failed", **fields: Any) -> None:
    """Wait for the task's next job, and end it as its executor does when the worker has died."""
    for _ in range(200):
        advance_all(harnesses, 0.5, pace=0.5)
        for harness in harnesses:
            for job in harness.find_jobs("solo", task):
                harness.end_job(job, state, code=WORKER_DIED, error="SIGSEGV", blamed=state == "failed", **fields)
                advance_all(harnesses, 0.5)
                return
    raise AssertionError("the task does not run")


def is_quarantined(harness: CoreHarness, task: str) -> bool:
    state, reason, code = harness.get_reader(task).get_state()
    assert (code == "quarantined") == (reason or "").startswith("quarantined")
    return state == "paused" and (reason or "").startswith("quarantined: ") and "SIGSEGV" in (reason or "")


def submit_on_single_node(**fields: Any) -> tuple[CoreHarness, str]:
    harness = CoreHarness()
    harness.set_members()
    return harness, harness.submit(make_spec(**{"schedule": "every 1m"} | fields))[0]


def test_three_crashes_quarantine_a_task_until_it_is_resumed() -> None:
    harness, task = submit_on_single_node(retry={"attempts": 3})
    for _ in range(2):
        for _ in range(3):
            assert not is_quarantined(harness, task)
            crash_next_job([harness], task)
        harness.advance(600, pace=10)
        assert is_quarantined(harness, task)
        assert not harness.jobs
        harness.send_command(task, "resume")
    harness.advance(5)
    job = harness.only_job("solo")
    harness.end_job(job)
    assert harness.run_state(task, job.key.run) == "succeeded"


def test_three_crashes_fail_a_one_off_task() -> None:
    harness, task = submit_on_single_node(schedule=None, retry={"attempts": 10})
    for _ in range(3):
        assert harness.run_state(task) != "failed"
        crash_next_job([harness], task)
    state, reason, _ = harness.get_reader(task).get_state()
    assert state == "failed"
    assert "crashed its worker 3 times without progress; last error: SIGSEGV" in (reason or "")


def test_progress_resets_the_count() -> None:
    harness, task = submit_on_single_node()
    for position in (None, None, 1, 1, 2, 2):
        crash_next_job([harness], task, position=position)
        assert not is_quarantined(harness, task)
    crash_next_job([harness], task, position=2)
    assert is_quarantined(harness, task)


def test_a_shared_worker_costs_no_attempt() -> None:
    harness, task = submit_on_single_node(retry={"attempts": 1})
    for _ in range(5):
        crash_next_job([harness], task, "stopped")
    assert harness.only_job("solo").attempt == 1


def test_the_runs_of_a_schedule_count_together_until_one_succeeds() -> None:
    harness, task = submit_on_single_node(schedule="every 1m", retry={"attempts": 1})
    crash_next_job([harness], task)
    crash_next_job([harness], task)
    harness.advance(60, pace=1)
    harness.end_job(harness.only_job("solo"))
    for _ in range(3):
        assert not is_quarantined(harness, task)
        crash_next_job([harness], task)
    harness.advance(600, pace=10)
    assert is_quarantined(harness, task)
    assert not harness.jobs


def test_the_count_survives_the_steward_and_a_dead_node_does_not_count() -> None:
    harnesses = make_mesh("a", "b", "c")
    (task,) = harnesses[0].submit(make_spec(schedule="every 1m"))
    crash_next_job(harnesses, task)
    crash_next_job(harnesses, task)
    advance_all(harnesses, 5)
    rest = fail_over(harnesses, find_steward(harnesses, task))
    assert not any(is_quarantined(harness, task) for harness in rest)
    crash_next_job(rest, task)
    assert all(is_quarantined(harness, task) for harness in rest)
