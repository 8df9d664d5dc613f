"""Takes the elements of a Redis list, as from a queue.

Elements move to a second list, `KEY:taken:TASK:READER`, and are removed there when all sinks have stored them. If a
reader dies, the next reader moves its elements back. So no element is lost.

A position is `COUNT.READER`: how many elements the run has taken, and which reader took the last ones.
"""

import asyncio
import itertools
import uuid
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Annotated, Any, Literal

from collect_node.plugin import Batch, CollectContext, PluginContext, Position, Rejected, Stream
from collect_node.plugin.options import Idle, about
from plugins.messages import Format, read
from plugins.redis.connection import Cancellation, RedisBaseSource, RedisOptions, explained, text

if TYPE_CHECKING:
    from redis.asyncio import Redis

AT_ONCE = 1000
"""Elements that are moved together."""
_MOVE = """
local found = redis.call(ARGV[1], KEYS[1], ARGV[2])
if not found then return false end
redis.call('RPUSH', KEYS[2], unpack(found))
local ends = {0}
for index, element in ipairs(found) do ends[index + 1] = ends[index] + #element end
return {table.concat(found), table.concat(ends, ' ')}
"""
"""Moves elements from one list to another, and returns them in one piece, with the offsets between them.
The driver takes longer for each part of an answer than the node takes to read a record.
"""


class RedisListOptions(RedisOptions, kw_only=True):
    """What to take."""

    key: Annotated[str, about("The key of the list.", "orders", min_length=1)]
    side: Annotated[
        Literal["left", "right"],
        about("The end to take from. Programs that use LPUSH and RPOP take from the right.", "right"),
    ] = "left"
    format: Format = "json"
    idle_timeout: Idle = 5.0
    stream: Annotated[str, about("A label for the records.", "orders")] = ""


class RedisList(RedisBaseSource):
    """Elements of a Redis list. Removes them after all sinks have stored them."""

    modes = frozenset({"incremental"})
    resumes_last_run = True
    replayable = False
    Options = RedisListOptions

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._reader = uuid.uuid4().hex[:12]
        self._readers = ""
        self._stored = 0

    async def discover(self) -> list[Stream]:
        with explained(self.options):
            count: int = await (await self._connection.redis()).llen(self.options.key)
            return [Stream(name=self.options.key, records=count)]

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        """Yields elements until the list has been idle for a while."""
        options, clock = self.options, asyncio.get_running_loop().time
        position, begun = context.resume, int(str(context.resume or 0).partition(".")[0])
        cancellation = Cancellation()
        with explained(options):
            redis = await self._begin(context.request.task)
            count = self._stored = begun
            changed, most = clock(), context.batch_records
            while options.idle_timeout == "never" or clock() - changed < float(options.idle_timeout):
                bodies = await self._take(redis, most)
                if not bodies:
                    cancellation.check()
                    continue
                found = [read(body, options.format) for body in bodies]
                count += len(bodies)
                size = sum(map(len, bodies))
                end = f"{count}.{self._reader}"
                yield Batch(
                    stream=options.stream,
                    records=[one for one in found if isinstance(one, dict)],
                    start=position,
                    end=end,
                    bytes=size,
                    rejected=[one for one in found if isinstance(one, Rejected)],
                )
                position, changed = end, clock()
                most = max(1, min(context.batch_records, context.batch_bytes * len(bodies) // (size + 1)))

    async def acknowledge(self, position: Position) -> None:
        count, _, reader = str(position).partition(".")
        if reader != self._reader:  # an earlier reader took them; its list went back
            return
        with explained(self.options):
            redis = await self._connection.redis()
            await redis.ltrim(self._taken(self._reader), int(count) - self._stored, -1)
            self._stored = int(count)

    async def shutdown(self) -> None:
        """Give back what the sinks have not stored."""
        if self._readers:
            with explained(self.options):
                await self._give_back(await self._connection.redis(), self._reader)
            self._readers = ""
        await super().shutdown()

    def _taken(self, reader: str) -> str:
        return f"{self._readers}:{reader}"

    async def _begin(self, task: str) -> "Redis":
        """Note this reader, and give back what earlier ones have left."""
        redis = await self._connection.redis()
        self._readers = f"{self.options.key}:taken:{task}"
        readers: Any = await redis.smembers(self._readers)
        for reader in readers:
            await self._give_back(redis, text(reader))
        await redis.sadd(self._readers, self._reader)
        return redis

    async def _give_back(self, redis: "Redis", reader: str) -> None:
        """The elements return to the end from which they came, in their order."""
        taken, side = self._taken(reader), self.options.side.upper()
        while left := await redis.llen(taken):
            async with redis.pipeline() as pipeline:
                for _ in range(min(left, AT_ONCE)):
                    pipeline.lmove(taken, self.options.key, "RIGHT", side)
                await pipeline.execute()
        await redis.srem(self._readers, reader)

    async def _take(self, redis: "Redis", most: int) -> list[bytes]:
        """The next elements, or an empty list if none arrived within a second."""
        key, taken, side = self.options.key, self._taken(self._reader), self.options.side.upper()
        found: Any = await redis.register_script(_MOVE)([key, taken], [f"{side[0]}POP", min(most, AT_ONCE)])
        if not found:
            first: Any = await redis.blmove(key, taken, 1, side, "RIGHT")
            return [] if first is None else [first]
        joined, ends = found
        return [joined[start:end] for start, end in itertools.pairwise(map(int, ends.split()))]
