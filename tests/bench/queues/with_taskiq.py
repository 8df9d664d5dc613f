"""taskiq on a Redis stream, which keeps a task until it is acknowledged."""

import asyncio

import uvloop
from redis.asyncio import Redis
from taskiq_redis import RedisStreamBroker

from tests.bench.queues import BATCH_SIZE, PAYLOAD, URL, measure_queue

broker = RedisStreamBroker(URL, xread_count=BATCH_SIZE)
SENDERS = 20


async def nothing(payload: str) -> None:
    pass


task = broker.register_task(nothing, "task")


async def run_tasks(tasks: int) -> None:
    async def send() -> None:
        for _ in range(tasks // SENDERS):
            await task.kiq(PAYLOAD)

    await broker.startup()
    await asyncio.gather(*(send() for _ in range(SENDERS)))
    async with Redis.from_url(URL) as redis:
        while any(group["lag"] or group["pending"] for group in await redis.xinfo_groups("taskiq")):
            await asyncio.sleep(0.05)


if __name__ == "__main__":
    worker = ["-m", "taskiq", "worker", "tests.bench.queues.with_taskiq:broker", "--workers", "1"]
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as loop:
        measure_queue([*worker, "--log-level", "ERROR"], lambda tasks: loop.run(run_tasks(tasks)), 10_000)
