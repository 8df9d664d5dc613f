"""Reads the keys that match a pattern, with their values.

A position is the cursor of SCAN. Redis promises that a key which exists from the first page to the last is found at
least once. While the database grows or shrinks, it may be found twice.

A cursor holds only for the server process that gave it; see `scans`. If that process changes, the node discards the run
and starts it again, unless a sink would then get rows twice. So a position also tells the process:

    +CURSOR         the process that the plan names
    CURSOR@RUN_ID   another process, because the server restarted between the plan and the first page
    CURSOR          an unknown process, so the scan cannot continue
"""

from collections.abc import AsyncIterator, Callable, Sequence
from typing import Annotated, Any

import msgspec

from collect_node._plugin.options import about
from collect_node.plugin import (
    Batch,
    CollectContext,
    CollectRequest,
    Dropped,
    Effect,
    Permanent,
    Record,
    Rejected,
    Schema,
    ShardPlan,
    Stream,
)
from plugins.redis.connection import Client, RedisBaseSource, RedisOptions, build_decoder, decode_fields
from plugins.redis.scans import ServerProcess, identify_process, require_all_keys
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

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:  # noqa: ARG002 -- the contract's
        """Plan one shard. Only a planned run can be started again by the node."""
        await self.check_connection()
        process = await identify_process(self._connection)
        return [ShardPlan(key="0", snapshot={"id": process.run_id}, restarts=True)]

    async def discover(self) -> list[Stream]:
        await require_all_keys(self._connection, self.options.keys)
        async with self._connection as redis:
            return [Stream(name=self.options.keys, schema=Schema(key=("_key",)), records=await redis.dbsize())]

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        """Yield a batch for each page. It may have no records: Redis applies the pattern after it fetches a page."""
        position = context.resume
        if position == END_POSITION:
            return
        await require_all_keys(self._connection, self.options.keys)
        process = await identify_process(self._connection)
        cursor = self._find_cursor(context, process)

        count = min(FIRST_PAGE_KEYS, context.batch_records)
        async with self._connection as redis:
            while position != END_POSITION:
                cursor, keys = await redis.scan(cursor, match=self.options.keys, count=count)
                items = await _read_keys(
                    redis, list(dict.fromkeys(keys)), build_decoder(self.context), json=self.options.json
                )
                if await process.may_have_changed(redis):
                    raise self._build_restart_error(context.shard, process)
                if not cursor:  # a master may have joined the cluster during the scan
                    await require_all_keys(self._connection, self.options.keys)

                records = [item for item in items if isinstance(item, dict)]
                rejected = [item for item in items if isinstance(item, Rejected)]
                dropped = [item for item in items if isinstance(item, Dropped)]
                size = len(msgspec.json.encode(records))
                end = _format_position(cursor, process, context.shard)
                yield Batch(self.options.stream, records, position, end, size, rejected=rejected, dropped=dropped)

                position = end
                count = max(1, min(context.batch_records, context.batch_bytes * (len(keys) + 1) // size))

    def _find_cursor(self, context: CollectContext, process: ServerProcess) -> int:
        """Return the cursor at which to continue. Raises Permanent if another process may have given it."""
        if context.resume is None:
            return 0

        position = str(context.resume)
        cursor, _, run_id = position.partition("@")
        if position.startswith("+"):
            run_id = _get_planned_run_id(context.shard)
        if not run_id or run_id != process.run_id:
            raise self._build_restart_error(context.shard, process)
        return int(cursor)

    def _build_restart_error(self, shard: ShardPlan, process: ServerProcess) -> Permanent:
        """Build the error that makes the node start the run again, or that stops a run which cannot be discarded."""
        server = self._connection.server
        if process.run_id:
            cause = (
                f"{server} may have restarted or failed over during the scan of its keys, so the scan cannot continue"
            )
        else:
            cause = (
                f"the scan of the keys of {server} was interrupted, and cannot continue unless the server allows the "
                "command INFO, which shows whether it has restarted"
            )
        if shard.restarts:
            return Permanent(cause, code="snapshot-lost")
        return Permanent(
            f"{cause}. The run does not start again by itself, because a sink may get rows twice; start a new run",
            code="snapshot-required",
        )


def _get_planned_run_id(shard: ShardPlan) -> str:
    """Return the `ServerProcess.run_id` that the plan has seen. It is empty if that is unknown."""
    return str(shard.snapshot["id"]) if shard.snapshot else ""


def _format_position(cursor: int, process: ServerProcess, shard: ShardPlan) -> str:
    if not cursor:
        return END_POSITION
    if process.run_id == _get_planned_run_id(shard):
        return f"+{cursor}"
    return f"{cursor}@{process.run_id}"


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
