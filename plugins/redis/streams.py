"""Reads the entries of a Redis stream.

A position is `[id, number]`: the last entry, and how many entries the stream had when it was added. Redis counts all
entries that were ever added. So the source notices if entries were removed before it could read them. Before
version 7, Redis has no such count, and the source only notices that the last entry that it read is gone.
"""

import asyncio
from collections.abc import AsyncIterator
from typing import Annotated, Any, NamedTuple

import msgspec

from collect_node._plugin.notices import as_warning
from collect_node._plugin.options import Idle, about
from collect_node._plugin.outcomes import LOST_MESSAGES
from collect_node.plugin import Batch, CollectContext, Dropped, Record, Schema, Stream
from collect_node.plurals import format_count
from plugins.redis.connection import (
    CancellationWatch,
    Client,
    RedisBaseSource,
    RedisOptions,
    build_decoder,
    decode_fields,
    decode_value,
)
from plugins.shared.records.messages import to_idle_seconds

POLL_INTERVAL = 1.0
"""Seconds to wait for new entries before checking again."""
REMOVED = "removed from the stream before it was read"


class RedisStreamOptions(RedisOptions, kw_only=True):
    """What to read."""

    key: Annotated[str, about("The key of the Redis stream.", "orders", min_length=1)]
    initial_snapshot: Annotated[bool, about("Whether the first run begins with the existing entries.", False)] = True
    idle_timeout: Idle = 5.0
    stream: Annotated[str, about("A label for the rows.", "orders")] = ""


MIN_TIME_ID = 10**12
"""Redis begins an id with the milliseconds since 1970. This is 2001, so the writer has chosen any lower id."""


class _StreamPosition(NamedTuple):
    """A position in a Redis stream.

    `number`: how many entries had been added up to `id`.
    """

    id: str
    number: int


def _parse_id(entry_id: str) -> list[int]:
    return list(map(int, entry_id.split("-")))


class RedisStream(RedisBaseSource[RedisStreamOptions]):
    """Entries of a Redis stream."""

    defining_options = frozenset({"url", "key", "initial_snapshot", "stream"})
    modes = frozenset({"incremental"})
    resumes_last_run = True

    async def discover(self) -> list[Stream]:
        async with self._connection as redis:
            _, count = await self._read_stream_info(redis)
            return [Stream(name=self.options.key, schema=Schema(key=("_id",)), records=count)]

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        """Yield entries until the stream has been idle for a while."""
        options = self.options
        since = context.request.since
        checkpoint = context.resume or (since.value if since is not None else None)
        clock = asyncio.get_running_loop().time
        position = context.resume
        cancellation = CancellationWatch()

        async with self._connection as redis:
            last, count = await self._read_stream_info(redis)
            removed = last.number - count
            start = _StreamPosition("0-0", removed) if options.initial_snapshot else last
            current = _StreamPosition(*checkpoint) if checkpoint else start

            if _parse_id(last.id) < _parse_id(current.id):  # deleting entries never lowers the last id
                self._report_rewind(current, has_entries=count > 0)

            # An empty batch stores where a first run begins, or reports the entries that were removed since the last.
            if checkpoint is None or removed > current.number:
                lost = self._report_removed(removed - current.number, current) if checkpoint else []
                current = current._replace(number=max(removed, current.number))
                yield Batch(options.stream, [], position, list(current), dropped=lost)
                position = list(current)

            last_entry_at = clock()
            max_records = context.batch_records
            # A first run begins with the oldest entry that it finds, also if a writer has just trimmed the stream.
            is_at_oldest = checkpoint is None and options.initial_snapshot
            while clock() - last_entry_at < to_idle_seconds(options.idle_timeout):
                before = current
                records, current = await self._read_entries(redis, before, max_records)
                missed = (
                    [] if is_at_oldest else self._report_removed(current.number - before.number - len(records), before)
                )
                is_at_oldest = False
                if not (records or missed or current.id != before.id):
                    cancellation.raise_if_cancelled()
                    continue
                size = len(msgspec.json.encode(records))
                yield Batch(options.stream, records, position, list(current), size, dropped=missed)
                position = list(current)
                last_entry_at = clock()
                max_records = max(1, min(context.batch_records, context.batch_bytes * len(records) // size))

    def _report_rewind(self, current: _StreamPosition, *, has_entries: bool) -> None:
        """Report a stream that ends before the cursor. If its ids are times, its new entries are read nevertheless."""
        problem = (
            "the source went back: the stream was restored or created anew, and its entries up to the id "
            f"{current.id} are missed"
        )
        remedy = f"to copy all entries again, {self.context.refresh}"
        has_counted_ids = _parse_id(current.id)[0] < MIN_TIME_ID
        if has_entries and has_counted_ids:
            self.context.report(LOST_MESSAGES.attach(problem, remedy))
        else:
            self.context.report(as_warning(f"{problem}; {remedy}"))

    def _report_removed(self, count: int, after: _StreamPosition) -> list[Dropped]:
        """Report a gap of `count` entries, unless that is 0. Returns them for the counts of the next batch."""
        if not count:
            return []
        problem = f"the stream has lost {format_count(count, 'unread message')} after the id {after.id}"
        self.context.report(LOST_MESSAGES.attach(problem, "keep more entries, or read it more often"))
        return [Dropped(REMOVED, count, expected=True)]

    async def _read_entries(
        self, redis: Client, start: _StreamPosition, limit: int
    ) -> tuple[list[Record], _StreamPosition]:
        """Return the entries after `start`, and the position after them. Its number includes those removed unread."""
        # Send both together, so that the counts describe the stream that is read, however busy its writers are.
        async with redis.pipeline(transaction=False) as pipeline:
            pipeline.xinfo_stream(self.options.key)
            pipeline.xread({self.options.key: start.id}, count=limit, block=int(POLL_INTERVAL * 1000))
            info, reply = await pipeline.execute(raise_on_error=False)  # the driver would reword an error
        for answer in (info, reply):
            if isinstance(answer, Exception):
                raise answer

        decode = build_decoder(self.context)
        entries = reply[0][1] if reply else []
        records = [{"_id": decode_value(name), **decode_fields(fields, decode)} for name, fields in entries]

        last_id = _parse_id(decode_value(info["last-generated-id"]))
        end_id = decode_value(entries[-1][0]) if entries else start.id
        missed = 0
        if "entries-added" not in info:  # before version 7
            first_id = _parse_id(decode_value(info["first-entry"][0])) if info["first-entry"] else last_id
            if [0, 0] < _parse_id(start.id) < first_id:
                problem = (
                    f"the stream was trimmed past the last entry that was read ({start.id}), so entries may be missing"
                )
                self.context.report(
                    LOST_MESSAGES.attach(problem, "keep more entries, or use Redis 7, which counts them")
                )
                if not entries:  # move past the gap, or each run would report it
                    end_id = decode_value(info["last-generated-id"])
        elif len(records) < limit and _parse_id(start.id) <= last_id:  # all that is left up to `last_id` has been read
            read = sum(_parse_id(decode_value(name)) <= last_id for name, _ in entries)
            missed = max(0, int(info["entries-added"]) - start.number - read)
        else:
            # More entries may follow, so count only those that were trimmed from the start of the stream.
            missed = max(0, int(info["entries-added"]) - int(info["length"]) - start.number)

        return records, _StreamPosition(end_id, start.number + len(records) + missed)

    async def _read_stream_info(self, redis: Client) -> tuple[_StreamPosition, int]:
        """Return the last entry, and how many entries the stream has."""
        info: Any = await redis.xinfo_stream(self.options.key)
        count = int(info["length"])
        return _StreamPosition(decode_value(info["last-generated-id"]), int(info.get("entries-added", count))), count
