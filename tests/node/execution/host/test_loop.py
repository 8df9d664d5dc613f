"""A node starts many jobs without holding up its event loop, or any tenant."""

import asyncio
import itertools

from node.execution.host.loop import JobQueue


async def test_the_event_loop_runs_between_jobs() -> None:
    clock = itertools.count(step=0.003)
    started: list[int] = []
    queue = JobQueue(started.append, lambda: next(clock))
    for number in range(100):
        queue.add(number)

    rounds = 0
    while len(started) < 100:
        rounds += 1
        await asyncio.sleep(0)
    assert started == list(range(100))
    assert rounds > 20


async def test_tenants_take_turns() -> None:
    order: list[str] = []
    queue = JobQueue(order.append, lambda: 0.0)
    for tenant in "aaaabb":
        queue.add(tenant, tenant)
    await asyncio.sleep(0)
    assert "".join(order) == "ababaa"
