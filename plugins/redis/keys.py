"""Reads the keys that match a pattern, with their values.

A position is the cursor of SCAN. Redis promises that a key which exists from the first page to the last is found at
least once. While the database grows or shrinks, it may be found twice.
"""

from collections.abc import AsyncIterator, Callable
from typing import Annotated, Any

import msgspec

from collect_node._plugin.options import about
from collect_node.plugin import Batch, CollectContext, Dropped, Effect, Record, Rejected, Schema, Stream
from plugins.redis.connection import Client, RedisBaseSource, RedisOptions, build_decoder, decode_fields
from plugins.shared.records.messages import decode_message

END_POSITION = "end"
"""The position after the last page."""
FIRST_PAGE_KEYS = 200
"""Keys of the first page. Their size decides how many the next pages have."""


class RedisKeysOptions(RedisOptions, kw_only=True):
    """What to read."""

    keys: Annotated[
        str, about("The keys to read. `*`, `?` and `[ ]` match any text, a character, a choice.", "order:*")
    ] = "*"
    json: Annotated[bool, about("Whether strings hold JSON objects, whose fields become those of the row.", True)] = (
        False
    )
    stream: Annotated[str, about("A label for the rows.", "orders")] = ""


class RedisSource(RedisBaseSource[RedisKeysOptions]):
    """Redis keys and their values: hashes, strings, lists and sets."""

    defining_options = frozenset({"url", "keys", "json", "stream"})
    effect = Effect.AT_LEAST_ONCE

    async def discover(self) -> list[Stream]:
        async with self._connection as redis:
            return [Stream(name=self.options.keys, schema=Schema(key=("_key",)), records=await redis.dbsize())]

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        """Yield a batch for each page. It may have no records: Redis applies the pattern after it fetches a page."""
        position = context.resume
        count = min(FIRST_PAGE_KEYS, context.batch_records)
        async with self._connection as redis:
            while position != END_POSITION:
                cursor, keys = await redis.scan(int(position or 0), match=self.options.keys, count=count)
                items = await _read_keys(
                    redis, list(dict.fromkeys(keys)), build_decoder(self.context), json=self.options.json
                )
                records = [item for item in items if isinstance(item, dict)]
                rejected = [item for item in items if isinstance(item, Rejected)]
                dropped = [item for item in items if isinstance(item, Dropped)]
                size = len(msgspec.json.encode(records))
                end = str(cursor) if cursor else END_POSITION
                yield Batch(self.options.stream, records, position, end, size, rejected=rejected, dropped=dropped)

                position = end
                count = max(1, min(context.batch_records, context.batch_bytes * (len(keys) + 1) // size))


_COMMANDS: dict[bytes, Callable[[Any, bytes], Any]] = {
    b"hash": lambda redis, key: redis.hgetall(key),
    b"list": lambda redis, key: redis.lrange(key, 0, -1),
    b"set": lambda redis, key: redis.smembers(key),
    b"string": lambda redis, key: redis.get(key),
    b"zset": lambda redis, key: redis.zrange(key, 0, -1, withscores=True),
}


async def _read_keys(
    redis: Client, keys: list[Any], decode: Callable[[bytes], str], *, json: bool
) -> list[Record | Rejected | Dropped]:
    """Read the values of the keys. A key that has expired in the meantime is left out."""
    async with redis.pipeline(transaction=False) as pipeline:
        for key in keys:
            pipeline.type(key)
        kinds = dict(zip(keys, await pipeline.execute(), strict=True))
        for key, kind in kinds.items():
            if kind in _COMMANDS:
                _COMMANDS[kind](pipeline, key)
        values = iter(await pipeline.execute())

    items: list[Record | Rejected | Dropped] = []
    for key, kind in kinds.items():
        if kind in _COMMANDS:
            value = next(values)
            if value or value == b"":  # only a string can exist and be empty
                items.append(_build_record(decode(key), kind, value, decode, json=json))
        elif kind != b"none":
            items.append(Dropped(f"the type {decode(kind)} is not read", example=decode(key)))
    return items


def _build_record(
    key: str, kind: bytes, value: Any, decode: Callable[[bytes], str], *, json: bool
) -> Record | Rejected:
    match kind:
        case b"hash":
            return {"_key": key, **decode_fields(value, decode)}
        case b"string" if json:
            record = decode_message(value, "json")
            return record if isinstance(record, Rejected) else {"_key": key, **record}
        case b"string":
            return {"_key": key, "value": decode(value)}
        case b"zset":
            return {"_key": key, "value": {decode(member): score for member, score in value}}
    members = [decode(member) for member in value]
    return {"_key": key, "value": members if kind == b"list" else sorted(members)}
