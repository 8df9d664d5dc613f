"""Scheduled runs: when they start, when they overlap, and what happens to missed ones."""

from collections import Counter

import pytest

from node.core.user_facts import build_command_fact, run_name
from node.spec.schedule import instant_name
from sharding.ids import parse
from state.commands import ReplaceSpec
from tests.node.core.harness import Desk, spec


@pytest.fixture
def desk() -> Desk:
    desk = Desk()
    desk.join()
    return desk


EVERY = {"schedule": "every 1m"}


def scheduled(desk: Desk, **fields: object) -> str:
    """A task on a schedule, submitted under its name."""
    (task,) = desk.submit(spec("many", name="n", **EVERY, **fields), name="n")
    desk.wish(task, "run", run="asked")
    return task


def until_plan(desk: Desk, seconds: float) -> list[str]:
    """Let time pass, and end each run at once. Returns the runs."""
    runs = []
    for _ in range(round(seconds / 5)):
        desk.step(5.0, pace=5.0)
        for job in desk.waiting("plan"):
            runs.append(job.key.run)
            desk.end(job, "failed", error="x", code="x", retryable=False)
    return runs


def test_a_schedule_runs_at_each_instant(desk: Desk) -> None:
    task = scheduled(desk)
    desk.end(desk.one("plan"), "failed", error="x", code="x", retryable=False)
    runs = until_plan(desk, 300)
    assert len(runs) == 5
    assert len(set(runs)) == 5
    desk.wish(task, "cancel")
    assert until_plan(desk, 300) == []
    desk.wish(task, "run", run="back")
    assert until_plan(desk, 120)[0] == "back"


def starts(desk: Desk, seconds: int, *, takes: int = 0) -> list[int]:
    """Let time pass. Returns the second of the minute in which each run has started."""
    found, end = [], desk.now + seconds
    while desk.now < end:
        desk.step(1, pace=1)
        for job in desk.waiting("solo"):
            found.append(desk.wall // 1000 % 60)
            desk.step(takes, pace=1)
            desk.end(job, written=1)
    return found


def test_spread_delays_each_task_by_a_fixed_time(desk: Desk) -> None:
    for name in "abcd":
        desk.submit(spec(name=name, **EVERY, spread=60), name=name)
    assert sorted(Counter(starts(desk, 180)).values()) == [3, 3, 6], "two of these names get the same second"


def test_a_spread_run_starts_early_enough_for_its_deadline(desk: Desk) -> None:
    desk.submit(spec(name="c", **EVERY, spread=60, expect={"deadline": 40}), name="c")
    found = starts(desk, 6 * 60 - 10, takes=38)
    assert found[0] > 2, "it is spread until its duration is known"
    assert found[3:] == [0, 0, 0]


def test_a_longer_spread_does_not_repeat_a_run(desk: Desk) -> None:
    (task,) = desk.submit(spec(name="c", **EVERY), name="c")
    assert starts(desk, 61) == [0]
    desk.wish(task, "replace", spec=spec(name="c", **EVERY, spread=55))
    assert starts(desk, 58) == []
    assert len(starts(desk, 60)) == 1


def test_a_run_by_hand_does_not_replace_a_spread_run(desk: Desk) -> None:
    (task,) = desk.submit(spec(name="c", **EVERY, spread=55), name="c")
    (usual,) = starts(desk, 61)
    desk.wish(task, "run", run=f"{instant_name(desk.wall)}-asked")
    assert starts(desk, 58) == [2, usual]


@pytest.mark.parametrize(("overlap", "runs"), [("skip", 0), ("queue", 3)])
def test_instants_that_pass_during_a_run(desk: Desk, overlap: str, runs: int) -> None:
    scheduled(desk, overlap=overlap)
    busy = desk.one("plan")
    for _ in range(36):
        desk.step(5.0, pace=5.0)
    assert len(desk.jobs) == 1
    desk.end(busy, "failed", error="x", code="x", retryable=False)
    left = int(60 - desk.wall % 60_000 / 1000)
    assert len(until_plan(desk, left - 10)) == runs


@pytest.mark.parametrize(("catch_up", "expected"), [("none", 0), ("last", 1), ("all", 60)])
def test_instants_that_passed_while_no_node_ran(desk: Desk, catch_up: str, expected: int) -> None:
    scheduled(desk, catch_up=catch_up)
    desk.end(desk.one("plan"), "failed", error="x", code="x", retryable=False)
    desk.now += 3600 + 45  # the next instants are far enough away
    desk.now += (60_000 - desk.wall % 60_000) / 1000 + 59.5 if catch_up == "none" else 0
    runs = []
    for _ in range(100):
        desk.now += 0.001
        desk.core.tick(desk.now, desk.wall)
        desk.flush()
        for job in desk.waiting("plan"):
            runs.append(job.key.run)
            desk.end(job, "failed", error="x", code="x", retryable=False)
    assert len(set(runs)) == len(runs)
    assert abs(len(runs) - expected) <= 1


def test_only_the_latest_of_very_many_missed_instants_is_made_up_for(desk: Desk) -> None:
    (task,) = desk.submit(spec("many", name="n", schedule="every 1s", catch_up="last"), name="n")
    desk.wish(task, "run", run="asked")
    desk.end(desk.one("plan"), "failed", error="x", code="x", retryable=False)
    desk.now += 3 * 3600
    desk.core.tick(desk.now, desk.wall)
    desk.flush()
    job = desk.one("plan")
    work = next(iter(desk.core.table.tasks.values()))
    assert work.run is not None
    assert desk.wall - work.run.scheduled_ms < 1000
    assert job.key.run == work.run.name


@pytest.mark.parametrize(("rescheduled", "runs"), [(True, 1), (False, 61)])
def test_instants_before_there_was_a_schedule_were_not_missed(desk: Desk, rescheduled: bool, runs: int) -> None:
    (task,) = desk.submit(spec("many", name="n", schedule="0 0 1 1 *", catch_up="all"), name="n")
    desk.step(3600, pace=60)
    often = spec("many", name="n", **EVERY, catch_up="all")
    desk.wish(task, "replace", spec=often, generation=0, rescheduled=rescheduled)
    assert len(until_plan(desk, 60 * 15)) - 14 == runs


@pytest.mark.parametrize("overlap", ["skip", "queue"])
def test_a_schedule_goes_on_when_a_clock_that_was_ahead_is_right_again(desk: Desk, overlap: str) -> None:
    (task,) = desk.submit(spec("many", name="n", **EVERY, overlap=overlap), name="n")
    desk.wish(task, "run", run=run_name("run", "t", "k", now_ms=desk.wall, revision=1))
    first = until_plan(desk, 5)
    desk.ahead = 3600
    ahead = until_plan(desk, 180)
    desk.ahead = 0
    right = until_plan(desk, 300)
    assert len(right) in (5, 6)
    late = until_plan(desk, 3600)
    assert len(late) + len(ahead) in (60, 61)  # what ran too early does not run again
    runs = [*first, *ahead, *right, *late]
    assert sorted(set(runs)) == runs  # for sinks, the later id is the later run


def test_run_ids_sort_by_age_when_the_clock_goes_back_twice(desk: Desk) -> None:
    """Seed 93 of `make sim`: a run with a smaller id counted as pruned, and its notes were lost."""
    desk.submit(spec("many", name="n", **EVERY), name="n")
    runs = []
    for seconds in (7200, 3600, 0):
        desk.ahead = seconds
        new = until_plan(desk, 180)
        assert len(new) in (3, 4)
        runs += new
    assert sorted(set(runs)) == runs


def test_clocks_that_differ_a_little_start_no_run(desk: Desk) -> None:
    """The schedule was changed through a node whose clock is ahead of that of the steward."""
    (task,) = desk.submit(spec("many", name="n", schedule="0 0 1 1 *"), name="n")
    desk.wish(task, "run", run="asked")
    desk.end(desk.one("plan"), "failed", error="x", code="x", retryable=False)
    desk.step(3600, pace=60)
    at = parse(task)
    assert at is not None
    hourly = ReplaceSpec(spec("many", name="n", schedule="every 1h"), rescheduled=True)
    fact = build_command_fact(
        desk.core.replicator.ledger(at.slot), at.batch, [at.place], hourly, writer=desk.core.writer,
        key="k", now_ms=desk.wall + 1000,
    )  # fmt: skip
    desk.core.write(at.slot, [fact], desk.now, desk.wall)
    desk.flush()
    assert until_plan(desk, 60) == []
