"""The rate limit: no window holds more than the rate and one batch."""

import random

import pytest

from node.execution.host.plugin_context import RateLimiter
from tests.node.execution.conftest import ManualClock


@pytest.mark.parametrize("seed", range(10))
async def test_no_window_holds_more_than_the_rate_and_one_take(seed: int) -> None:
    print("seed", seed)
    rng = random.Random(seed)
    clock, taken = ManualClock(), []

    async def sleep(seconds: float) -> None:
        clock.now += seconds

    budget = RateLimiter(50.0, clock, sleep)
    for _ in range(300):
        amount = rng.randint(1, 20)
        await budget.take(amount)
        taken.append((clock.now, amount))
        clock.now += rng.choice([0.0, 0.0, 0.01, 1.0])
    for first in range(len(taken)):
        total = 0
        for at, amount in taken[first:]:
            assert total <= 50 * (at - taken[first][0]) + 1e-6
            total += amount


async def test_an_interrupted_wait_uses_no_budget() -> None:
    clock = ManualClock()

    async def interrupted(_seconds: float) -> None:
        raise RuntimeError("interrupted")

    budget = RateLimiter(1.0, clock, interrupted)
    await budget.take(5)
    with pytest.raises(RuntimeError):
        await budget.take(100)
    clock.now += 5
    await budget.take(1)


async def test_a_new_rate_applies_at_once() -> None:
    clock, slept = ManualClock(), []

    async def sleep(seconds: float) -> None:
        slept.append(seconds)
        clock.now += seconds

    budget = RateLimiter(1.0, clock, sleep)
    await budget.take()
    budget.set_rate(10.0)
    for _ in range(3):
        await budget.take()
    assert slept == pytest.approx([0.1, 0.1, 0.1])


@pytest.mark.parametrize(("rate", "seconds"), [(None, 1.0), (1000.0, 1.999), (0.5, 1999.0)])
async def test_a_waiting_call_follows_a_new_rate(rate: float | None, seconds: float) -> None:
    clock = ManualClock()
    began = clock.now

    async def sleep(seconds: float) -> None:
        clock.now += seconds
        budget.set_rate(rate)

    budget = RateLimiter(None, clock, sleep)
    await budget.take(10**6)
    budget.set_rate(1.0)
    await budget.take(1000)
    await budget.take()
    assert clock.now - began == pytest.approx(seconds)
