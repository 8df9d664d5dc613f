"""Opens sinks that write to a new topic."""

import contextlib
import uuid
from collections.abc import AsyncIterator, Sequence
from typing import Any

import pytest
from msgspec.structs import replace

from collect_node.plugin import Batch, Checkpoint, SinkContext
from collect_node.plugin.testing import make_context
from plugins.kafka.sink import KafkaSink, KafkaSinkOptions
from tests.plugins.kafka.consumers import decode_values, wait_for_messages


class Destination:
    """A topic that does not exist yet, and the sinks that write to it."""

    def __init__(self, broker: str, sinks: contextlib.AsyncExitStack) -> None:
        self.broker = broker
        self.topic = f"t{uuid.uuid4().hex[:12]}"
        self.warnings: list[str] = []
        self._sinks = sinks

    async def create_sink(self, **options: Any) -> KafkaSink:
        sink = KafkaSink()
        context = make_context(KafkaSinkOptions(**{"url": self.broker, "topic": self.topic, **options}))
        await sink.initialize(replace(context, warn=self.warnings.append))
        self._sinks.push_async_callback(sink.shutdown)
        return sink

    async def open_sink(self, options: dict[str, Any] | None = None, **shard: Any) -> tuple[KafkaSink, Any]:
        sink = await self.create_sink(**options or {})
        checkpoint = await sink.open(SinkContext(**{"task": self.topic, "run": "r01", "shard": "0", **shard}))
        return sink, checkpoint.position

    def read_ids(self, count: int) -> list[Any]:
        return [value["id"] for value in decode_values(wait_for_messages(self.broker, self.topic, count))]


@pytest.fixture
async def destination(kafka: str) -> AsyncIterator[Destination]:
    async with contextlib.AsyncExitStack() as sinks:
        yield Destination(kafka, sinks)


async def commit_ids(sink: KafkaSink, start: int | None, end: int, ids: Sequence[Any] = ()) -> None:
    await sink.write(Batch("", [{"id": number} for number in ids or range(start or 0, end)], start, end))
    await sink.commit(start, Checkpoint(end))
