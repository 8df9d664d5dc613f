"""A RabbitMQ queue for tests: filled, read and counted without the plugins."""

import asyncio
import contextlib
import functools
import itertools
import json
from collections.abc import AsyncIterator, Coroutine, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

import aiormq
from aiormq.abc import AbstractChannel
from pamqp.commands import Basic
from yarl import URL

T = TypeVar("T")
_names = itertools.count()


class ScratchQueue:
    """An empty queue of its own."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.name = f"queue-{next(_names)}"
        self._run_sync(self._declare_queue())

    @contextlib.asynccontextmanager
    async def open_channel(self) -> AsyncIterator[AbstractChannel]:
        connection = await aiormq.connect(URL(self.url).with_password("guest"))
        try:
            yield await connection.channel()
        finally:
            await connection.close()

    async def put(self, bodies: Iterable[Any], **properties: Any) -> None:
        """Objects become JSON."""
        about = Basic.Properties(delivery_mode=2, **properties)
        datas = [body if isinstance(body, bytes) else json.dumps(body).encode() for body in bodies]
        async with self.open_channel() as channel:
            for start in range(0, len(datas), 1000):
                part = datas[start : start + 1000]
                publish = functools.partial(channel.basic_publish, routing_key=self.name, properties=about)
                await asyncio.gather(*map(publish, part))

    def peek_messages(self) -> list[Any]:
        """Return the waiting messages, and leave them in the queue."""
        return self._run_sync(self._get_messages())

    async def _declare_queue(self) -> None:
        async with self.open_channel() as channel:
            await channel.queue_declare(self.name, durable=True)

    async def _get_messages(self) -> list[Any]:
        bodies = []
        async with self.open_channel() as channel:
            while (message := await channel.basic_get(self.name)).body:
                bodies.append(json.loads(message.body))
        return bodies

    @staticmethod
    def _run_sync(work: Coroutine[Any, Any, T]) -> T:
        """The result, also where an event loop is running."""
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(asyncio.run, work).result()
