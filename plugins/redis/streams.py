"""Reads the entries of a Redis stream.

A position is `[id, number]`: the last entry, and how many entries the stream had when it was added. Redis counts all
entries that were ever added. So the source notices if entries were removed before it could read them.
"""

import asyncio
from collections.abc import AsyncIterator
from typing import Annotated, Any, NamedTuple

import msgspec

from collect_node.plugin import Batch, CollectContext, Dropped, Schema, Stream
from collect_node.plugin.options import Idle, about, formerly
from plugins.messages import to_idle_seconds
from plugins.redis.connection import (
    CancellationWatch,
    Client,
    RedisBaseSource,
    RedisOptions,
    build_decoder,
    decode_fields,
    decode_value,
)

POLL_INTERVAL = 1.0
"""Seconds to wait for new entries before checking again."""


class RedisStreamOptions(RedisOptions, kw_only=True):
    """What to read."""

    key: Annotated[str, about("The key of the stream.", "orders", min_length=1)]
    initial_snapshot: Annotated[
        bool, about("Whether the first run begins with the existing entries.", False), formerly("existing")
    ] = True
    idle_timeout: Idle = 5.0
    stream: Annotated[str, about("A label for the records.", "orders")] = ""


class _StreamPosition(NamedTuple):
    """`number`: how many entries had been added up to `id`."""

    id: str
    number: int


class RedisStream(RedisBaseSource[RedisStreamOptions]):
    """Entries of a Redis stream."""

    modes = frozenset({"incremental"})
    resumes_last_run = True

    async def discover(self) -> list[Stream]:
        async with self._connection as redis:
            _, count = await self._read_stream_info(redis)
            return [Stream(name=self.options.key, schema=Schema(key=("_id",)), records=count)]

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        """Yield entries until the stream has been idle for a while."""
        options, since = self.options, context.request.since
        checkpoint = context.resume or (since.value if since is not None else None)
        clock, position = asyncio.get_running_loop().time, context.resume
        cancellation = CancellationWatch()
        async with self._connection as redis:
            last, count = await self._read_stream_info(redis)
            removed = last.number - count
            start = _StreamPosition("0-0", removed) if options.initial_snapshot else last
            current = _StreamPosition(*checkpoint) if checkpoint else start
            if checkpoint is None or removed > current.number:
                lost = [Dropped("removed from the stream before it was read", removed - current.number, expected=True)]
                current = current._replace(number=max(removed, current.number))
                yield Batch(options.stream, [], position, list(current), dropped=lost if checkpoint else [])
                position = list(current)
            last_entry_at, max_records = clock(), context.batch_records
            while clock() - last_entry_at < to_idle_seconds(options.idle_timeout):
                reply: Any = await redis.xread(
                    {options.key: current.id}, count=max_records, block=int(POLL_INTERVAL * 1000)
                )
                if not reply:
                    cancellation.raise_if_cancelled()
                    continue
                entries = reply[0][1]
                decode = build_decoder(self.context)
                records = [{"_id": decode_value(name), **decode_fields(fields, decode)} for name, fields in entries]
                current = _StreamPosition(records[-1]["_id"], current.number + len(records))
                size = len(msgspec.json.encode(records))
                yield Batch(options.stream, records, position, list(current), size)
                position, last_entry_at = list(current), clock()
                max_records = max(1, min(context.batch_records, context.batch_bytes * len(records) // size))

    async def _read_stream_info(self, redis: Client) -> tuple[_StreamPosition, int]:
        """Return the last entry, and how many entries the stream has."""
        info: Any = await redis.xinfo_stream(self.options.key)
        count = int(info["length"])
        return _StreamPosition(decode_value(info["last-generated-id"]), int(info.get("entries-added", count))), count
