"""NATS JetStream: a work queue in files. The worker fetches 500 tasks at once and acknowledges each.

With a number as the argument, so many clients each wait for the answer to a task before they send the next.
"""

import asyncio
import contextlib
import itertools
import json
import sys
from collections.abc import Iterator
from typing import Any

import nats
import uvloop

from tests.bench.queues import BATCH_SIZE, PAYLOAD, URL, measure_queue


async def _open_stream(connection: Any) -> Any:
    stream = connection.jetstream(timeout=60)
    await stream.add_stream(name="tasks", subjects=["tasks"], retention="workqueue", storage="file")
    return stream


async def run_worker() -> None:
    queue = await (await _open_stream(await nats.connect(URL))).pull_subscribe("tasks", "worker")
    while True:
        with contextlib.suppress(TimeoutError):
            for message in await queue.fetch(BATCH_SIZE):
                json.loads(message.data)
                await message.ack()


async def _publish_one_by_one(stream: Any, bodies: Iterator[bytes]) -> None:
    for body in bodies:
        await stream.publish("tasks", body)


async def run_tasks(tasks: int, clients: int = 0) -> None:
    bodies = itertools.repeat(json.dumps({"payload": PAYLOAD}).encode(), tasks)
    async with await nats.connect(URL) as connection:
        stream = await _open_stream(connection)
        if clients:
            await asyncio.gather(*(_publish_one_by_one(stream, bodies) for _ in range(clients)))
        else:
            for body in bodies:
                await stream.publish_async("tasks", body)
            await stream.publish_async_completed()
        while (await stream.stream_info("tasks")).state.messages:
            await asyncio.sleep(0.05)


if __name__ == "__main__":
    if sys.argv[1:] == ["work"]:
        uvloop.run(run_worker())
    else:
        measure_queue(
            ["-m", "tests.bench.queues.with_nats", "work"],
            lambda tasks: uvloop.run(run_tasks(tasks, *map(int, sys.argv[1:]))),
            50_000,
        )
