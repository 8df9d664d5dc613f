"""Reads the entries of a Redis stream.

A position is `[id, number]`: the last entry, and how many entries the stream had when it was added. Redis counts all
entries that were ever added. So the source notices if entries were removed before it could read them.
"""

import asyncio
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import msgspec

from collect_node.plugin import Batch, CollectContext, Dropped, Stream
from collect_node.plugin.options import Idle, about, formerly
from plugins.redis.connection import Cancellation, RedisBaseSource, RedisOptions, explained, text, texts

if TYPE_CHECKING:
    from redis.asyncio import Redis

PAUSE = 1.0
"""Seconds to wait for new entries before checking again."""


class RedisStreamOptions(RedisOptions, kw_only=True):
    """What to read."""

    key: Annotated[str, about("The key of the stream.", "orders", min_length=1)]
    initial_snapshot: Annotated[
        bool, about("Whether the first run begins with the existing entries.", False), formerly("existing")
    ] = True
    idle_timeout: Idle = 5.0
    stream: Annotated[str, about("A label for the records.", "orders")] = ""


class _Place(NamedTuple):
    """`number`: how many entries had been added up to `id`."""

    id: str
    number: int


class RedisStream(RedisBaseSource):
    """Entries of a Redis stream."""

    modes = frozenset({"incremental"})
    resumes_last_run = True
    Options = RedisStreamOptions

    async def discover(self) -> list[Stream]:
        with explained(self.options):
            _, count = await self._ends(await self._connection.redis())
            return [Stream(name=self.options.key, key=("_id",), records=count)]

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        """Yields entries until the stream has been idle for a while."""
        options, since = self.options, context.request.since
        known = context.resume or (since.value if since is not None else None)
        clock, position = asyncio.get_running_loop().time, context.resume
        cancellation = Cancellation()
        with explained(options):
            redis = await self._connection.redis()
            last, count = await self._ends(redis)
            removed = last.number - count
            start = _Place("0-0", removed) if options.initial_snapshot else last
            place = _Place(*known) if known else start
            if known is None or removed > place.number:
                lost = [Dropped("removed from the stream before it was read", removed - place.number, expected=True)]
                place = place._replace(number=max(removed, place.number))
                yield Batch(options.stream, [], position, list(place), dropped=lost if known else [])
                position = list(place)
            changed, most = clock(), context.batch_records
            while options.idle_timeout == "never" or clock() - changed < float(options.idle_timeout):
                answer: Any = await redis.xread({options.key: place.id}, count=most, block=int(PAUSE * 1000))
                if not answer:
                    cancellation.check()
                    continue
                entries = answer[0][1]
                records = [{"_id": text(name), **texts(fields)} for name, fields in entries]
                place = _Place(records[-1]["_id"], place.number + len(records))
                size = len(msgspec.json.encode(records))
                yield Batch(options.stream, records, position, list(place), size)
                position, changed = list(place), clock()
                most = max(1, min(context.batch_records, context.batch_bytes * len(records) // size))

    async def _ends(self, redis: "Redis") -> tuple[_Place, int]:
        """The last entry, and how many entries the stream has."""
        found: Any = await redis.xinfo_stream(self.options.key)
        count = int(found["length"])
        return _Place(text(found["last-generated-id"]), int(found.get("entries-added", count))), count
