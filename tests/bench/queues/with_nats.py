"""NATS JetStream: a work queue in files. The worker fetches 500 tasks at once and acknowledges each."""

import asyncio
import contextlib
import json
import sys
from typing import Any

import nats
import uvloop

from tests.bench.queues import AT_ONCE, PAYLOAD, URL, measure


async def _stream(connection: Any) -> Any:
    stream = connection.jetstream(timeout=60)
    await stream.add_stream(name="tasks", subjects=["tasks"], retention="workqueue", storage="file")
    return stream


async def work() -> None:
    queue = await (await _stream(await nats.connect(URL))).pull_subscribe("tasks", "worker")
    while True:
        with contextlib.suppress(TimeoutError):
            for message in await queue.fetch(AT_ONCE):
                json.loads(message.data)
                await message.ack()


async def run(tasks: int) -> None:
    body = json.dumps({"payload": PAYLOAD}).encode()
    async with await nats.connect(URL) as connection:
        stream = await _stream(connection)
        for _ in range(tasks):
            await stream.publish_async("tasks", body)
        await stream.publish_async_completed()
        while (await stream.stream_info("tasks")).state.messages:
            await asyncio.sleep(0.05)


if __name__ == "__main__":
    if sys.argv[1:] == ["work"]:
        uvloop.run(work())
    else:
        measure(["-m", "tests.bench.queues.with_nats", "work"], lambda tasks: uvloop.run(run(tasks)), 50_000)
