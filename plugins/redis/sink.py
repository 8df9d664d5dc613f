"""Writes records to Redis: as hashes, as entries of a stream, or as elements of a list.

A commit goes batch by batch. Each batch is one transaction with its position, so it is stored exactly once. The
position of a shard is the hash `_collect:TASK:RUN:SHARD:TARGET`. It expires after a long time without use.

Redis discards a transaction if it refuses a command at once, as a full or read-only server or an ACL does. But it has
no rollback: if a command fails while it runs, as on a key of another type, the others take effect. So the types of the
keys are checked first. If a write still fails, the position is set back, and its hash lists digests of the writes that
have succeeded. The retry leaves these out.

If an ACL forbids `TYPE`, only the first write to a key reveals its type. The position of that transaction is marked as
unconfirmed until its replies have arrived. A writer that finds the mark stops, because the rows may be missing.

Two small keys per task never expire: `_collect:TASK:identity:TARGET` identifies the task, and
`_collect:TASK:published:TARGET` names its last run. They reveal a server that was flushed, restored or failed over. The
records themselves are not checked, because consumers and expiry remove them.
"""

import contextlib
import hashlib
import itertools
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from operator import itemgetter
from typing import TYPE_CHECKING, Annotated, Any

import msgspec

from collect_node._data.exact_json import to_json
from collect_node._plugin.bookmarks import advance_bookmarks, decode_bookmarks, occurs_in_bookmarks
from collect_node._plugin.data import SinkContent
from collect_node._plugin.options import InvalidOption, OptionProblem, PluginUsage, about, report_ignored
from collect_node._plugin.runs import encode_position, is_same_position
from collect_node._plugin.tables import STREAM_PLACEHOLDER
from collect_node.plugin import (
    Batch,
    Checkpoint,
    Erasable,
    Erasure,
    Permanent,
    PluginContext,
    Position,
    PositionMoved,
    Record,
    RecordError,
    RoutesChanges,
    RunSummary,
    Sink,
    SinkContext,
    SinkHistory,
    Verifiable,
)
from plugins.catalog.capabilities import LooksUpValues
from plugins.redis.connection import (
    Client,
    RedisConnection,
    RedisOptions,
    decode_fields,
    decode_value,
    encode_fields,
)
from plugins.redis.scans import scan_keys
from plugins.shared.options.kinds import LOGIN
from plugins.shared.records.messages import PLACEHOLDER, fill_key_template
from plugins.shared.tables.buffer import BufferedBatch, WriteBuffer

if TYPE_CHECKING:
    from redis.asyncio.client import Pipeline

MAX_MERGED_RECORDS = 2000
"""Records of small batches that share a transaction, which takes three round trips."""
CHECKPOINT_TTL = 30 * 86_400
"""Seconds after which an unused position expires."""


class RedisSinkOptions(RedisOptions, kw_only=True):
    """Give one of `hash`, `list` and `stream`."""

    hash: Annotated[
        str | None,
        about("Write each row to a hash with this key. `{field}` is a value of the row.", "order:{id}"),
    ] = None
    list: Annotated[str | None, about("Add each row to the end of this list, as JSON.", "orders")] = None
    stream: Annotated[str | None, about("Add each row to this Redis stream.", "orders")] = None
    max_length: Annotated[
        Annotated[int, msgspec.Meta(ge=1)] | None, about("Keep about this many entries in the Redis stream.", 1_000_000)
    ] = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if sum(target is not None for target in (self.hash, self.list, self.stream)) != 1:
            raise InvalidOption("hash", "needs exactly one of hash, list and stream", remedy="give one of the three")

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:  # noqa: ARG002 -- the contract's
        if self.max_length is not None and self.stream is None:
            yield report_ignored("max_length", "on a hash or a list", "write to a stream")


class RedisSink(Sink[RedisSinkOptions], Verifiable, Erasable, RoutesChanges, LooksUpValues):
    """Redis hashes, entries of a Redis stream, or elements of a list."""

    operational_options = LOGIN | {"max_length"}
    defining_options = frozenset({"url", "hash", "list", "stream"})
    upserts_by_default = False  # a list and a stream cannot
    separates_sites = keeps_bookmarks = True
    modes = frozenset({"append", "upsert"})

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._connection = RedisConnection(context)
        self._buffer = WriteBuffer(MAX_MERGED_RECORDS)
        self._template = self.options.hash or ""
        # No value of a record may come before the scope, or two scopes could have the same key.
        if context.scope and not re.match(rf"([^{{]*:)?\{{{context.scope.column}\}}(:|$)", self._template):
            self._template = f"{{{context.scope.column}}}:{self._template}"

    @property
    def needs_commit(self) -> bool:
        return self._buffer.full

    async def open(self, context: SinkContext) -> Checkpoint:
        if context.mode == "upsert" and self.options.hash is None:
            raise Permanent("a list and a stream cannot upsert: remove mode and key, or use hash", code="options")
        self._has_changes = context.changes
        self._checkpoint_key = self._build_state_key(context.task, context.run, context.shard)
        async with self._connection as redis:
            checkpoint: Any = await redis.hgetall(self._checkpoint_key)
            self._head_key = self._build_state_key(context.task, "head")
            self._previous_key: Any = await redis.get(self._head_key) if self.context.scope else None
        if checkpoint.get(b"unconfirmed"):
            raise Permanent(
                f"{self._connection.server}: a write was interrupted, and may have been refused. That cannot be told, "
                "because the user may not run TYPE",
                code="refused",
                remedy=("allow TYPE. To copy all rows again, ", self.context.refresh),
            )

        self._written_keys: set[str] = set()
        self._records = int(checkpoint.get(b"records", 0))
        position, max_cursor = (msgspec.json.decode(checkpoint.get(name, b"null")) for name in (b"position", b"high"))
        return Checkpoint(position, self._records, max_cursor)

    async def write(self, batch: Batch) -> None:
        options = self.options
        writes: list[tuple[str, Any]]
        if options.list is not None:
            key = options.list.replace(STREAM_PLACEHOLDER, batch.stream)
            writes = [(key, element) for element in map(to_json, batch.records)]
        elif options.stream is not None:
            key = options.stream.replace(STREAM_PLACEHOLDER, batch.stream)
            writes = [(key, fields) for _, fields in map(self._encode_record, batch.records)]
        else:
            writes = list(map(self._encode_record, batch.records))

        if self.context.scope and any(str(write[0]).startswith("_collect:") for write in writes):
            raise Permanent("keys that begin with _collect: are reserved; rename the table", code="options")
        self._buffer.add(batch.end, writes, batch.bytes)

    async def check_batch(self, batch: Batch) -> None:
        if self.options.list is None:
            for record in batch.records:
                self._encode_record(record)

    async def commit(self, expected: Position, to: Checkpoint) -> None:
        steps = self._buffer.take_batches()
        if self._has_changes:  # the log can be resumed only at a checkpoint
            steps = [BufferedBatch(to.position, [write for step in steps for write in step.writes])]
        if not steps or not is_same_position(steps[-1].end, to.position):
            steps.append(BufferedBatch(to.position, []))
        async with self._connection as redis:
            for step in steps:
                await self._commit_batch(redis, expected, step, to.max_cursor)
                expected = step.end

    async def publish(self, run: RunSummary) -> None:
        """Record the run, and nothing more: records are visible once they are committed."""
        key = self._build_state_key(run.task, "published")
        async with self._connection as redis, redis.pipeline() as pipeline:
            bookmarks_key = self._build_state_key(run.task, "bookmarks")
            stored: Any = await redis.get(bookmarks_key) or b""
            if stored or run.bookmark:
                pipeline.set(bookmarks_key, advance_bookmarks(stored.decode(), run))
            # A sorted set that keeps its greatest member, so that a late publish cannot replace a newer one.
            pipeline.zadd(key, {f"{run.generation:020d} {run.run}": 0})
            pipeline.zremrangebyrank(key, 0, -2)
            await pipeline.execute()

    async def read_history(self, task: str) -> SinkHistory:
        async with self._connection as redis:
            texts: Any = await redis.mget([self._build_state_key(task, name) for name in ("identity", "bookmarks")])
            newest: Any = await redis.zrange(self._build_state_key(task, "published"), -1, -1) or [b"0 "]
        generation, _, run = newest[0].decode().partition(" ")
        identity, bookmarks = ((text or b"").decode() for text in texts)
        return SinkHistory(identity=identity, generation=int(generation), run=run, bookmarks=bookmarks)

    async def read_content(self, task: str) -> SinkContent:
        """A list or a stream is never overwritten, and may be consumed. So it counts only if a cursor refers to it."""
        history = await self.read_history(task)
        if self.options.hash is None:
            bookmarks = decode_bookmarks(history.bookmarks).values()
            has_cursor = any(bookmark.after is not None for bookmark in bookmarks)
            return SinkContent(history=history, has_records=has_cursor, records=await self._count_entries())
        async with contextlib.aclosing(scan_keys(self._connection, _build_key_pattern(self._template))) as keys:
            async for key in keys:
                if not key.startswith(b"_collect:"):
                    return SinkContent(history=history, has_records=True)
        return SinkContent(history=history)

    async def _count_entries(self) -> int | None:
        """Return the length of the list or the stream; None if the user may only write to it."""
        from redis.exceptions import ResponseError

        options = self.options
        async with self._connection as redis:
            with contextlib.suppress(ResponseError):
                return int(await (redis.llen(options.list) if options.list else redis.xlen(options.stream or "")))
        return None

    async def write_identity(self, task: str, identity: str) -> None:
        async with self._connection as redis:
            await redis.set(self._build_state_key(task, "identity"), identity)

    async def verify_published(self, task: str, *, accept: bool) -> str:  # noqa: ARG002 -- see the module
        return ""

    async def verify_shards(
        self,
        context: SinkContext,
        shards: Sequence[str],
        *,
        discard: bool,  # noqa: ARG002 -- nothing is staged
    ) -> Mapping[str, Position]:
        async with self._connection as redis, redis.pipeline(transaction=False) as pipeline:
            for shard in shards:
                pipeline.hget(self._build_state_key(context.task, context.run, shard), "position")
            positions = await pipeline.execute()
        return {shard: msgspec.json.decode(data) for shard, data in zip(shards, positions, strict=True) if data}

    async def look_up_values(self, records: Sequence[Record], field: str) -> list[Any]:
        values: list[Any] = [None] * len(records)
        asked = []
        async with self._connection as redis, redis.pipeline(transaction=False) as pipeline:
            for index, record in enumerate(records):
                with contextlib.suppress(RecordError):  # `write` rejects a record without its key
                    pipeline.hget(fill_key_template(self._template, record, "key"), field)
                    asked.append(index)
            replies = await pipeline.execute(raise_on_error=False)  # a key may have another type
        for index, reply in zip(asked, replies, strict=True):
            if isinstance(reply, bytes):
                values[index] = decode_value(reply)
        return values

    async def erase_records(self, erasure: Erasure) -> int:
        template = self._template
        if self.options.hash is None:
            raise Permanent("it cannot delete from a list or a stream; ask its consumers", code="plugin")
        erased_keys = set()
        keys = scan_keys(self._connection, _build_key_pattern(template), kind="hash")
        async with self._connection as redis, contextlib.aclosing(keys):
            async for key in keys:
                if key.startswith(b"_collect:"):
                    continue
                value: Any = await redis.hget(key, erasure.field)
                is_erased = value is not None and erasure.matches_value(decode_value(value))
                if is_erased and await _matches_key_template(redis, key, template):
                    erased_keys.add(key)
                    if not erasure.plan:
                        await redis.delete(key)
        return len(erased_keys)

    async def find_remains(self, erasure: Erasure) -> list[str]:
        pattern = f"_collect:{erasure.task}:*"
        keys = scan_keys(self._connection, pattern, kind="hash")
        async with self._connection as redis, contextlib.aclosing(keys):
            async for key in keys:
                stored = await redis.hmget(key, "position", "high")
                if erasure.occurs_in_checkpoint(*(msgspec.json.decode(text or b"null") for text in stored)):
                    return [f"the Redis keys {pattern}"]
        history = await self.read_history(erasure.task)
        return [f"the Redis keys {pattern}"] if occurs_in_bookmarks(erasure, history.bookmarks) else []

    async def shutdown(self) -> None:
        self._buffer.take_batches()
        await self._connection.close()

    def _build_state_key(self, *names: str) -> str:
        options = self.options
        return f"_collect:{':'.join(names)}:{options.hash or options.list or options.stream}"

    def _encode_record(self, record: Record) -> tuple[str, Any]:
        """Return the key of the hash or stream, and the fields. Raises RecordError if Redis cannot hold it."""
        fields = encode_fields(record)
        if not fields:
            raise RecordError(record, "the row has no fields with values", code="value")
        if self.options.stream is not None:
            return self.options.stream, fields
        return fill_key_template(self._template, record, "key"), fields

    async def _commit_batch(self, redis: Client, expected: Position, step: BufferedBatch, max_cursor: Any) -> None:
        from redis.exceptions import WatchError

        async with redis.pipeline() as pipeline:
            await pipeline.watch(self._checkpoint_key)
            previous, unchecked_keys = await self._check_keys(pipeline, step.writes)
            needs_confirmation = not unchecked_keys <= self._written_keys
            stored = previous.get(b"position", b"null")
            if stored != encode_position(expected).encode():
                raise PositionMoved(msgspec.json.decode(stored))

            pipeline.multi()  # type: ignore[no-untyped-call]  # the driver lacks the type
            writes, digests = _skip_stored_writes(step.writes, previous.get(b"stored", b"").split())
            commands = self._queue_writes(pipeline, writes)
            total = self._records + len(step.writes)
            checkpoint: dict[Any, Any] = {
                "position": encode_position(step.end),
                "records": total,
                "high": encode_position(max_cursor),
                "stored": b" ".join(digests),
                "unconfirmed": b"1" if needs_confirmation else b"",
            }
            pipeline.hset(self._checkpoint_key, mapping=checkpoint)
            self._queue_expiry(pipeline)

            try:
                replies = await pipeline.execute(raise_on_error=False)
            except WatchError:
                moved: Any = await redis.hget(self._checkpoint_key, "position")
                raise PositionMoved(msgspec.json.decode(moved or b"null")) from None

        refusal = next((reply for reply in replies if isinstance(reply, Exception)), None)
        if refusal is not None:
            outcomes = zip(commands, replies, strict=False)  # the replies for the checkpoint follow
            succeeded = [write for carried, reply in outcomes if not isinstance(reply, Exception) for write in carried]
            await self._restore_checkpoint(redis, previous, succeeded, refusal)
            raise refusal

        if needs_confirmation:
            await redis.hset(self._checkpoint_key, "unconfirmed", "")
            self._written_keys |= unchecked_keys
        self._records = total

    async def _check_keys(self, pipeline: "Pipeline", writes: list[Any]) -> tuple[dict[bytes, bytes], set[str]]:
        """Check the types of the keys to write. A hash replaces a key of any type.

        Returns:
            The stored checkpoint, and the keys whose type an ACL hides.

        Raises:
            Permanent: The key of a list or a stream has another type.

        """
        keys = list(dict.fromkeys(map(itemgetter(0), writes))) if self.options.hash is None else []
        commands = [("HGETALL", self._checkpoint_key), *(("TYPE", key) for key in keys)]
        checkpoint, *kinds = await _send_together(pipeline, commands)
        if isinstance(checkpoint, Exception):
            raise checkpoint

        wanted = "stream" if self.options.list is None else "list"
        unchecked_keys = set()
        for key, kind in zip(keys, kinds, strict=True):
            if isinstance(kind, Exception):
                unchecked_keys.add(key)
            elif kind.decode() not in ("none", wanted):
                raise Permanent(
                    f"{self._connection.server}: WRONGTYPE: the key {key!r} holds a {kind.decode()}, not a {wanted}; "
                    "delete or rename that key, or write to another one",
                    code="refused",
                )
        return dict(zip(checkpoint[::2], checkpoint[1::2], strict=True)), unchecked_keys

    async def _restore_checkpoint(
        self, redis: Client, previous: dict[bytes, bytes], succeeded: list[Any], refusal: Exception
    ) -> None:
        """Set the checkpoint back after a transaction in which only the writes in `succeeded` took effect.

        Raises:
            Permanent: The checkpoint stays ahead of the rows, so the run must not be retried.

        """
        from redis.exceptions import RedisError

        digests = previous.get(b"stored", b"").split() + list(map(_hash_write, succeeded))
        checkpoint: dict[Any, Any] = {
            b"position": b"null",
            b"records": 0,
            b"high": b"null",
            **previous,
            b"stored": b" ".join(digests),
            b"unconfirmed": b"",
        }
        try:
            await redis.hset(self._checkpoint_key, mapping=checkpoint)
        except (RedisError, OSError) as error:
            raise Permanent(
                f"{self._connection.server} refused a write ({refusal}), and its checkpoint could not be set back "
                f"({error}). A retry would skip the refused rows",
                code="refused",
                remedy=("to copy all rows again, ", self.context.refresh),
            ) from None

    def _queue_expiry(self, pipeline: "Pipeline") -> None:
        """Set when positions expire.

        The newest position of a scope never does: its next delivery continues from it, however late that is.
        """
        if not self.context.scope:
            pipeline.expire(self._checkpoint_key, CHECKPOINT_TTL)
        elif self._previous_key != self._checkpoint_key.encode():
            pipeline.set(self._head_key, self._checkpoint_key)
            if self._previous_key:
                pipeline.expire(self._previous_key, CHECKPOINT_TTL)

    def _queue_writes(self, pipeline: "Pipeline", writes: list[Any]) -> list[list[Any]]:
        """Queue the commands. For each that adds to a list or a stream, return the writes that it carries."""
        commands = []
        if self.options.list is not None:
            for key, group in itertools.groupby(writes, itemgetter(0)):
                commands.append(list(group))
                pipeline.rpush(key, *map(itemgetter(1), commands[-1]))
        elif self.options.stream is not None:
            for key, fields in writes:
                commands.append([(key, fields)])
                pipeline.xadd(key, fields, maxlen=self.options.max_length)
        else:
            for key, fields in writes:
                pipeline.delete(key)
                pipeline.hset(key, mapping=fields)
        return commands


async def _send_together(pipeline: "Pipeline", commands: Sequence[tuple[str, str]]) -> list[Any]:
    """Run commands in one round trip between WATCH and MULTI, where the driver would take one for each.

    Returns:
        For each command its raw reply, or the error with which the server has refused it.

    """
    from redis.exceptions import ResponseError

    connection: Any = pipeline.connection
    await connection.send_packed_command(connection.pack_commands(commands))
    replies = []
    for _ in commands:
        try:
            replies.append(await connection.read_response())
        except ResponseError as error:
            replies.append(error)
    return replies


def _hash_write(write: Any) -> bytes:
    return hashlib.blake2b(msgspec.msgpack.encode(write), digest_size=12).hexdigest().encode()


def _skip_stored_writes(writes: list[Any], digests: list[bytes]) -> tuple[list[Any], list[bytes]]:
    """Leave out one write for each digest. Returns the other writes, and the digests that have matched none."""
    if not digests:
        return writes, digests

    unmatched = Counter(digests)
    missing = []
    for write in writes:
        digest = _hash_write(write)
        if unmatched[digest]:
            unmatched[digest] -= 1
        else:
            missing.append(write)
    return missing, list(unmatched.elements())


def _build_key_pattern(template: str) -> str:
    return PLACEHOLDER.sub("*", re.sub(r"[*?\[\\]", r"\\\g<0>", template))


async def _matches_key_template(redis: Any, key: bytes, template: str) -> bool:
    """Check whether the fields of the hash give its key. The pattern of `user:{id}` also finds `user:7:cart`."""
    fields = decode_fields(await redis.hgetall(key))
    name = PLACEHOLDER.sub(lambda match: fields.get(match[1], match[0]), template)
    return name.lower() == decode_value(key).lower()  # a key has True where its field has true
