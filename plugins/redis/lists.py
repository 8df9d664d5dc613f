"""Takes the elements of a Redis list, as from a queue.

Elements move to a second list, `KEY:taken:TASK:READER`, and are removed there when all sinks have stored them. If a
reader dies, the next reader moves its elements back. So no element is lost.

A position is `COUNT.READER`: how many elements the run has taken, and which reader took the last ones.
"""

import asyncio
import itertools
import uuid
from collections.abc import AsyncIterator
from typing import Annotated, Any, Literal

from collect_node._plugin.options import Idle, about
from collect_node.plugin import Batch, CollectContext, PluginContext, Position, Rejected, Stream
from plugins.redis.connection import CancellationWatch, Client, RedisBaseSource, RedisOptions, decode_value
from plugins.shared.records.messages import CONNECTED, MessageFormat, decode_message, to_idle_seconds

MOVE_BATCH_SIZE = 1000
"""Elements that are moved together."""
POLL_INTERVAL = 1
"""Seconds to wait for an element before checking again."""
_MOVE_SCRIPT = """
local from, to, readers = unpack(KEYS)
local from_side, to_side, count, reader = unpack(ARGV)
redis.call('SREM', readers, '')
redis.call('SADD', readers, reader)
local found, ends = {}, {0}
for index = 1, tonumber(count) do
    local element = redis.call('LMOVE', from, to, from_side, to_side)
    if not element then break end
    found[index] = element
    ends[index + 1] = ends[index] + #element
end
return {table.concat(found), table.concat(ends, ' ')}
"""
"""Registers a reader, moves elements between two lists, and returns them concatenated, with the offsets between them.

The driver takes longer for each part of a reply than the node takes to read a record.

A full server refuses SADD and LMOVE, unless the script has already run a write that needs no memory. The SREM, which
removes nothing, is that write. So a full server can be drained.

Do not pop and then push: a script has no rollback, so a refused push would lose the elements.
"""


class RedisListOptions(RedisOptions, kw_only=True):
    """What to take."""

    key: Annotated[str, about("The key of the list.", "orders", min_length=1)]
    side: Annotated[
        Literal["left", "right"],
        about("The end to take from. Programs that use LPUSH and RPOP take from the right.", "right"),
    ] = "left"
    format: MessageFormat = "json"
    idle_timeout: Idle = 5.0
    stream: Annotated[str, about("A label for the rows.", "orders")] = ""


class RedisList(RedisBaseSource[RedisListOptions]):
    """Elements of a Redis list. Removes them after all sinks have stored them."""

    defining_options = frozenset({"url", "key", "side", "format", "stream"})
    modes = frozenset({"incremental"})
    resumes_last_run = True
    replayable = False

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._reader = uuid.uuid4().hex[:12]
        self._readers = ""
        self._stored = 0

    async def discover(self) -> list[Stream]:
        async with self._connection as redis:
            return [Stream(name=self.options.key, records=await redis.llen(self.options.key))]

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        """Yield elements until the list has been idle for a while."""
        options = self.options
        clock = asyncio.get_running_loop().time
        position = context.resume
        start_count = int(str(context.resume or 0).partition(".")[0])
        cancellation = CancellationWatch()
        async with self._connection as redis:
            await self._recover_elements(redis, context.request.task)
            if position is None and options.idle_timeout == "never":
                # Store a first checkpoint at once, because only a continuous task that has one outlasts an outage.
                position = CONNECTED
                yield Batch(options.stream, [], None, position)

            self._stored = start_count
            count = start_count
            last_item_at = clock()
            max_records = context.batch_records
            while clock() - last_item_at < to_idle_seconds(options.idle_timeout):
                bodies = await self._take_elements(redis, max_records)
                if not bodies:
                    cancellation.raise_if_cancelled()
                    continue

                items = [decode_message(body, options.format) for body in bodies]
                records = [item for item in items if isinstance(item, dict)]
                rejected = [item for item in items if isinstance(item, Rejected)]
                count += len(bodies)
                size = sum(map(len, bodies))
                end = f"{count}.{self._reader}"
                yield Batch(options.stream, records, position, end, size, rejected=rejected)

                position = end
                last_item_at = clock()
                max_records = max(1, min(context.batch_records, context.batch_bytes * len(bodies) // (size + 1)))

    async def acknowledge(self, position: Position) -> None:
        count, _, reader = str(position).partition(".")
        if reader != self._reader:  # an earlier reader took them; its list went back
            return
        async with self._connection as redis:
            await redis.ltrim(self._get_processing_key(self._reader), int(count) - self._stored, -1)
            self._stored = int(count)

    async def shutdown(self) -> None:
        """Give back what the sinks have not stored."""
        if self._readers:
            async with self._connection as redis:
                await self._requeue_elements(redis, self._reader)
            self._readers = ""
        await super().shutdown()

    def _get_processing_key(self, reader: str) -> str:
        return f"{self._readers}:{reader}"

    async def _recover_elements(self, redis: Client, task: str) -> None:
        """Requeue what earlier readers have left."""
        self._readers = f"{self.options.key}:taken:{task}"
        readers: Any = await redis.smembers(self._readers)
        for reader in readers:
            await self._requeue_elements(redis, decode_value(reader))

    async def _requeue_elements(self, redis: Client, reader: str) -> None:
        """Return the elements to the end from which they came, in their order."""
        taken = self._get_processing_key(reader)
        side = self.options.side.upper()
        while await redis.llen(taken):
            await redis.register_script(_MOVE_SCRIPT)(
                [taken, self.options.key, self._readers], ["RIGHT", side, MOVE_BATCH_SIZE, reader]
            )
        await redis.srem(self._readers, reader)

    async def _take_elements(self, redis: Client, max_records: int) -> list[bytes]:
        """Return the next elements, or an empty list if none arrived within a second."""
        from redis.exceptions import OutOfMemoryError

        key = self.options.key
        taken = self._get_processing_key(self._reader)
        side = self.options.side.upper()
        moved: Any = await redis.register_script(_MOVE_SCRIPT)(
            [key, taken, self._readers], [side, "RIGHT", min(max_records, MOVE_BATCH_SIZE), self._reader]
        )
        joined, ends = moved
        if elements := [joined[start:end] for start, end in itertools.pairwise(map(int, ends.split()))]:
            return elements

        try:
            first: Any = await redis.blmove(key, taken, POLL_INTERVAL, side, "RIGHT")
        except OutOfMemoryError:  # the list is drained, but other keys still fill the server
            await asyncio.sleep(POLL_INTERVAL)
            return []
        return [] if first is None else [first]
