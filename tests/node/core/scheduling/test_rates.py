"""The running shards of a task share its rate."""

import random

import pytest

from tests.node.core.harness import CoreHarness, advance_all, deliver_messages, make_member, make_spec

SHARD_KEYS = [f"s{number}" for number in range(12)]


def get_shard_rates(*harnesses: CoreHarness) -> list[float]:
    """The rates of the shards that run now."""
    return [harness.rates[key] or 0.0 for harness in harnesses for key in harness.jobs if key.kind == "shard"]


def submit_and_plan(harness: CoreHarness, *shards: str, **limits: object) -> str:
    (task,) = harness.submit(make_spec("many", limits=limits))
    harness.end_plan(harness.only_job("plan"), *shards)
    harness.advance()
    return task


def test_an_ended_shard_leaves_its_share_of_the_rate_to_the_others() -> None:
    harness = CoreHarness()
    harness.set_members()
    submit_and_plan(harness, "x", "y", "z", rate=12.0)
    assert get_shard_rates(harness) == [4.0, 4.0, 4.0]
    harness.end_job(harness.find_jobs("shard")[0], written=1)
    assert get_shard_rates(harness) == [6.0, 6.0]
    harness.end_job(harness.find_jobs("shard")[0], written=1)
    assert get_shard_rates(harness) == [12.0]


def test_a_changed_rate_reaches_running_shards() -> None:
    harness = CoreHarness()
    harness.set_members()
    task = submit_and_plan(harness, "x", "y", rate=12.0)
    harness.send_command(task, "limits", limits={"rate": 4.0})
    assert get_shard_rates(harness) == [2.0, 2.0]


def test_a_changed_rate_reaches_the_first_run_of_a_source_without_shards() -> None:
    harness = CoreHarness()
    harness.set_members()
    (task,) = harness.submit(make_spec(limits={"rate": 12.0}))
    key = harness.only_job("solo").key
    harness.send_command(task, "limits", limits={"rate": 4.0})
    assert harness.rates[key] == 4.0


def test_a_shard_on_another_node_gets_its_new_rate() -> None:
    harnesses = [CoreHarness(name) for name in "ab"]
    for harness in harnesses:
        harness.set_members(make_member("a"), make_member("b"))
    deliver_messages(*harnesses)
    advance_all(harnesses, 3.0)
    harnesses[0].submit(make_spec("many", limits={"rate": 12.0}))
    advance_all(harnesses, 1.0)
    (planner,) = [harness for harness in harnesses if harness.find_jobs("plan")]
    planner.end_plan(planner.only_job("plan"), *SHARD_KEYS[:6])
    advance_all(harnesses, 1.0)
    assert sorted(get_shard_rates(*harnesses)) == [2.0] * 6
    assert all(harness.find_jobs("shard") for harness in harnesses), "both have some"
    for harness in harnesses:
        for job in harness.find_jobs("shard")[1:]:
            harness.end_job(job, written=1)
    advance_all(harnesses, 1.0)
    assert get_shard_rates(*harnesses) == [6.0, 6.0]


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(20))
def test_the_running_shards_together_stay_within_the_rate(seed: int) -> None:
    """Whatever ends, fails and is tried again; and the last one has all of it."""
    print("seed", seed)
    rng = random.Random(seed)
    harness = CoreHarness()
    harness.set_members()
    limits: dict[str, object] = {"rate": 30.0}
    if rng.random() < 0.5:
        limits["concurrency"] = rng.randint(1, 10)
    submit_and_plan(harness, *SHARD_KEYS, **limits)
    last: list[float] = []
    for _ in range(500):
        if harness.find_jobs("publish"):
            break
        if jobs := harness.find_jobs("shard"):
            last = get_shard_rates(harness)
            assert sum(last) <= 30.0 + 1e-9
            job = rng.choice(jobs)
            if rng.random() < 0.3:
                harness.end_job(job, "failed", error="not now", retryable=True, position=rng.random())
            else:
                harness.end_job(job, written=1)
        harness.advance(rng.choice([0.1, 3.0]), pace=0.1)
    assert harness.find_jobs("publish"), "all shards ended"
    assert len(last) == 1
    assert last[0] >= 30.0 / 1.1


def test_a_shard_that_waits_for_its_retry_keeps_its_share_of_the_rate() -> None:
    harness = CoreHarness()
    harness.set_members()
    submit_and_plan(harness, "x", "y", rate=12.0)
    harness.end_job(harness.find_jobs("shard")[0], "failed", error="not now", retryable=True)
    assert get_shard_rates(harness) == [6.0]
    harness.advance(5.0)
    assert get_shard_rates(harness) == [6.0, 6.0]
