"""Schedules that are due together start over several ticks, and none is missed because of the others."""

from typing import Any

import pytest

from node.core.scheduling import steward
from tests.node.core.harness import CoreHarness, make_spec

TASKS = 12
HOUR = 3600


@pytest.fixture(autouse=True)
def _two_per_tick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(steward, "MAX_WOKEN_PER_TICK", 2)


def submit_due_tasks(schedule: str = "0 * * * *", **fields: Any) -> CoreHarness:
    """Return a node whose clock is at the next full hour, before its tick."""
    harness = CoreHarness()
    harness.now += HOUR - harness.wall / 1000 % HOUR - 10
    harness.set_members()
    for number in range(TASKS):
        priority = 9 if number == TASKS - 1 else 1
        harness.submit(make_spec(schedule=schedule, priority=priority, **fields), name=f"task-{number}")
    harness.now += 10
    return harness


def list_started_tasks(harness: CoreHarness) -> list[str | None]:
    return [task.submission.name for task in harness.core.scheduler.tasks.values() if task.run is not None]


@pytest.mark.parametrize("restarts", [pytest.param(False, marks=pytest.mark.core), True])
def test_each_tick_starts_a_few_runs_and_a_slow_node_misses_none(*, restarts: bool) -> None:
    harness = submit_due_tasks(catch_up="none")
    due_ms = harness.wall
    if restarts:
        harness = harness.restart(after=5)
        harness.set_members()
    else:
        harness.advance()

    for started in range(2, TASKS + 1, 2):
        assert len(list_started_tasks(harness)) == started
        harness.advance(40, pace=40)
    assert {task.run and task.run.scheduled_ms for task in harness.core.scheduler.tasks.values()} == {due_ms}


def test_the_highest_priority_starts_first() -> None:
    harness = submit_due_tasks()
    harness.advance()
    assert f"task-{TASKS - 1}" in list_started_tasks(harness)


def test_the_instants_that_pass_while_a_task_waits_for_its_turn_are_queued() -> None:
    harness = submit_due_tasks("every 30s", catch_up="none", overlap="queue")
    due_ms = harness.wall
    harness.advance()
    last = harness.core.scheduler.woken[-1]
    harness.advance(100, pace=20)
    assert last.run is not None
    assert [last.run.scheduled_ms, *last.due_times] == [due_ms + 30_000 * number for number in range(4)]


def test_a_node_that_was_suspended_meanwhile_has_missed_the_instant() -> None:
    harness = submit_due_tasks(catch_up="none")
    harness.advance()
    harness.now += HOUR / 2
    harness.advance(2)
    assert len(list_started_tasks(harness)) == 2
