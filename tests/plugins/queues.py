"""A RabbitMQ queue for tests: filled, read and counted without the plugins."""

import asyncio
import contextlib
import functools
import itertools
import json
import math
import struct
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, ClassVar, TypeVar

import aiormq
from aiormq.abc import AbstractChannel
from pamqp.commands import Basic
from yarl import URL

from tests.support.waiting import HANG_TIMEOUT

T = TypeVar("T")
_names = itertools.count()
QUORUM = {"x-queue-type": "quorum"}
FULL_AT_ONE = {"x-max-length": 1, "x-overflow": "reject-publish"}
BINARY_ID = bytes(range(200, 216))


class OddProperties(Basic.Properties):
    """Properties that RabbitMQ passes on, although the driver can neither encode nor decode them.

    The id and the name of a header are no UTF-8, and the timestamp and a nested header are in nanoseconds.
    """

    NANOSECONDS = 1_700_000_000_123_456_789
    _NESTED = b"\x02atT" + NANOSECONDS.to_bytes(8)
    _TABLE = b"\x01\xffF" + len(_NESTED).to_bytes(4) + _NESTED + b"\x02pid" + struct.pack(">d", math.pi)
    ENCODED: ClassVar = {
        "message_id": bytes([len(BINARY_ID)]) + BINARY_ID,
        "timestamp": NANOSECONDS.to_bytes(8),
        "headers": len(_TABLE).to_bytes(4) + _TABLE,
    }

    def __init__(self) -> None:
        super().__init__(delivery_mode=2)
        for name in self.ENCODED:
            setattr(self, name, "odd")

    def encode_property(self, name: str, value: Any) -> bytes:
        return self.ENCODED.get(name) or super().encode_property(name, value)


@contextlib.contextmanager
def raise_memory_alarm(rabbitmqctl: Callable[..., str]) -> Iterator[None]:
    rabbitmqctl("set_vm_memory_high_watermark", "absolute", "1MB")
    try:
        yield
    finally:
        rabbitmqctl("set_vm_memory_high_watermark", "absolute", "512MB")


class ScratchQueue:
    """An empty queue of its own, unless it is given a `name`. `arguments`: such as `QUORUM`."""

    def __init__(self, url: str, arguments: dict[str, Any] | None = None, *, name: str = "") -> None:
        self.url = url
        self.name = name or f"queue-{next(_names)}"
        self._arguments = arguments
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
        describe = functools.partial(Basic.Properties, delivery_mode=2, **properties)
        datas = [body if isinstance(body, bytes) else json.dumps(body).encode() for body in bodies]
        async with self.open_channel() as channel:
            for start in range(0, len(datas), 1000):
                part = datas[start : start + 1000]
                publish = functools.partial(channel.basic_publish, routing_key=self.name)
                await asyncio.gather(*(publish(data, properties=describe()) for data in part))

    def peek_messages(self) -> list[Any]:
        """Return the waiting messages, and leave them in the queue."""
        return self._run_sync(self._get_messages())

    async def put_odd(self, body: Any) -> None:
        async with self.open_channel() as channel:
            await channel.basic_publish(json.dumps(body).encode(), routing_key=self.name, properties=OddProperties())

    async def bind(self, exchange: str, kind: str, pattern: str = "#") -> None:
        async with self.open_channel() as channel:
            await channel.exchange_declare(exchange, exchange_type=kind, durable=True)
            await channel.queue_bind(self.name, exchange, pattern)

    async def count_messages(self) -> int:
        """Return the number of waiting messages, once the server has seen that all consumers are gone."""
        async with self.open_channel() as channel, asyncio.timeout(HANG_TIMEOUT):
            while (state := await channel.queue_declare(self.name, passive=True)).consumer_count:
                await asyncio.sleep(0.01)
            return state.message_count

    async def _declare_queue(self) -> None:
        async with self.open_channel() as channel:
            await channel.queue_declare(self.name, durable=True, arguments=self._arguments)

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
