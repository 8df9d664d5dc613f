"""One-off tasks whose run waits for a stated time."""

from typing import Any

import pytest

from node.core.counts import find_submission_end
from node.core.task_view import format_timestamp
from tests.node.core.harness import CoreHarness, make_spec

LIVE: dict[str, Any] = {"expect": {"deadline": 60}}
"""Keeps a task out of a bulk group."""


@pytest.fixture
def harness() -> CoreHarness:
    harness = CoreHarness()
    harness.set_members()
    return harness


def end_all_jobs(harness: CoreHarness) -> None:
    while harness.jobs:
        harness.end_job(next(iter(harness.jobs.values())))
        harness.advance()


@pytest.mark.parametrize("fields", [{}, LIVE], ids=["bulk", "live"])
def test_tasks_run_once_at_their_time_and_end(harness: CoreHarness, fields: dict[str, Any]) -> None:
    start = format_timestamp(harness.wall + 3_600_000)
    tasks = harness.submit(*[make_spec(schedule=start, **fields)] * 3)
    harness.advance(3599, pace=10)

    scheduler = harness.core.scheduler
    assert harness.started == []
    assert len(scheduler.tasks) == (3 if fields else 0)
    assert not scheduler.busy
    assert not scheduler.backlog.parked_count
    shown = harness.get_reader(tasks[0]).describe_task()
    assert (shown.state, shown.next_run_at, shown.reason) == ("pending", start, f"starts at {start}")

    harness.advance(1.2)
    assert harness.get_reader(tasks[0]).describe_task().late_s is None
    end_all_jobs(harness)
    harness.advance(7200, pace=60)
    assert sorted(job.key.task for job in harness.started) == tasks
    reader = harness.get_reader(tasks[0])
    assert (reader.get_state()[0], reader.describe_task().next_run_at) == ("succeeded", None)
    assert find_submission_end(harness.core, reader.id.slot, reader.id.submission) is not None


@pytest.mark.parametrize("fields", [{}, LIVE], ids=["bulk", "live"])
def test_a_time_that_has_passed_starts_the_task_at_once(harness: CoreHarness, fields: dict[str, Any]) -> None:
    (task,) = harness.submit(make_spec(schedule="2001-01-01T00:00", **fields))
    harness.advance()
    assert len(harness.find_jobs("solo", task)) == 1
    assert harness.get_reader(task).describe_task().late_s is None


def test_each_task_of_a_submission_keeps_its_own_time(harness: CoreHarness) -> None:
    times = [format_timestamp(harness.wall + 1000 * seconds) for seconds in (20, 10, 20, 20)]
    late, early, changed, cancelled = harness.submit(*[make_spec(schedule=time) for time in times])
    harness.send_command(changed, "priority", priority=9)
    harness.send_command(cancelled, "cancel")
    harness.advance(19.5)
    assert [job.key.task for job in harness.started] == [early]
    harness.advance(1)
    assert {job.key.task for job in harness.started} == {early, late, changed}
    assert harness.get_reader(cancelled).get_state()[0] == "cancelled"


def test_a_held_group_follows_a_clock_that_is_corrected(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec(schedule=format_timestamp(harness.wall + 3_600_000)))
    harness.advance()
    harness.clock_offset = 3600
    harness.advance()
    assert len(harness.find_jobs("solo", task)) == 1
