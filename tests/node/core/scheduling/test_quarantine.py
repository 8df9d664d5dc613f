"""A task that is blamed for three dead workers without progress is paused until a user resumes it."""

from typing import Any

from node.core.protocol.jobs import WORKER_DIED
from tests.node.core.harness import Desk, run_all, spec
from tests.node.core.scheduling.test_run_takeover import dead
from tests.node.core.scheduling.test_takeover import mesh, steward_of


def crash(desks: list[Desk], task: str, state: str = "failed", **fields: Any) -> None:
    """Wait for the task's next job, and end it as its executor does when the worker has died."""
    for _ in range(200):
        run_all(desks, 0.5, pace=0.5)
        for desk in desks:
            for job in desk.waiting("solo", task):
                desk.end(job, state, code=WORKER_DIED, error="SIGSEGV", blamed=state == "failed", **fields)
                run_all(desks, 0.5)
                return
    raise AssertionError("the task does not run")


def quarantined(desk: Desk, task: str) -> bool:
    state, reason = desk.reader(task).state()
    return state == "paused" and (reason or "").startswith("quarantined: ") and "SIGSEGV" in (reason or "")


def single(**fields: Any) -> tuple[Desk, str]:
    desk = Desk()
    desk.join()
    return desk, desk.submit(spec(**fields))[0]


def test_three_crashes_quarantine_a_task_until_it_is_resumed() -> None:
    desk, task = single(retry={"attempts": 3})
    for _ in range(2):
        for _ in range(3):
            assert not quarantined(desk, task)
            crash([desk], task)
        desk.step(600, pace=10)
        assert quarantined(desk, task)
        assert not desk.jobs
        desk.wish(task, "resume")
    desk.step(5)
    desk.end(desk.one("solo"))
    assert desk.state(task) == "succeeded"


def test_progress_resets_the_count() -> None:
    desk, task = single()
    for position in (None, None, 1, 1, 2, 2):
        crash([desk], task, position=position)
        assert not quarantined(desk, task)
    crash([desk], task, position=2)
    assert quarantined(desk, task)


def test_a_shared_worker_costs_no_attempt() -> None:
    desk, task = single(retry={"attempts": 1})
    for _ in range(5):
        crash([desk], task, "stopped")
    assert desk.one("solo").attempt == 1


def test_the_runs_of_a_schedule_count_together_until_one_succeeds() -> None:
    desk, task = single(schedule="every 1m", retry={"attempts": 1})
    crash([desk], task)
    crash([desk], task)
    desk.step(60, pace=1)
    desk.end(desk.one("solo"))
    for _ in range(3):
        assert not quarantined(desk, task)
        crash([desk], task)
    desk.step(600, pace=10)
    assert quarantined(desk, task)
    assert not desk.jobs


def test_the_count_survives_the_steward_and_a_dead_node_does_not_count() -> None:
    desks = mesh("a", "b", "c")
    (task,) = desks[0].submit(spec())
    crash(desks, task)
    crash(desks, task)
    run_all(desks, 5)
    rest = dead(desks, steward_of(desks, task))
    assert not any(quarantined(desk, task) for desk in rest)
    crash(rest, task)
    assert all(quarantined(desk, task) for desk in rest)
