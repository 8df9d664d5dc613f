"""The budget of a user's function in the job that plans, on clocks that the test moves."""

import asyncio

import pytest

from node.execution.jobs import small_streams
from node.execution.jobs.small_streams import CODE_SECONDS, CODE_SECONDS_PER_STREAM, WALL_TIME_WEIGHT, CodeBudget


class Clocks:
    cpu = 0.0
    wall = 0.0

    def process_time(self):
        return self.cpu

    def monotonic(self):
        return self.wall


@pytest.fixture
def clocks(monkeypatch):
    clocks = Clocks()
    monkeypatch.setattr(small_streams, "time", clocks)
    monkeypatch.setattr(small_streams, "BUDGET_CHECK_INTERVAL", 0)
    return clocks


async def run_stream(budget, clocks, *, cpu, wall):
    """Return whether the stream has reached its end."""
    async with budget.limit_stream():
        budget.start_clock()
        clocks.cpu += cpu
        clocks.wall += wall
        for _ in range(10):
            await asyncio.sleep(0)
        return True
    return False


async def test_a_busy_host_does_not_spend_the_budget(clocks):
    budget = CodeBudget()
    assert await run_stream(budget, clocks, cpu=0.2 * CODE_SECONDS, wall=10 * CODE_SECONDS)
    for _ in range(100):
        assert await run_stream(budget, clocks, cpu=0.1 * CODE_SECONDS_PER_STREAM, wall=5 * CODE_SECONDS_PER_STREAM)
    assert not budget.is_spent


async def test_the_streams_share_the_budget(clocks):
    budget = CodeBudget()
    assert await run_stream(budget, clocks, cpu=0.7 * CODE_SECONDS, wall=0)
    assert not await run_stream(budget, clocks, cpu=0.7 * CODE_SECONDS, wall=0)
    assert budget.is_spent


async def test_code_that_only_waits_runs_out_of_time(clocks):
    budget = CodeBudget()
    assert not await run_stream(budget, clocks, cpu=0, wall=2 * CODE_SECONDS / WALL_TIME_WEIGHT)
    assert budget.is_spent
