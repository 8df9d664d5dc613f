"""The due time of a run, runs for past times beside a schedule, and the times that stay missing."""

from typing import Any

import pytest

from node.core.protocol.jobs import Job
from node.core.scheduling.due_times import collect_due_outcomes, select_missing
from node.core.user_facts import derive_run_id
from tests.node.core.harness import CoreHarness, make_spec

MINUTE_MS = 60_000
SOURCE = {"plugin": "solo", "params": {"at": "{due:%F %R}"}}


@pytest.fixture
def harness() -> CoreHarness:
    harness = CoreHarness()
    harness.set_members()
    return harness


def submit_task(harness: CoreHarness, **fields: Any) -> str:
    (task,) = harness.submit(make_spec(name="n", schedule="every 1m", source=SOURCE, **fields), name="n")
    return task


def request_run(harness: CoreHarness, task: str, kind: str, **arguments: object) -> None:
    revision = harness.get_reader(task).desired.revision + 1
    run = derive_run_id(kind, "t", str(revision), now_ms=harness.wall, revision=revision)
    harness.send_command(task, kind, run=run, **arguments)


def wait_for_job(harness: CoreHarness) -> Job:
    for _ in range(300):
        if harness.find_jobs("solo"):
            break
        harness.advance(1, pace=1)
    return harness.only_job("solo")


def list_missing(harness: CoreHarness, task: str) -> dict[int, str]:
    reader = harness.get_reader(task)
    return select_missing(collect_due_outcomes(reader.live_task, reader.facts), reader.effective.spec)


def test_a_retry_and_a_restarted_node_keep_the_due_time(harness: CoreHarness) -> None:
    task = submit_task(harness, spread=30.0)
    first = wait_for_job(harness)
    assert first.due_ms % MINUTE_MS == 0
    harness.end_job(first, "failed", error="x", code="x", retryable=False)
    harness.advance(1)
    request_run(harness, task, "retry", origin=first.key.run)
    retry = wait_for_job(harness)
    harness.advance(2)

    restarted = harness.restart(after=5)
    restarted.set_members()
    resumed = wait_for_job(restarted)
    assert (resumed.key.run, resumed.due_ms, retry.due_ms) == (retry.key.run, first.due_ms, first.due_ms)


@pytest.mark.parametrize("restarts", [False, True])
def test_past_runs_go_in_order_skip_no_scheduled_run_and_are_never_late(harness: CoreHarness, restarts: bool) -> None:
    task = submit_task(harness, expect={"deadline": 55.0})
    started_ms = harness.wall
    past = [started_ms - day * 86_400_000 for day in range(8, 0, -1)]
    request_run(harness, task, "run", due_times=past)

    jobs: list[Job] = []
    while len(jobs) < 25:
        if restarts and len(jobs) == 5:
            harness = harness.restart()
            harness.set_members()
        jobs.append(wait_for_job(harness))
        harness.advance(70 if len(jobs) <= len(past) else 2, pace=1)
        assert harness.get_reader(task).describe_task().late_s is None
        harness.end_job(jobs[-1], written=1)
        harness.advance(0.5)
        assert not any(run.anomalies for run in harness.get_reader(task).live_task.past_runs.recent.values())

    first_minute = (started_ms // MINUTE_MS + 1) * MINUTE_MS
    assert [job.due_ms for job in jobs] == [*past, *(first_minute + number * MINUTE_MS for number in range(17))]
    assert sorted(job.key.run for job in jobs) == [job.key.run for job in jobs]  # sinks refuse an overtaken run


def test_failed_and_skipped_times_stay_missing_when_their_runs_are_pruned(harness: CoreHarness) -> None:
    harness.core.scheduler.keep_runs = 4
    task = submit_task(harness)
    failed = wait_for_job(harness)
    harness.advance(150, pace=1)
    harness.end_job(failed, "failed", error="x", code="x", retryable=False)
    for _ in range(12):
        harness.end_job(wait_for_job(harness), written=1)
        harness.advance(1)

    assert failed.key.run not in harness.get_reader(task).facts.runs
    times = [failed.due_ms + number * MINUTE_MS for number in range(3)]
    assert list_missing(harness, task) == dict(zip(times, ("failed", "skipped", "skipped"), strict=True))

    request_run(harness, task, "run", due_times=[times[0] + 5000, times[1]])  # the first reads the same minute
    for _ in range(12):
        harness.end_job(wait_for_job(harness), written=1)
        harness.advance(1)
    assert list_missing(harness, task) == {times[2]: "skipped"}


def test_the_waiting_times_of_a_cancelled_period_stay_missing(harness: CoreHarness) -> None:
    harness.core.scheduler.keep_runs = 4
    task = submit_task(harness)
    past = [harness.wall - day * 86_400_000 for day in range(5, 0, -1)]
    request_run(harness, task, "run", due_times=past)
    harness.end_job(wait_for_job(harness), written=1)
    harness.advance(1)
    interrupted = wait_for_job(harness)
    harness.send_command(task, "cancel")
    harness.advance(1)
    harness.end_job(interrupted, "stopped")
    harness.advance(1)
    assert list_missing(harness, task) == dict.fromkeys(past[1:], "cancelled")

    request_run(harness, task, "run", due_times=[past[2]])
    for _ in range(12):
        harness.end_job(wait_for_job(harness), written=1)
        harness.advance(1)
    assert list_missing(harness, task) == dict.fromkeys([past[1], *past[3:]], "cancelled")
