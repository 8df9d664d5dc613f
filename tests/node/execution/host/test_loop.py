"""Many short jobs share one event loop, and no job waits for another that is blocked."""

import asyncio
import time

from node.execution.host.loop import MAX_WAITING_JOBS, JobLoop, TimeSlice
from tests.support.waiting import HANG_TIMEOUT


async def test_jobs_that_yield_and_then_wait_do_not_block_the_queue() -> None:
    turn = TimeSlice(time.monotonic)
    gate = asyncio.Event()
    ran = []

    async def run(name: str, _task: asyncio.Task[None]) -> None:
        if name == "waits":
            await turn.yield_turn()
            await gate.wait()
        ran.append(name)

    lanes: JobLoop[str] = JobLoop(run, turn)
    for _ in range(3 * MAX_WAITING_JOBS):
        lanes.add("waits")
    lanes.add("quick")
    async with asyncio.timeout(HANG_TIMEOUT):
        while not ran:
            await asyncio.sleep(0)
    assert ran == ["quick"]
    gate.set()
    await lanes.join()
    assert len(ran) == 3 * MAX_WAITING_JOBS + 1


async def test_jobs_that_never_wait_share_one_lane_with_turns_for_others() -> None:
    clock = iter(x * 0.003 for x in range(10**6))
    lanes: JobLoop[int]
    seen, most = [], 0

    async def run(number: int, _task: asyncio.Task[None]) -> None:
        nonlocal most
        seen.append(number)
        most = max(most, len(lanes._tasks))

    lanes = JobLoop(run, TimeSlice(lambda: next(clock)))
    for number in range(100):
        lanes.add(number)
    rounds = 0
    while len(seen) < 100:
        rounds += 1
        await asyncio.sleep(0)
    await lanes.join()
    assert seen == list(range(100))
    assert most == 1
    assert rounds > 20


async def test_tenants_take_turns() -> None:
    order: list[str] = []

    async def run(tenant: str, _: object) -> None:
        order.append(tenant)

    loop = JobLoop(run, TimeSlice(lambda: 0.0))
    for tenant in "aaaabb":
        loop.add(tenant, tenant)
    await loop.join()
    assert "".join(order) == "ababaa"
