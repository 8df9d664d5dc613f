"""The running shards of a task share its rate."""

import random

import pytest

from tests.node.core.harness import CoreHarness, advance_all, deliver_messages, make_member, make_spec

SHARD_KEYS = [f"s{number}" for number in range(12)]


def get_shard_rates(*desks: CoreHarness) -> list[float]:
    """The rates of the shards that run now."""
    return [desk.rates[key] or 0.0 for desk in desks for key in desk.jobs if key.kind == "shard"]


def submit_and_plan(desk: CoreHarness, *shards: str, **limits: object) -> str:
    (task,) = desk.submit(make_spec("many", limits=limits))
    desk.end_plan(desk.only_job("plan"), *shards)
    desk.advance()
    return task


def test_an_ended_shard_leaves_its_share_of_the_rate_to_the_others() -> None:
    desk = CoreHarness()
    desk.set_members()
    submit_and_plan(desk, "x", "y", "z", rate=12.0)
    assert get_shard_rates(desk) == [4.0, 4.0, 4.0]
    desk.end_job(desk.find_jobs("shard")[0], written=1)
    assert get_shard_rates(desk) == [6.0, 6.0]
    desk.end_job(desk.find_jobs("shard")[0], written=1)
    assert get_shard_rates(desk) == [12.0]


def test_a_changed_rate_reaches_running_shards() -> None:
    desk = CoreHarness()
    desk.set_members()
    task = submit_and_plan(desk, "x", "y", rate=12.0)
    desk.send_command(task, "limits", limits={"rate": 4.0})
    assert get_shard_rates(desk) == [2.0, 2.0]


def test_a_changed_rate_reaches_the_first_run_of_a_source_without_shards() -> None:
    desk = CoreHarness()
    desk.set_members()
    (task,) = desk.submit(make_spec(limits={"rate": 12.0}))
    key = desk.only_job("solo").key
    desk.send_command(task, "limits", limits={"rate": 4.0})
    assert desk.rates[key] == 4.0


def test_a_shard_on_another_node_gets_its_new_rate() -> None:
    desks = [CoreHarness(name) for name in "ab"]
    for desk in desks:
        desk.set_members(make_member("a"), make_member("b"))
    deliver_messages(*desks)
    advance_all(desks, 3.0)
    desks[0].submit(make_spec("many", limits={"rate": 12.0}))
    advance_all(desks, 1.0)
    (planner,) = [desk for desk in desks if desk.find_jobs("plan")]
    planner.end_plan(planner.only_job("plan"), *SHARD_KEYS[:6])
    advance_all(desks, 1.0)
    assert sorted(get_shard_rates(*desks)) == [2.0] * 6
    assert all(desk.find_jobs("shard") for desk in desks), "both have some"
    for desk in desks:
        for job in desk.find_jobs("shard")[1:]:
            desk.end_job(job, written=1)
    advance_all(desks, 1.0)
    assert get_shard_rates(*desks) == [6.0, 6.0]


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(20))
def test_the_running_shards_together_stay_within_the_rate(seed: int) -> None:
    """Whatever ends, fails and is tried again; and the last one has all of it."""
    print("seed", seed)
    rng = random.Random(seed)
    desk = CoreHarness()
    desk.set_members()
    limits: dict[str, object] = {"rate": 30.0}
    if rng.random() < 0.5:
        limits["concurrency"] = rng.randint(1, 10)
    submit_and_plan(desk, *SHARD_KEYS, **limits)
    last: list[float] = []
    for _ in range(500):
        if desk.find_jobs("publish"):
            break
        if jobs := desk.find_jobs("shard"):
            last = get_shard_rates(desk)
            assert sum(last) <= 30.0 + 1e-9
            job = rng.choice(jobs)
            if rng.random() < 0.3:
                desk.end_job(job, "failed", error="not now", retryable=True, position=rng.random())
            else:
                desk.end_job(job, written=1)
        desk.advance(rng.choice([0.1, 3.0]), pace=0.1)
    assert desk.find_jobs("publish"), "all shards ended"
    assert len(last) == 1
    assert last[0] >= 30.0 / 1.1


def test_a_shard_that_waits_for_its_retry_keeps_its_share_of_the_rate() -> None:
    desk = CoreHarness()
    desk.set_members()
    submit_and_plan(desk, "x", "y", rate=12.0)
    desk.end_job(desk.find_jobs("shard")[0], "failed", error="not now", retryable=True)
    assert get_shard_rates(desk) == [6.0]
    desk.advance(5.0)
    assert get_shard_rates(desk) == [6.0, 6.0]
