"""Scheduled runs: when they start, when they overlap, and what happens to missed ones."""

from collections import Counter

import pytest

from node.core.user_facts import build_command_fact, derive_run_id
from node.spec.schedule import format_run_instant
from sharding.ids import parse_task_id
from state.commands import ReplaceSpec
from tests.node.core.harness import CoreHarness, make_spec
from tests.node.core.scheduling.runs import collect_started_runs


@pytest.fixture
def harness() -> CoreHarness:
    harness = CoreHarness()
    harness.set_members()
    return harness


EVERY_MINUTE = {"schedule": "every 1m"}


def submit_scheduled(harness: CoreHarness, **fields: object) -> str:
    """A task on a schedule, submitted under its name."""
    (task,) = harness.submit(make_spec("many", name="n", **EVERY_MINUTE, **fields), name="n")
    harness.send_command(task, "run", run="asked")
    return task


def test_a_schedule_runs_at_each_instant(harness: CoreHarness) -> None:
    task = submit_scheduled(harness)
    harness.end_job(harness.only_job("plan"), "failed", error="x", code="x", retryable=False)
    runs = collect_started_runs(harness, 300)
    assert len(runs) == 5
    assert len(set(runs)) == 5
    harness.send_command(task, "cancel")
    assert collect_started_runs(harness, 300) == []
    harness.send_command(task, "run", run="back")
    assert collect_started_runs(harness, 120)[0] == "back"


def collect_start_seconds(harness: CoreHarness, seconds: int, *, takes: int = 0) -> list[int]:
    """Let time pass. Returns the second of the minute in which each run has started."""
    start_seconds, end = [], harness.now + seconds
    while harness.now < end:
        harness.advance(1, pace=1)
        for job in harness.find_jobs("solo"):
            start_seconds.append(harness.wall // 1000 % 60)
            harness.advance(takes, pace=1)
            harness.end_job(job, written=1)
    return start_seconds


def test_spread_delays_each_task_by_a_fixed_time(harness: CoreHarness) -> None:
    for name in "abcd":
        harness.submit(make_spec(name=name, **EVERY_MINUTE, spread=60), name=name)
    assert sorted(Counter(collect_start_seconds(harness, 180)).values()) == [3, 3, 6], (
        "two of these names get the same second"
    )


def test_a_spread_run_starts_early_enough_for_its_deadline(harness: CoreHarness) -> None:
    harness.submit(make_spec(name="c", **EVERY_MINUTE, spread=60, expect={"deadline": 40}), name="c")
    start_seconds = collect_start_seconds(harness, 6 * 60 - 10, takes=38)
    assert start_seconds[0] > 2, "it is spread until its duration is known"
    assert start_seconds[3:] == [0, 0, 0]


def test_a_longer_spread_does_not_repeat_a_run(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec(name="c", **EVERY_MINUTE), name="c")
    assert collect_start_seconds(harness, 61) == [0]
    harness.send_command(task, "replace", spec=make_spec(name="c", **EVERY_MINUTE, spread=55))
    assert collect_start_seconds(harness, 58) == []
    assert len(collect_start_seconds(harness, 60)) == 1


def test_a_run_by_hand_does_not_replace_a_spread_run(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec(name="c", **EVERY_MINUTE, spread=55), name="c")
    (usual,) = collect_start_seconds(harness, 61)
    harness.send_command(task, "run", run=f"{format_run_instant(harness.wall)}-asked")
    assert collect_start_seconds(harness, 58) == [2, usual]


@pytest.mark.parametrize(("overlap", "runs"), [("skip", 0), ("queue", 3)])
def test_overlap_skips_or_queues_runs_that_fall_due_during_a_run(harness: CoreHarness, overlap: str, runs: int) -> None:
    submit_scheduled(harness, overlap=overlap)
    busy = harness.only_job("plan")
    for _ in range(36):
        harness.advance(5.0, pace=5.0)
    assert len(harness.jobs) == 1
    harness.end_job(busy, "failed", error="x", code="x", retryable=False)
    left = int(60 - harness.wall % 60_000 / 1000)
    assert len(collect_started_runs(harness, left - 10)) == runs


@pytest.mark.parametrize(("catch_up", "expected"), [("none", 0), ("last", 1), ("all", 60)])
def test_catch_up_decides_how_many_missed_runs_are_started(harness: CoreHarness, catch_up: str, expected: int) -> None:
    submit_scheduled(harness, catch_up=catch_up)
    harness.end_job(harness.only_job("plan"), "failed", error="x", code="x", retryable=False)
    harness.now += 3600 + 45  # the next instants are far enough away
    harness.now += (60_000 - harness.wall % 60_000) / 1000 + 59.5 if catch_up == "none" else 0
    runs = []
    for _ in range(100):
        harness.now += 0.001
        harness.core.tick(harness.now, harness.wall)
        harness.flush()
        for job in harness.find_jobs("plan"):
            runs.append(job.key.run)
            harness.end_job(job, "failed", error="x", code="x", retryable=False)
    assert len(set(runs)) == len(runs)
    assert abs(len(runs) - expected) <= 1


def test_catch_up_last_runs_only_the_latest_of_many_missed_times(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("many", name="n", schedule="every 1s", catch_up="last"), name="n")
    harness.send_command(task, "run", run="asked")
    harness.end_job(harness.only_job("plan"), "failed", error="x", code="x", retryable=False)
    harness.now += 3 * 3600
    harness.core.tick(harness.now, harness.wall)
    harness.flush()
    job = harness.only_job("plan")
    live_task = next(iter(harness.core.scheduler.tasks.values()))
    assert live_task.run is not None
    assert harness.wall - live_task.run.scheduled_ms < 1000
    assert job.key.run == live_task.run.name


@pytest.mark.costly
@pytest.mark.parametrize(("rescheduled", "runs"), [(True, 1), (False, 61)])
def test_instants_before_there_was_a_schedule_were_not_missed(
    harness: CoreHarness, rescheduled: bool, runs: int
) -> None:
    (task,) = harness.submit(make_spec("many", name="n", schedule="0 0 1 1 *", catch_up="all"), name="n")
    harness.advance(3600, pace=60)
    often = make_spec("many", name="n", **EVERY_MINUTE, catch_up="all")
    harness.send_command(task, "replace", spec=often, generation=0, rescheduled=rescheduled)
    assert len(collect_started_runs(harness, 60 * 15)) - 14 == runs


@pytest.mark.costly
@pytest.mark.parametrize("overlap", ["skip", "queue"])
def test_a_schedule_goes_on_when_a_clock_that_was_ahead_is_right_again(harness: CoreHarness, overlap: str) -> None:
    (task,) = harness.submit(make_spec("many", name="n", **EVERY_MINUTE, overlap=overlap), name="n")
    harness.send_command(task, "run", run=derive_run_id("run", "t", "k", now_ms=harness.wall, revision=1))
    first = collect_started_runs(harness, 5)
    harness.clock_offset = 3600
    ahead = collect_started_runs(harness, 180)
    harness.clock_offset = 0
    right = collect_started_runs(harness, 300)
    assert len(right) in (5, 6)
    late = collect_started_runs(harness, 3600)
    assert len(late) + len(ahead) in (60, 61)  # what ran too early does not run again
    runs = [*first, *ahead, *right, *late]
    assert sorted(set(runs)) == runs  # for sinks, the later id is the later run


def test_run_ids_sort_by_age_when_the_clock_goes_back_twice(harness: CoreHarness) -> None:
    """Seed 93 of `make sim`: a run with a smaller id counted as pruned, and its notes were lost."""
    harness.submit(make_spec("many", name="n", **EVERY_MINUTE), name="n")
    runs = []
    for seconds in (7200, 3600, 0):
        harness.clock_offset = seconds
        new = collect_started_runs(harness, 180)
        assert len(new) in (3, 4)
        runs += new
    assert sorted(set(runs)) == runs


def test_clocks_that_differ_a_little_start_no_run(harness: CoreHarness) -> None:
    """The schedule was changed through a node whose clock is ahead of that of the steward."""
    (task,) = harness.submit(make_spec("many", name="n", schedule="0 0 1 1 *"), name="n")
    harness.send_command(task, "run", run="asked")
    harness.end_job(harness.only_job("plan"), "failed", error="x", code="x", retryable=False)
    harness.advance(3600, pace=60)
    at = parse_task_id(task)
    assert at is not None
    hourly = ReplaceSpec(make_spec("many", name="n", schedule="every 1h"), rescheduled=True)
    fact = build_command_fact(
        harness.core.replicator.ensure_ledger(at.slot), at.submission, [at.task_index], hourly,
        writer=harness.core.writer, key="k", now_ms=harness.wall + 1000,
    )  # fmt: skip
    harness.core.write_facts(at.slot, [fact], harness.now, harness.wall)
    harness.flush()
    assert collect_started_runs(harness, 60) == []


def test_a_run_of_some_targets_does_not_take_the_place_of_a_scheduled_run(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("many", name="n", **EVERY_MINUTE, overlap="skip"), name="n")
    harness.send_command(task, "run", run="asked", targets=["a"])
    harness.advance(185 - harness.wall % 60_000 / 1000, pace=5.0)
    harness.end_job(harness.only_job("plan"), "failed", error="x", code="x", retryable=False)
    assert len(collect_started_runs(harness, 30)) == 1
