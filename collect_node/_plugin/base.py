"""The base classes of plugins. Subclass one, and override only what your plugin needs.

Positions. A `Position` is any JSON value. Only the source that made it can interpret and order it. `None` means
"nothing yet". A batch covers the source positions `(start, end]`, and each batch of a shard starts where the previous
one ended. The position that the sink has committed is the progress of the shard.

Exactly once. `Sink.commit` is a compare-and-set on the position of the shard, atomic with the records written since
the last commit. If the position is not the expected one, another node has worked on the same shard. The sink then
discards its uncommitted records and raises `PositionMoved`, and the node continues from the sink's position.

Blocking libraries. A source or a sink may define any of its `async def` methods with a plain `def` instead. The node
then calls it in a thread, which all plain methods of the instance share; see `blocking`.
"""

import contextlib
import functools
import hashlib
import inspect
from abc import ABC, abstractmethod
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Generator,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, ClassVar, Generic, TypeVar, get_args

from msgspec.structs import replace

from collect_node._plugin.blocking import (
    call_in_thread,
    is_asynchronous,
    may_block,
    raise_if_cancelled,
    runs_in_thread,
    wrap_plain_methods,
)
from collect_node._plugin.capabilities import (
    SINK_CAPABILITIES,
    SOURCE_CAPABILITIES,
    Capability,
    FollowsLog,
    RoutesChanges,
    list_methods,
)
from collect_node._plugin.context import PluginContext
from collect_node._plugin.copies import BATCH_BYTES, BATCH_RECORDS
from collect_node._plugin.data import (
    Batch,
    Checkpoint,
    CollectContext,
    CollectRequest,
    Effect,
    Position,
    Record,
    RunSummary,
    SelectorMatches,
    ShardPlan,
    SinkContext,
    Stream,
    TransformNames,
    list_batch_fields,
)
from collect_node._plugin.errors import Permanent
from collect_node._plugin.exact_json import to_json
from collect_node._plugin.hosts import find_addresses
from collect_node._plugin.options import PluginOptions
from collect_node._plugin.types import Field, Schema, Type
from collect_node._plugin.values import count_special_numbers, to_json_value
from collect_node.launcher import INTERNAL_PACKAGES

if TYPE_CHECKING:
    import typing_extensions

    OptionsT = typing_extensions.TypeVar("OptionsT", bound=PluginOptions, default=Any)
else:  # Python 3.11 has no defaults for type variables
    OptionsT = TypeVar("OptionsT", bound=PluginOptions)
_T = TypeVar("_T")


def _defines_method(plugin: type, name: str) -> bool:
    """Check whether the body of a new plugin class defines a method, or one of its mixins does."""
    mixins = [base for base in plugin.__bases__ if not issubclass(base, Plugin)]
    return name in vars(plugin) or any(name in dir(mixin) for mixin in mixins)


class Plugin(ABC, Generic[OptionsT]):
    """What sources, sinks and transforms have in common. The node creates instances without arguments.

    Attributes:
        Options: The class of the options. `class MySource(Source[MyOptions])` sets it. Default: no options.
        version: Default: the version of the package that contains the plugin.
        modes: For a source, some of "full", "incremental" and "range". For a sink, of "append", "upsert" and "replace".
        inline: Has no effect any more, because every plugin runs in a worker process.
        typed: For a sink or a transform: it takes `Columns`, and values in both of their forms (see `types`). Otherwise
            it gets lists of records: a sink with JSON values, and a transform with exact values such as `Decimal`.
        operational_options: The options of a plugin that do not affect its output, such as timeouts and
            credentials. If the user changes only these, the task keeps its cursor and its records. "s3.region"
            names a key of a table. "url.user" and "url.parameters" name those parts of the URL of a database.
        defining_options: The options that decide what is read or written. If one changes, the task starts over. An
            option that is in neither set is treated like these.
        template_options: The options in which the plugin replaces placeholders such as `{page}`, and refuses those
            that it does not know. In other options that name a path, a URL or a table, the node refuses them all.
        uses_paths: Whether `list_paths` may return any. Set if the class defines that method.
        context: What the node provides. Set by `initialize`.
        options: The options from the task file, with the values of secrets filled in. Set by `initialize`.

    """

    Options: ClassVar[type[Any]] = PluginOptions
    version: ClassVar[str | None] = None
    modes: ClassVar[frozenset[str]] = frozenset()
    inline: ClassVar[bool] = False
    typed: ClassVar[bool] = False
    operational_options: ClassVar[frozenset[str]] = frozenset()
    template_options: ClassVar[frozenset[str]] = frozenset()
    defining_options: ClassVar[frozenset[str]] = frozenset()
    uses_paths: ClassVar[bool] = False
    context: PluginContext
    options: OptionsT

    def __init_subclass__(cls, **keywords: Any) -> None:
        super().__init_subclass__(**keywords)
        if "Options" not in vars(cls):  # take them from the brackets of `class MySource(Source[MyOptions])`
            for base in vars(cls).get("__orig_bases__", ()):
                for argument in get_args(base):
                    if isinstance(argument, type) and argument is not Any:
                        cls.Options = argument
        cls.uses_paths |= _defines_method(cls, "list_paths")

    @may_block
    async def initialize(self, context: PluginContext) -> None:
        """Store `context` and `options`. To open connections, override it and call `super().initialize(context)`."""
        self.context = context
        self.options = context.options

    @staticmethod
    def list_paths(options: OptionsT) -> Sequence[str]:
        """List the `root:relative` paths that the plugin uses. The task then runs only on nodes that see them."""
        return ()

    @staticmethod
    def list_hosts(options: OptionsT) -> Iterable[str]:
        """List the URLs or hosts that the plugin connects to. A secret that is bound to other hosts is refused.

        Default: the options named url, host or endpoint, also with a prefix (token_url) or in a nested table.
        """
        return find_addresses(options)


class Source(Plugin[OptionsT]):
    """Reads records. Only `collect` is required. One instance plans one run or collects one shard.

    For change data capture, or a faster `collect diff`, also inherit a class of the module `capabilities`.

    Attributes:
        effect: How often a record is delivered if nodes die. Always AT_LEAST_ONCE if the source is not `replayable`.
        sharded: False: a run is always one shard with key "0", no start and no end, and may start without a call of
            `plan`. A range run is always planned. Default: True if the class overrides `plan` or
            `has_streams`.
        replayable: False: the source gives each record only once, as a queue does. It then needs `acknowledge`, and
            its positions must never repeat, or a sink would mistake new records for stored ones.
        deterministic: False: a second read may give different batches, for example if they are timed. After a crash
            the shard then continues at the position of its sinks, without reading the last commit again.
        resumes_last_run: Each run continues at the position where the last one ended; see `Since`. The task uses mode
            "incremental" without an [incremental] table. It must plan one shard for each stream. If it `has_streams`,
            they run one at a time by default, and `has_field` gets an empty field and tells which of them can continue.
        captures_changes: Whether it inherits `FollowsLog`. Do not set it yourself.
        acknowledges, warms_up, discovers, offers_streams, describes_streams: Set if the class defines `acknowledge`,
            `warm_up`, `discover`, `has_streams` or `describe_stream`. Otherwise the node saves the work around them.
        reads_tables: It reads a database, which reports a failure as an error. So a result without rows is really
            empty, and may replace earlier rows. For other sources that needs `expect.records = 0`.
        tracks_changes: The source finds out from `source_state` what is new, so mode "incremental" needs no field.
        repeats_keys: It may give several versions of a row, in any order. An upsert then keeps the one with the highest
            cursor. `tracks_changes` implies it.
        compares_runs: Each run reads everything and compares it with the last, as a crawl does. So a full task has a
            state too, and every stream can be incremental. Set `tracks_changes` as well.
        deduplicates_overlap: The source honours `Since.lag`, so a task may set `lag` although a sink has no key.
        misses_late_commits: The cursor may pass rows of open transactions, so a task without `lag` gets a warning.
        limits_own_rate: The source awaits `context.budget.take()` before each request. Otherwise the node applies the
            task's rate limit, to records.
        writes_paths: `list_paths` names folders that it writes to, as for downloads. They need not exist.
        counted_positions: The numbers in positions count bytes, records or pages, so `collect task erase` does not
            mistake them for the values of a field.
        default_batch_records: Records per batch, unless the task sets `limits.batch_records`.
        columnar: It yields `Columns` if `context.accepts_columns`. Its batches are then much larger by default.
        declares_fields: The schema of a batch has all its fields, as for a table or the header of a CSV file.
            Otherwise the names in a task are checked against a sample of the records.
        schema: The types that `plan` has inferred from a sample. All shards find them in `CollectRequest.schema`.
        stream_options: The options that name the only stream of a task. The first that is set stands for `{stream}`.
        stream_filters: The options that only select among several streams. Changing them restarts no stream.
        planned_bytes: `plan` may set it to the size of what it covers, if reading that twice is cheap and harmless. The
            node may then collect a small run at once, without scheduling its shards.
        highest_cursor: In an incremental run, `plan` may set it to the highest value of the cursor field in the whole
            source. So may `collect`, if it has seen all records. The node warns if that is below the task's cursor.
        unique_keys: Before its first batch, `collect` may set it to the fields of each unique index of the table.
        source_state: JSON values that `plan` may set: what the plan covers of each part of the source, such as a file.
            Once the run is published, later plans find them in `CollectRequest.source_state`.

    """

    modes: ClassVar[frozenset[str]] = frozenset({"full"})
    effect: ClassVar[Effect] = Effect.EXACTLY_ONCE
    sharded: ClassVar[bool] = False
    replayable: ClassVar[bool] = True
    deterministic: ClassVar[bool] = True
    resumes_last_run: ClassVar[bool] = False
    captures_changes: ClassVar[bool] = False
    acknowledges: ClassVar[bool] = False
    warms_up: ClassVar[bool] = False
    discovers: ClassVar[bool] = False
    offers_streams: ClassVar[bool] = False
    describes_streams: ClassVar[bool] = False
    may_have_batch_keys: ClassVar[bool] = False
    """Whether the node must read a batch to learn the primary key. The built-in sources that have one describe it."""
    reads_tables: ClassVar[bool] = False
    tracks_changes: ClassVar[bool] = False
    repeats_keys: ClassVar[bool] = False
    compares_runs: ClassVar[bool] = False
    deduplicates_overlap: ClassVar[bool] = False
    misses_late_commits: ClassVar[bool] = False
    limits_own_rate: ClassVar[bool] = False
    writes_paths: ClassVar[bool] = False
    counted_positions: ClassVar[bool] = False
    default_batch_records: ClassVar[int] = 2000
    columnar: ClassVar[bool] = False
    declares_fields: ClassVar[bool] = False
    schema: Schema = Schema()
    stream_options: ClassVar[tuple[str, ...]] = ("stream",)
    stream_filters: ClassVar[tuple[str, ...]] = ()
    planned_bytes: int | None = None
    highest_cursor: Any = None
    unique_keys: Sequence[tuple[str, ...]] = ()
    source_state: Mapping[str, Any] = MappingProxyType({})

    def __init_subclass__(cls, **keywords: Any) -> None:
        super().__init_subclass__(**keywords)
        plans_shards = "plan" in vars(cls) or "has_streams" in vars(cls)
        if plans_shards and "sharded" not in vars(cls):
            cls.sharded = True  # otherwise its shards would be ignored
        if "acknowledges" not in vars(cls):
            cls.acknowledges |= _defines_method(cls, "acknowledge")

        cls.repeats_keys |= cls.tracks_changes
        cls.warms_up |= _defines_method(cls, "warm_up")
        cls.discovers |= _defines_method(cls, "discover")
        cls.offers_streams |= _defines_method(cls, "has_streams")
        cls.describes_streams |= _defines_method(cls, "describe_stream")

        if issubclass(cls, FollowsLog):
            cls.captures_changes = True
        if not cls.replayable:
            cls.effect = Effect.AT_LEAST_ONCE

        if _defines_method(cls, "collect"):
            cls.may_have_batch_keys = cls.__module__.partition(".")[0] not in ("collect_node", *INTERNAL_PACKAGES)
        # A queue cannot be read ahead, because it would not give these records again.
        if cls.describes_streams or cls.captures_changes or not cls.replayable:
            cls.may_have_batch_keys = False
        wrap_plain_methods(cls)

    @abstractmethod
    @may_block
    def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        """Yield the batches of the shard, in order. The first one starts at `context.resume`."""

    @may_block
    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        """Split a run into shards that cover the request without overlapping. Must not write anything.

        Default: call `check_connection`, and plan one shard.
        """
        await self.check_connection()
        return [ShardPlan(key="0")]

    @may_block
    async def check_connection(self) -> None:
        """Check that the source can be read. Raise `Permanent` or `Retryable` with a text that names the remedy."""

    @staticmethod
    def check_file(options: OptionsT, file: Path) -> None:
        """Raise `InvalidOption` if a file of `list_paths` cannot be read. Called at submit: read only a few bytes."""

    @may_block
    async def discover(self) -> list[Stream]:
        """List the tables, collections or queues that the source offers."""
        return []

    @staticmethod
    def has_streams(options: OptionsT) -> bool:
        """Tell whether these options select several streams, such as all tables of a schema.

        The node then calls `list_streams`, and plans each stream with its own cursor and `source_state`: it calls
        `plan` of the same instance once for each, and names the stream in `CollectRequest.stream`.
        """
        return False

    def list_selector_matches(self) -> list[SelectorMatches]:
        """Tell what each selector of the options has found since `collect` was last called."""
        return []

    @may_block
    async def list_streams(self) -> list[str]:
        """Name the streams that the options select. Default: all that `discover` finds."""
        return [stream.name for stream in await self.discover()]

    @may_block
    async def list_all_streams(self) -> list[str] | None:
        """Name the streams including those that the option `exclude` leaves out. None: they are unknown."""
        return None

    @may_block
    async def describe_stream(self, name: str) -> Stream:
        """Return the fields and the primary key of a stream; of the only one if `name` is empty.

        Override it so that sinks can upsert without a `key` in the task file. Default: nothing is known.
        """
        return Stream(name=name)

    @may_block
    async def has_field(self, stream: Stream, field: str) -> bool:
        """Tell whether the field can be the cursor of a stream. If not, the node copies the stream in full."""
        return not stream.schema.fields or field in stream.schema.index_fields()

    @may_block
    async def warm_up(self) -> None:
        """Load drivers, sign in and fill the cache, but read no records. Another instance starts a run in seconds."""

    @may_block
    async def acknowledge(self, position: Position) -> None:
        """Let the source forget the records up to this position: all sinks have committed them."""

    @property
    def needs_commit(self) -> bool:
        """Whether the source gives no more records before the next `acknowledge`. The node then commits at once."""
        return False

    @may_block
    async def shutdown(self) -> None:
        """Release all resources. It may be called twice."""


class RecordSource(Source[OptionsT]):
    """A source without positions of its own. Only `read_records` is required.

    To resume an interrupted run, it reads from the beginning and skips the records that are already stored. A checksum
    proves that they are the same records. If they are not, it delivers all records again, so none is lost.
    """

    effect = Effect.AT_LEAST_ONCE
    deterministic = False
    counted_positions = True

    @abstractmethod
    def read_records(self) -> Iterable[Record] | AsyncGenerator[Record, None]:
        """Yield all records, each as a dict, and in the same order each time if possible.

        A plain `def` runs in a thread, and may also return a list. It is suspended while the sinks are behind. An
        `async def` runs in the event loop, and must not block.
        """

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        """Yield the records in batches. A position is [restarts, records since the last restart, their checksum]."""
        position = context.resume
        restarts, count, stored_checksum = position or (0, 0, "")
        async with contextlib.aclosing(_RecordReader(self)) as reader:
            # After an interruption, skip the stored records. If they are no longer the same, start again.
            await reader.restart()
            await reader.skip_records(count)
            if count and reader.checksum.hexdigest() != stored_checksum:
                self.context.log("the source has changed since the interruption; all its rows are read again")
                restarts += 1
                count = 0
                await reader.restart()

            while True:
                records, encoded = await reader.read_records(context.batch_records, context.batch_bytes)
                if not records:
                    return
                if not context.accepts_columns:  # JSON would write NaN as null
                    self._spell_special_numbers(
                        row for row, text in zip(records, encoded, strict=True) if b"null" in text
                    )

                count += len(records)
                end = [restarts, count, reader.checksum.hexdigest()]
                yield Batch("", records, position, end, bytes=sum(map(len, encoded)))
                position = end

    def _spell_special_numbers(self, records: Iterable[Record]) -> None:
        for record in records:
            for name, value in record.items():
                if count := count_special_numbers(value):
                    record[name] = to_json_value(value)
                    self.context.count_changed_values(name, "NaN or infinity was stored as text", count)


class _RecordReader:
    """Takes the records of `RecordSource.read_records`, whether that is asynchronous or plain.

    Attributes:
        checksum: Covers all records that were skipped or read since the last restart.

    """

    def __init__(self, source: RecordSource[Any]) -> None:
        self._source = source
        self._records: Iterator[Record] | AsyncGenerator[Record, None] = iter(())
        self.checksum = hashlib.blake2b(digest_size=16)

    async def restart(self) -> None:
        """Begin to read from the first record."""
        await self.aclose()
        self.checksum = hashlib.blake2b(digest_size=16)
        if inspect.isasyncgenfunction(inspect.unwrap(self._source.read_records)):
            self._records = self._call_source()
        else:
            self._records = await self._call_in_thread(self._call_source)

    def _call_source(self) -> Iterator[Record] | AsyncGenerator[Record, None]:
        records: object = self._source.read_records()
        if isinstance(records, AsyncGenerator):
            return records
        if not isinstance(records, Iterable) or isinstance(records, str | bytes | Mapping):
            raise Permanent(f"read_records returns a {type(records).__name__}; yield one dict per row", code="plugin")
        return iter(records)

    async def skip_records(self, count: int) -> None:
        """Add the next records to the checksum, without keeping them."""

        def skip(record: Record) -> bool:
            nonlocal count
            self.checksum.update(to_json(record))
            count -= 1
            return count > 0

        if count:
            await self._pass_records(skip)

    async def read_records(self, max_records: int, max_bytes: int) -> tuple[list[Record], list[bytes]]:
        """Return copies of the next records and their JSON texts, until a limit is reached; none at the end."""
        copies = list[Record]()
        encoded = list[bytes]()
        size = 0

        def keep(record: Record) -> bool:
            nonlocal size
            encoded.append(_encode_record(record))
            copies.append(dict(record))  # the source may fill the same dict again
            size += len(encoded[-1])
            return len(copies) < max_records and size < max_bytes

        await self._pass_records(keep)

        # The copies are shallow, so a list or a dict inside a record may have changed since it was yielded.
        if list(map(to_json, copies)) != encoded:
            raise Permanent("read_records changes a value after yielding it; yield a copy", code="plugin")
        self.checksum.update(b"".join(encoded))
        return copies, encoded

    async def _pass_records(self, take: Callable[[Record], bool]) -> None:
        """Call `take` with each next record, until it returns False or the records end."""
        records = self._records
        if isinstance(records, AsyncGenerator):
            async for record in records:
                if not take(record):
                    break
            return

        # One call takes many records, because a switch between the threads costs more than a record does.
        def pass_plain_records() -> None:
            for record in records:
                raise_if_cancelled()
                if not take(record):
                    break

        await self._call_in_thread(pass_plain_records)

    async def aclose(self) -> None:
        """Close the generator, so that it releases its files and connections."""
        records = self._records
        self._records = iter(())
        if isinstance(records, AsyncGenerator):
            await records.aclose()
        elif isinstance(records, Generator):
            await self._call_in_thread(records.close)

    async def _call_in_thread(self, function: Callable[[], _T]) -> _T:
        return await call_in_thread(self._source, "read_records", function)


def _encode_record(record: object) -> bytes:
    if not isinstance(record, dict):
        raise Permanent(f"read_records yields a {type(record).__name__}; yield one dict per row", code="plugin")
    try:
        return to_json(record)
    except (TypeError, UnicodeError) as error:
        raise Permanent(f"a value cannot be stored ({error}); convert it in read_records", code="plugin") from None


class Sink(Plugin[OptionsT]):
    """Stores the records of a shard together with its position. `open`, `write` and `commit` are required.

    One instance serves one shard or one `publish`. If your system cannot store positions, subclass `AppendSink`.
    For anything more, such as `collect diff` or erasure, also inherit a class of the module `capabilities`.

    Attributes:
        effect: How often a record is stored if nodes die.
        is_append_only: It never takes a record back, as a queue, a webhook or a log. In mode "upsert" its consumers
            keep the last record of each key.
        refuses_at_commit: `commit` may raise `RecordsRefused`. The node then keeps records until they are committed.
        upserts_by_default: If it can upsert, an incremental task without `mode` does so with the key of the source.
        mirrors_changes: In mode "upsert" it follows the actions and keys of the module `changes`. See `Flushable`.
        publishes_changes: It turns the history of a source that `captures_changes` into events; see `changes`.
        removes_rows: In mode "upsert" it deletes the rows of a batch that `removes`, or marks them if `on_delete` is
            "soft_delete". If its table has rows from elsewhere, it warns instead; see `tables.explain_kept_rows`.
        keeps_bookmarks: It is `Verifiable`, and stores the cursors of a job with its rows; see the module `bookmarks`.
        stages_runs: Unless it upserts, records are invisible until `publish`, and a later run discards them.
        separates_streams: The sink keeps records apart by `Batch.stream`, so its options need no `{stream}`.
        separates_sites: It honours `PluginContext.scope`. A sink that can replace or mirror needs it to be used by a
            task with `sites`.
        stream_options: The options in which the sink itself replaces `{stream}` by `Batch.stream`, if the node cannot.

    """

    modes: ClassVar[frozenset[str]] = frozenset({"append"})
    effect: ClassVar[Effect] = Effect.EXACTLY_ONCE
    is_append_only: ClassVar[bool] = False
    refuses_at_commit: ClassVar[bool] = False
    upserts_by_default: ClassVar[bool] = True
    mirrors_changes: ClassVar[bool] = False
    publishes_changes: ClassVar[bool] = False
    removes_rows: ClassVar[bool] = False
    keeps_bookmarks: ClassVar[bool] = False
    stages_runs: ClassVar[bool] = False
    separates_streams: ClassVar[bool] = False
    separates_sites: ClassVar[bool] = False
    stream_options: ClassVar[tuple[str, ...]] = ()

    def __init_subclass__(cls, **keywords: Any) -> None:
        super().__init_subclass__(**keywords)
        wrap_plain_methods(cls)

    @abstractmethod
    @may_block
    async def open(self, context: SinkContext) -> Checkpoint:
        """Prepare to write one shard, and return its last committed checkpoint: `Checkpoint()` for a new shard."""

    @abstractmethod
    @may_block
    async def write(self, batch: Batch) -> None:
        """Accept a batch, to be stored by the next commit.

        Raises:
            RecordError: To refuse one record. Raise it before you accept any record of the batch. The node makes the
                record a dead letter, and writes the rest of the batch again.
            RecordsRefused: To refuse several records in the same way.

        """

    @abstractmethod
    @may_block
    async def commit(self, expected: Position, to: Checkpoint) -> None:
        """Store the written records and the checkpoint `to` atomically, if the stored position is still `expected`.

        An empty stream is one batch with a schema and no records. Its commit leads from position None to None.

        Raises:
            PositionMoved: The stored position is another one. Discard the uncommitted records first.
            WriterFenced: The same, if the system lets only one writer of a shard commit.

        """

    @may_block
    async def publish(self, run: RunSummary) -> None:
        """Make the records of finished shards visible. Must be idempotent: it may run twice, on any node."""

    @may_block
    async def check_batch(self, batch: Batch) -> None:
        """Raise the same `RecordError` as `write`, but store nothing. Finds the dead letters of a node that died."""

    @staticmethod
    def choose_column(options: OptionsT, field: Field) -> Field | None:
        """Return the column that the sink would create for a field, for `collect try`. None: it has no columns."""
        return None

    @property
    def needs_commit(self) -> bool:
        """Whether the sink holds as many uncommitted records as it can. The node then commits at once."""
        return False

    @staticmethod
    def is_case_sensitive(options: OptionsT) -> bool:
        """Tell whether streams whose names differ only in case get different places. If not, one gets a suffix."""
        return False

    @may_block
    async def shutdown(self) -> None:
        """Release all resources, and discard uncommitted records. It may be called twice."""


class AppendSink(Sink[OptionsT], RoutesChanges):
    """A sink for a system that stores no positions, such as a queue or a webhook. Only `write` is required.

    `write` must not return before the records are delivered. A sink that buffers them must deliver them in `commit`.
    After a crash the shard resumes at its last reported position, so the last records may be written twice.

    Attributes:
        shard: The shard whose records the sink takes. Set by `open`.

    """

    effect = Effect.AT_LEAST_ONCE
    is_append_only = True
    upserts_by_default = False  # each run would send the records at the cursor again
    shard: SinkContext

    @classmethod
    async def create_change_sink(cls, create_sink: Callable[[str], Awaitable[Any]], *, is_shared: bool) -> Sink | None:
        """Give each table an instance of its own, unless all have the same options."""
        return None if is_shared else _TableRouter(create_sink, typed=cls.typed)

    @may_block
    async def open(self, context: SinkContext) -> Checkpoint:
        """Store `shard`, and return the position that the shard has last reported to the mesh."""
        self.shard = context
        return Checkpoint(context.resume)

    @may_block
    async def commit(self, expected: Position, to: Checkpoint) -> None:
        """Do nothing, because `write` has delivered the records."""


class _TableRouter(AppendSink[Any]):
    """Writes each batch to the sink of its table, which is opened with its first records."""

    def __init__(self, create_sink: Callable[[str], Awaitable[Sink]], *, typed: bool) -> None:
        self._create_sink = create_sink
        self._sinks = dict[str, Sink]()
        self.typed = typed  # type: ignore[misc]  # it depends on the sinks

    async def write(self, batch: Batch) -> None:
        if not batch.records:
            return
        if batch.stream not in self._sinks:
            self._sinks[batch.stream] = await self._create_sink(batch.stream)
            await self._sinks[batch.stream].open(self.shard)
        await self._sinks[batch.stream].write(batch)

    async def commit(self, expected: Position, to: Checkpoint) -> None:
        for sink in self._sinks.values():
            await sink.commit(expected, to)

    @property
    def needs_commit(self) -> bool:
        return any(sink.needs_commit for sink in self._sinks.values())

    async def shutdown(self) -> None:
        async with contextlib.AsyncExitStack() as stack:
            while self._sinks:
                stack.push_async_callback(self._sinks.popitem()[1].shutdown)


class Transform(Plugin[OptionsT]):
    """Changes records between source and sink. Only `apply` is required. It may run again on the same records.

    Attributes:
        new_fields: Stream -> the fields that go to the sinks for the first time. The run shows them, and later runs
            find them in `InternalContext.known_fields`. To add one, assign a new dict; never change the old one.
        tracks_origins: If the given batch has `origins`, `apply` returns new ones: for each record of the result, the
            index of the given record that it was made of. The node needs them to follow updates and deletes. Without
            this attribute, it calls `apply` once for each changed row.
        runs_in_thread: Set it in `initialize` if `apply` may wait, or compute for long without the interpreter lock.
            The node then calls it in a thread, so that other tasks go on. Otherwise it is called in the event loop.
        is_cancelled: The node sets it if the job ends while `apply` runs in a thread. `apply` may then raise any
            exception, to save work.

    """

    new_fields: dict[str, list[str]] = {}
    tracks_origins: ClassVar[bool] = False
    runs_in_thread: bool = False
    is_cancelled: bool = False

    @abstractmethod
    def apply(self, batch: Batch) -> Batch:
        """Return a changed batch with the same positions. Must not modify the given batch or its records.

        To refuse records, return them in `rejected`, or raise `RecordError` for one. The given batch has no `rejected`
        and no `dropped`, because what the source left out is already counted.
        """

    def apply_to_keys(self, batch: Batch) -> Batch | None:
        """Transform records that have only some fields, to find the keys of rows that must be deleted.

        Return the fields that follow from the given ones alone, with `origins`, and apply no filter. The default, None,
        means that this is unknown. The node then calls `apply` with None in the other fields and ignores its errors. If
        that gives no record, it takes the key to be unchanged. It checks the outcome against each row that it stores.
        """
        return None

    @staticmethod
    def source_field(options: OptionsT, field: str, /) -> str:
        """Return the name that a field had before this transform; "" if it is new or if that is unknown.

        The node calls it at submit, to check that the fields which a sink needs still exist.

        Raises:
            LookupError: No record has the field afterwards. The text gives the reason, such as "a transform drops".

        """
        return ""

    @staticmethod
    def trace_key(options: OptionsT, stream: str, field: str, source_type: Type, /) -> str:
        """Return the name that a column of the primary key has after this transform.

        Return "" if the column may no longer identify a record: it is dropped or masked, a cast may make two values
        equal, or one record becomes several. This is the default. Sinks then upsert only with a `key` from the task
        file. `source_type`: the type that the column has in the source.
        """
        return ""

    @staticmethod
    def describe_names(options: OptionsT, /) -> TransformNames:
        """Tell which fields the options name, so that the node can check them before a record is written."""
        return TransformNames()

    def list_received_fields(self, batch: Batch) -> list[str]:
        """List the fields of a batch under the names that the options use for them."""
        return list_batch_fields(batch)

    @staticmethod
    def trace_visible_field(options: OptionsT, field: str, /) -> str:
        """Return the name of a field after this transform; "" if it hides any part of it, or if that is unknown.

        A dead letter shows only the fields that stay visible up to the last transform that hides one.
        """
        return ""

    @staticmethod
    def list_verbatim_fields(options: OptionsT, /) -> list[str]:
        """List the fields whose spelling matters to a `typed` transform, for example because it hashes them.

        A source that infers its types then gives the JSON number 17 as it is, and not as 17.0 in a column of floats.
        """
        return []


async def read_source(source: Source[Any], context: PluginContext, options: Any) -> AsyncGenerator[Batch, None]:
    """Yield all batches of a new source with these options, and shut it down. `context`: that of the sink."""
    await source.initialize(replace(context, options=options))
    try:
        request = CollectRequest(task="", run="")
        shards = await source.plan(request)
        request = replace(request, schema=source.schema)
        for shard in shards:
            reading = CollectContext(
                request=request, shard=shard, batch_records=BATCH_RECORDS, batch_bytes=BATCH_BYTES, accepts_columns=True
            )
            async with contextlib.AsyncExitStack() as stack:
                batches = source.collect(reading)
                if isinstance(batches, AsyncGenerator):
                    stack.push_async_callback(batches.aclose)
                async for batch in batches:
                    yield batch
    finally:
        await source.shutdown()


_CAPABILITIES: dict[type, Sequence[type[Capability]]] = {Source: SOURCE_CAPABILITIES, Sink: SINK_CAPABILITIES}


def find_fault(plugin: object, base: type) -> str | None:
    """Explain why a node would refuse this plugin class, and how to fix it. None: it would accept it.

    `base`: `Source`, `Sink` or `Transform`.
    """
    if not (isinstance(plugin, type) and issubclass(plugin, Plugin) and base in plugin.__mro__):
        return f"it is not a {base.__name__}; make it a subclass of collect_node.plugin.{base.__name__}"
    if plugin.__abstractmethods__:
        return f"it lacks {', '.join(sorted(plugin.__abstractmethods__))}; add it, or check its spelling"
    if not issubclass(plugin.Options, PluginOptions):
        return "its Options must be a subclass of collect_node.plugin.PluginOptions"
    if not plugin.Options.__struct_config__.forbid_unknown_fields:
        return "its Options lack forbid_unknown_fields=True, so misspelt options would go unnoticed"
    if _needs_arguments(plugin):
        return "its __init__ must take no arguments; use self.options in the other methods instead"

    capabilities = _CAPABILITIES.get(base, ())
    contracts = [RecordSource if issubclass(plugin, RecordSource) else base]
    contracts += [capability for capability in capabilities if issubclass(plugin, capability)]
    return find_undeclared_capability(plugin, capabilities) or _find_wrong_method(plugin, contracts)


def _needs_arguments(plugin: type[Any]) -> bool:
    constructors: tuple[object, ...] = (plugin.__init__, plugin.__new__, type(plugin).__call__)
    if constructors == (object.__init__, object.__new__, type.__call__):
        return False  # `inspect` is slow to parse the signature of a built-in
    try:
        inspect.signature(plugin).bind()
    except TypeError:
        return True
    return False


def find_undeclared_capability(plugin: type, capabilities: Iterable[type[Capability]]) -> str | None:
    """Explain which of these capabilities the plugin implements without inheriting it. None: there is none."""
    members = set(dir(plugin))
    for capability in capabilities:
        names = [name for name in list_methods(capability) if name in members]
        if names and not issubclass(plugin, capability):
            return (
                f"it defines {', '.join(names)}, which the node calls only in a subclass of {capability.__name__}; "
                f"add collect_node.plugin.{capability.__name__} to its base classes, or choose another name"
            )
    if issubclass(plugin, Source) and plugin.captures_changes != issubclass(plugin, FollowsLog):
        return "it sets captures_changes; add collect_node.plugin.FollowsLog to its base classes instead"
    return None


@functools.cache
def _list_declarations(contract: type) -> Sequence[tuple[str, Any]]:
    return inspect.getmembers(contract, inspect.isroutine)


def _is_generator(method: Callable[..., Any]) -> bool:
    function = inspect.unwrap(method)
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def _find_wrong_method(plugin: type, contracts: Iterable[type]) -> str | None:
    """Find a method that the node could not call, such as a coroutine where its base class has a plain function."""
    methods = dict(inspect.getmembers(plugin, inspect.isroutine))
    declarations = [member for contract in contracts for member in _list_declarations(contract)]
    for name, declared in declarations:
        method = methods.get(name, declared)
        if runs_in_thread(method):
            continue
        is_async = is_asynchronous(method)
        if name in ("collect", "read_records", "read_rows", "read_copy", "preview_table"):
            if is_async:
                return f"its {name} must use `yield`"
        elif is_asynchronous(declared) and _is_generator(method):
            return f"its {name} must return its result, and not use `yield`"
        elif is_async != is_asynchronous(declared):
            return f"its {name} must be {'a plain `def`' if is_async else 'an `async def`'}"
    return None
