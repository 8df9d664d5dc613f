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

from collect_node._data.exact_json import to_json
from collect_node._data.types import Field, Schema, Type
from collect_node._data.values import count_special_numbers, to_json_value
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
from collect_node._plugin.hosts import find_addresses
from collect_node._plugin.options import PluginOptions
from collect_node.platform.installation import INTERNAL_PACKAGES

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
    """The common base class of sources, sinks and transforms.

    Subclass one of those instead, and name the class of your options in brackets, as in `Source[MyOptions]`. The node
    creates each instance without arguments, and then calls `initialize`. The first line of your class's docstring
    describes the plugin in `collect plugins`.

    Attributes:
        context: The services of the node. It is set by `initialize`.
        options: The options from the task file, with the values of secrets filled in. It is set by `initialize`.
        Options: The class of the options, which is taken from the brackets. By default the plugin has no options.
        version: The version that `collect plugins` shows. By default it is that of the package that contains the
            plugin.
        typed: Set it to true in a sink or a transform that accepts `Columns`, and values in both their Python form and
            their JSON form. By default a sink gets a list of dicts with JSON values, and a transform gets one with
            exact values such as `Decimal`.
        operational_options: The names of the options that do not affect which rows are read or written, such as
            timeouts and credentials. If the user changes only these, the task keeps its cursor and its rows. A change
            of any other option makes the task start over. `"s3.region"` names a key of a nested table, and `"url.user"`
            and `"url.parameters"` name those parts of a database URL.
        template_options: The names of the options in which the plugin itself replaces placeholders such as `{page}`.
            The plugin must refuse placeholders that it does not know. In other options that name a path, a URL or a
            table, the node refuses them all.

    """

    Options: ClassVar[type[Any]] = PluginOptions
    version: ClassVar[str | None] = None
    typed: ClassVar[bool] = False
    operational_options: ClassVar[frozenset[str]] = frozenset()
    template_options: ClassVar[frozenset[str]] = frozenset()
    context: PluginContext
    options: OptionsT

    # Not part of the public API: these are set automatically, or serve only the node and the built-in plugins.
    modes: ClassVar[frozenset[str]] = frozenset()
    """Internal. `Source` and `Sink` each declare and describe their own modes."""
    defining_options: ClassVar[frozenset[str]] = frozenset()
    """Internal. The options that decide what is read or written. If one changes, the task starts over. An option that
    is neither here nor in `operational_options` is treated like these."""
    uses_paths: ClassVar[bool] = False
    """Internal. Whether `list_paths` may return any. Set if the class defines that method."""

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
        """Prepare a new instance, before the node calls any other of its methods.

        Override it to open connections, and call `super().initialize(context)` first, which sets `self.context` and
        `self.options`.

        Args:
            context: The options of the plugin and the services of the node.

        """
        self.context = context
        self.options = context.options

    @staticmethod
    def list_paths(options: OptionsT) -> Sequence[str]:
        """List the files and folders that the plugin uses, so that the task runs only on nodes that can see them.

        Args:
            options: The options of the plugin.

        Returns:
            Paths in the form `root:relative` or `relative`, as `Roots.resolve` takes them. By default there are none.

        """
        return ()

    @staticmethod
    def list_hosts(options: OptionsT) -> Iterable[str]:
        """List the servers to which the plugin connects, so that a secret which is bound to other hosts is refused.

        Args:
            options: The options of the plugin.

        Returns:
            URLs or host names. By default, the values of the options named `url`, `host` or `endpoint`, including those
            with a prefix, such as `token_url`, and those in nested tables.

        """
        return find_addresses(options)


class Source(Plugin[OptionsT]):
    """The base class of a source that can resume reading at a position, such as an offset or a key.

    Only `collect` is required. One instance plans one run or collects one shard, which is a part of a run that one node
    reads. If your system cannot resume at a position, subclass `RecordSource` instead.

    You may define each asynchronous method with a plain `def`. The node then calls it in a thread, so it may block. All
    plain methods of an instance share one thread. An `async def` runs in the event loop, and must not block.

    Attributes:
        modes: The modes that a task may use, out of `"full"`, `"incremental"` and `"range"`. The default is only
            `"full"`.
        effect: How often a row is delivered if nodes die. The default is exactly once. It is always at least once if
            the source is not `replayable`.
        sharded: Whether a run may have several shards. It is true if the class overrides `plan` or `has_streams`.
            Otherwise a run is one shard with the key `"0"`, and may start without a call of `plan`, unless its mode is
            `"range"`.
        replayable: Set it to false if the system gives each row only once, as a queue does. The source must then
            implement `acknowledge`. Its positions must never repeat, or a sink would mistake new rows for stored ones.
        deterministic: Set it to false if reading again may give different batches, for example because they are cut by
            time. After a crash, the shard then continues at the position of its sinks, without reading the last commit
            again.
        resumes_last_run: Set it to true if each incremental run continues at the position where the last one ended,
            which it gets in `Since.value`. The task then needs no cursor field. The source must plan one shard for each
            table. If it has several tables, they run one at a time by default, and `has_field` is called with an empty
            field to ask which of them can continue.
        tracks_changes: Set it to true if the source finds out what is new from `source_state`, so that the mode
            `"incremental"` needs no cursor field. It implies `repeats_keys`.
        source_state: JSON values that `plan` may assign, to record what the plan covers of each part of the source,
            such as each file. Once the run is published, later plans find them in `CollectRequest.source_state`.
        repeats_keys: Set it to true if the source may give several versions of a row, in any order. An upsert then
            keeps the version with the highest cursor value.
        reads_tables: Set it to true if the system reports every failure as an error, as a database does. A run without
            rows may then replace earlier rows. For other sources, the task must allow that with `expect.records = 0`.
        limits_own_rate: Set it to true if the source waits for `self.context.budget.take()` before each request. The
            task's rate limit then counts requests. By default the node applies it to rows.
        default_batch_records: The number of rows in a batch, unless the task sets `limits.batch_records`. The default
            is 2,000.
        columnar: Set it to true if the source yields `Columns` whenever `CollectContext.accepts_columns` is true. Its
            batches are then much larger by default.
        declares_fields: Set it to true if the schema of each batch lists all its fields. The node then checks the field
            names in a task against that schema, instead of against a sample of the rows.
        schema: The types that `plan` may assign after it has inferred them from a sample. All shards find them in
            `CollectRequest.schema`.

    Examples:
        The position of this source is the last number that it has yielded.

        ```python
        from collect_node.plugin import Batch, PluginOptions, Source

        class SquareSource(Source[PluginOptions]):
            def collect(self, context):
                position = context.resume
                for first in range((position or 0) + 1, 21, context.batch_records):
                    numbers = range(first, 21)[: context.batch_records]
                    records = [{"id": n, "square": n * n} for n in numbers]
                    yield Batch("", records, start=position, end=numbers[-1])
                    position = numbers[-1]
        ```

    """

    modes: ClassVar[frozenset[str]] = frozenset({"full"})
    effect: ClassVar[Effect] = Effect.EXACTLY_ONCE
    sharded: ClassVar[bool] = False
    replayable: ClassVar[bool] = True
    deterministic: ClassVar[bool] = True
    resumes_last_run: ClassVar[bool] = False
    reads_tables: ClassVar[bool] = False
    tracks_changes: ClassVar[bool] = False
    repeats_keys: ClassVar[bool] = False
    limits_own_rate: ClassVar[bool] = False
    default_batch_records: ClassVar[int] = 2000
    columnar: ClassVar[bool] = False
    declares_fields: ClassVar[bool] = False
    schema: Schema = Schema()
    source_state: Mapping[str, Any] = MappingProxyType({})

    # Not part of the public API: these are set automatically, or serve only the node and the built-in plugins.
    captures_changes: ClassVar[bool] = False
    """Internal. Whether it inherits `FollowsLog`. Do not set it yourself."""
    acknowledges: ClassVar[bool] = False
    """Internal. Whether the class defines `acknowledge`. Otherwise the node saves the work around that method."""
    warms_up: ClassVar[bool] = False
    """Internal. Whether the class defines `warm_up`."""
    discovers: ClassVar[bool] = False
    """Internal. Whether the class defines `discover`."""
    offers_streams: ClassVar[bool] = False
    """Internal. Whether the class defines `has_streams`."""
    describes_streams: ClassVar[bool] = False
    """Internal. Whether the class defines `describe_stream`."""
    may_have_batch_keys: ClassVar[bool] = False
    """Internal. Whether the node must read a batch to learn the primary key. Built-in sources describe their keys."""
    compares_runs: ClassVar[bool] = False
    """Internal. Each run reads everything and compares it with the last, as a crawl does. So a full task has a state
    too, and every stream can be incremental. Set `tracks_changes` as well."""
    deduplicates_overlap: ClassVar[bool] = False
    """Internal. The source finds late rows itself, and honours `Since.lag`, so no sink needs a key for that."""
    writes_paths: ClassVar[bool] = False
    """Internal. `list_paths` names folders that it writes to, as for downloads. They need not exist."""
    counted_positions: ClassVar[bool] = False
    """Internal. The numbers in positions count bytes, records or pages, so `collect task erase` does not mistake them
    for the values of a field."""
    stream_options: ClassVar[tuple[str, ...]] = ("stream",)
    """Internal. The options that name the only stream of a task. The first that is set stands for `{stream}`."""
    stream_filters: ClassVar[tuple[str, ...]] = ()
    """Internal. The options that only select among several streams. Changing them restarts no stream."""
    planned_bytes: int | None = None
    """Internal. `plan` may set it to the size of what it covers, if reading that twice is cheap and harmless. The node
    may then collect a small run at once, without scheduling its shards."""
    highest_cursor: Any = None
    """Internal. In an incremental run, `plan` may set it to the highest value of the cursor field in the whole source.
    So may `collect`, if it has seen all records. The node warns if that is below the task's cursor."""
    unique_keys: Sequence[tuple[str, ...]] = ()
    """Internal. Before its first batch, `collect` may set it to the fields of each unique index of the table."""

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
        """Read the rows of one shard, in batches.

        The node may stop after any batch, and another node may continue from its end. The source must then yield
        exactly the remaining rows, so it needs a stable order.

        Args:
            context: The shard, the position at which to resume, and the desired size of a batch.

        Yields:
            The batches in order. The first one starts at `context.resume`, and each further one starts at the `end` of
            the previous one.

        Raises:
            Retryable: The source cannot be read now, but a later attempt may succeed.
            Permanent: A person must fix the problem.

        """

    @may_block
    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        """Split a run into shards, which several nodes can read in parallel.

        It must not write anything, and the same request must give the same plan. By default it calls
        `check_connection`, and plans one shard with the key `"0"`.

        Args:
            request: What the run asks for, including its mode and its cursor or range.

        Returns:
            Shards that together cover the request, and do not overlap.

        """
        await self.check_connection()
        return [ShardPlan(key="0")]

    @may_block
    async def check_connection(self) -> None:
        """Check that the source can be reached, and accepts the credentials. By default it does nothing.

        Raises:
            Retryable: The source cannot be reached now.
            Permanent: The options or the credentials are wrong.

        """

    @staticmethod
    def check_file(options: OptionsT, file: Path) -> None:
        """Check one of the files of `list_paths` when a task is submitted. By default it does nothing.

        The submit waits for it, so read only a few bytes.

        Args:
            options: The options of the source.
            file: The absolute path of the file.

        Raises:
            InvalidOption: The source cannot read this file with these options.

        """

    @may_block
    async def discover(self) -> list[Stream]:
        """List the tables, collections or queues that the source offers.

        Returns:
            One entry for each of them. By default the list is empty.

        """
        return []

    @staticmethod
    def has_streams(options: OptionsT) -> bool:
        """Tell whether the options select several tables, such as all tables of a database schema.

        If so, the node calls `list_streams`. It then calls `plan` of the same instance once for each table, and names
        that table in `CollectRequest.stream`. Each table has its own cursor and its own `source_state`.

        Args:
            options: The options of the source.

        Returns:
            True if each table is planned and collected separately. The default is false.

        """
        return False

    def list_selector_matches(self) -> list[SelectorMatches]:
        """Internal. Tell what each selector of the options has found since `collect` was last called."""
        return []

    @may_block
    async def list_streams(self) -> list[str]:
        """List the tables that the options select, if `has_streams` is true.

        Returns:
            The names of the tables. By default, all that `discover` finds.

        """
        return [stream.name for stream in await self.discover()]

    @may_block
    async def list_all_streams(self) -> list[str] | None:
        """Internal. Name the streams including those that the option `exclude` leaves out; None if that is unknown."""
        return None

    @may_block
    async def describe_stream(self, name: str) -> Stream:
        """Describe the fields and the primary key of a table, before any of its rows are read.

        Sinks upsert by this key, unless the task file gives them another `key`. If you do not override this method, the
        primary key in the `schema` of your batches is used instead.

        Args:
            name: The name of the table, or an empty string if the source has only one.

        Returns:
            The table with its schema. By default the schema is empty.

        """
        return Stream(name=name)

    @may_block
    async def has_field(self, stream: Stream, field: str) -> bool:
        """Tell whether a field can serve as the cursor of a table. If it cannot, the node copies that table in full.

        Args:
            stream: The table, as `describe_stream` has described it.
            field: The name of the cursor field. It is empty if the source has `resumes_last_run`.

        Returns:
            By default, true if the schema of the table has the field, or lists no fields at all.

        """
        return not stream.schema.fields or field in stream.schema.index_fields()

    @may_block
    async def warm_up(self) -> None:
        """Internal. Load drivers, sign in and fill the cache, because another instance starts a run in seconds.

        It must read no records.
        """

    @may_block
    async def acknowledge(self, position: Position) -> None:
        """Let a queue forget the rows that all sinks have committed. By default it does nothing.

        Args:
            position: The end of the last committed batch.

        """

    @property
    def needs_commit(self) -> bool:
        """Whether the source can give no more rows before the next `acknowledge`. The node then commits at once."""
        return False

    @may_block
    async def shutdown(self) -> None:
        """Close the connections and files of the source.

        It may be called twice, and may take at most 30 seconds. An error in it is reported as a warning that names the
        plugin.
        """


class RecordSource(Source[OptionsT]):
    """The base class of a source that simply yields rows, and keeps no positions of its own.

    Only `read_records` is required. To resume an interrupted run, the node reads from the beginning, and skips the rows
    that are already stored. A checksum proves that they are still the same rows. If they are not, all rows are
    delivered again, so none is lost, but some may arrive twice.

    Examples:
        ```python
        from collect_node.plugin import PluginOptions, RecordSource

        class WordOptions(PluginOptions):
            path: str

        class WordSource(RecordSource[WordOptions]):
            def read_records(self):
                with self.context.roots.resolve(self.options.path).open() as file:
                    for line in file:
                        yield {"word": line.strip()}
        ```

    """

    effect = Effect.AT_LEAST_ONCE
    deterministic = False
    counted_positions = True

    @abstractmethod
    def read_records(self) -> Iterable[Record] | AsyncGenerator[Record, None]:
        """Read all rows of the source, in the same order each time if possible.

        A plain `def` runs in a thread, and is suspended while the sinks are behind. It may also return a list. An
        `async def` runs in the event loop, and must not block.

        Yields:
            One dict for each row. Do not change a list or a dict inside a row after you have yielded it.

        Raises:
            Retryable: The source cannot be read now, but a later attempt may succeed.
            Permanent: A person must fix the problem.

        """

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        """Internal. Yield the records in batches.

        A position is [restarts, records since the last restart, their checksum].
        """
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
    """The base class of a sink that stores each row exactly once, by committing rows together with their position.

    `open`, `write` and `commit` are required. One instance writes one shard, or publishes one run. If your system
    cannot store rows and a position in one transaction, subclass `AppendSink` instead.

    You may define each asynchronous method with a plain `def`. The node then calls it in a thread, so it may block. All
    plain methods of an instance share one thread. An `async def` runs in the event loop, and must not block.

    Attributes:
        modes: The write modes that a task may use, out of `"append"`, `"upsert"` and `"replace"`. The default is only
            `"append"`.
        effect: How often a row is stored if nodes die. The default is exactly once.
        is_append_only: Set it to true if the system never takes a row back, as with a queue, a webhook or a log. In the
            mode `"upsert"`, its consumers are expected to keep the last row of each key.
        refuses_at_commit: Set it to true if `commit` may raise `RecordsRefused`. The node then keeps the rows in memory
            until they are committed.
        upserts_by_default: Whether an incremental task that names no write mode upserts by the primary key of its
            source, provided that the sink can upsert. The default is true.
        keeps_bookmarks: Set it to true if the sink is `Verifiable`, and keeps its state in a `Journal`. The cursors of
            a task are then stored with its rows.
        stages_runs: Set it to true if appended or replacing rows stay invisible until `publish`, and a later run
            discards them if they were never published.
        separates_streams: Set it to true if the sink keeps tables apart by `Batch.stream`, so that its options need no
            `{stream}`.
        separates_sites: Set it to true if the sink deletes, replaces and counts only the rows of `PluginContext.scope`.
            A task with `sites` requires this of a sink that can replace or mirror.

    Examples:
        This sink appends to an SQLite file. It keeps the position of each shard in a second table.

        ```python
        import json
        import sqlite3

        from collect_node.plugin import Checkpoint, PluginOptions, PositionMoved, Sink, to_json

        class StoreOptions(PluginOptions):
            path: str

        class StoreSink(Sink[StoreOptions]):
            def initialize(self, context):
                super().initialize(context)
                self.db = sqlite3.connect(context.roots.resolve(self.options.path))
                self.db.execute("CREATE TABLE IF NOT EXISTS records (record)")
                self.db.execute("CREATE TABLE IF NOT EXISTS shards (id PRIMARY KEY, position)")
                self.pending = []

            def open(self, context):
                self.id = f"{context.task}/{context.run}/{context.shard}"
                return Checkpoint(self.read_position())

            def write(self, batch):
                self.pending += [(to_json(record),) for record in batch.records]

            def commit(self, expected, to):
                rows = self.pending
                self.pending = []
                with self.db:
                    self.db.execute("BEGIN IMMEDIATE")
                    if self.read_position() != expected:
                        raise PositionMoved(self.read_position())
                    self.db.executemany("INSERT INTO records VALUES (?)", rows)
                    self.db.execute("REPLACE INTO shards VALUES (?, ?)", (self.id, to_json(to.position)))

            def shutdown(self):
                self.db.close()

            def read_position(self):
                row = self.db.execute("SELECT position FROM shards WHERE id = ?", (self.id,)).fetchone()
                return json.loads(row[0]) if row else None
        ```

    """

    modes: ClassVar[frozenset[str]] = frozenset({"append"})
    effect: ClassVar[Effect] = Effect.EXACTLY_ONCE
    is_append_only: ClassVar[bool] = False
    refuses_at_commit: ClassVar[bool] = False
    upserts_by_default: ClassVar[bool] = True
    keeps_bookmarks: ClassVar[bool] = False
    stages_runs: ClassVar[bool] = False
    separates_streams: ClassVar[bool] = False
    separates_sites: ClassVar[bool] = False

    # Not part of the public API: these are set automatically, or serve only the node and the built-in plugins.
    mirrors_changes: ClassVar[bool] = False
    """Internal. In mode "upsert" it follows the actions and keys of the module `changes`. See `Flushable`."""
    publishes_changes: ClassVar[bool] = False
    """Internal. It turns the history of a source that `captures_changes` into events; see `changes`."""
    removes_rows: ClassVar[bool] = False
    """Internal. In mode "upsert" it deletes the rows of a batch that `removes`, or marks them if `on_delete` is
    "soft_delete". If its table has rows from elsewhere, it calls `tables.report_kept_removals` instead."""
    keeps_mixed_types: ClassVar[bool] = False
    """Internal. It is `typed`, but stores values of several types in one field as they are."""
    stream_options: ClassVar[tuple[str, ...]] = ()
    """Internal. The options in which the sink itself replaces `{stream}` by `Batch.stream`, if the node cannot."""

    def __init_subclass__(cls, **keywords: Any) -> None:
        super().__init_subclass__(**keywords)
        wrap_plain_methods(cls)

    @abstractmethod
    @may_block
    async def open(self, context: SinkContext) -> Checkpoint:
        """Prepare to write one shard, and look up how far it has been stored.

        Args:
            context: The task, the run and the shard, with the write mode and the key.

        Returns:
            The last committed checkpoint of the shard, or `Checkpoint()` if it has none. The source resumes there.

        """

    @abstractmethod
    @may_block
    async def write(self, batch: Batch) -> None:
        """Accept a batch of rows, which the next `commit` stores.

        Args:
            batch: The rows. It may have none, for example if it only announces the schema of an empty table.

        Raises:
            RecordError: The sink refuses one row. Raise it before you accept any row of the batch. The node turns that
                row into a dead letter, and writes the rest of the batch again.
            RecordsRefused: The sink refuses several rows in the same way.

        """

    @abstractmethod
    @may_block
    async def commit(self, expected: Position, to: Checkpoint) -> None:
        """Store the rows that were written since the last commit, and the new checkpoint, in one transaction.

        First compare the stored position with `expected`, in the same transaction. If they differ, another node has
        worked on the same shard, and these rows must not be stored. The commit of an empty table leads from the
        position `None` to `None`.

        Args:
            expected: The position that the sink must have stored for this shard. It is `None` for the first commit.
            to: The checkpoint to store, which a later `open` returns.

        Raises:
            PositionMoved: The stored position is not `expected`. Discard the uncommitted rows first. The node continues
                from the stored position.
            WriterFenced: The same, in a system that lets only the newest writer of a shard commit.
            RecordsRefused: The system refuses some rows. This needs `refuses_at_commit`.

        """

    @may_block
    async def publish(self, run: RunSummary) -> None:
        """Make the rows of a run's finished shards visible. By default it does nothing.

        It is called without `open`, on any node, and possibly twice, so it must be idempotent.

        Args:
            run: The run, with its finished shards and whether it replaces earlier runs.

        """

    @may_block
    async def check_batch(self, batch: Batch) -> None:
        """Refuse the same rows as `write` would, without storing anything. By default it refuses none.

        The node uses it to find the dead letters of a node that died after a commit.

        Args:
            batch: Rows that were already committed.

        Raises:
            RecordError: `write` would refuse this row.

        """

    @staticmethod
    def choose_column(options: OptionsT, field: Field) -> Field | None:
        """Tell which column the sink would create for a field, so that `collect try` can show it.

        Args:
            options: The options of the sink.
            field: A field of the source.

        Returns:
            The column, or `None` if the sink has no columns, which is the default.

        """
        return None

    @property
    def needs_commit(self) -> bool:
        """Whether the sink holds as many uncommitted rows as it can. The node then commits at once."""
        return False

    @staticmethod
    def is_case_sensitive(options: OptionsT) -> bool:
        """Tell whether the sink keeps tables apart if their names differ only in case.

        Args:
            options: The options of the sink.

        Returns:
            True if it does. The default is false, and the node then adds a suffix to one of the names.

        """
        return False

    @may_block
    async def shutdown(self) -> None:
        """Close the connections and files of the sink, and discard the rows that were not committed.

        It may be called twice, and may take at most 30 seconds. An error in it is reported as a warning that names the
        plugin.
        """


class AppendSink(Sink[OptionsT], RoutesChanges):
    r"""The base class of a sink for a system that stores no positions, such as a queue or a webhook.

    Only `write` is required, and it must not return before the rows are stored durably. A sink that buffers rows must
    deliver them in `commit` instead. After a crash, the shard resumes at the position that it last reported to the
    mesh, so the last rows may be written twice.

    Attributes:
        shard: The task, the run and the shard whose rows the sink receives. It is set by `open`.

    Examples:
        ```python
        import os

        from collect_node.plugin import AppendSink, PluginOptions, to_json

        class LogOptions(PluginOptions):
            path: str

        class LogSink(AppendSink[LogOptions]):
            def write(self, batch):
                with self.context.roots.resolve(self.options.path).open("ab") as file:
                    file.writelines(to_json(record) + b"\n" for record in batch.records)
                    file.flush()
                    os.fsync(file.fileno())
        ```

    """

    effect = Effect.AT_LEAST_ONCE
    is_append_only = True
    upserts_by_default = False  # each run would send the records at the cursor again
    shard: SinkContext

    @classmethod
    async def create_change_sink(cls, create_sink: Callable[[str], Awaitable[Any]], *, is_shared: bool) -> Sink | None:
        """Internal. Give each table an instance of its own, unless all have the same options."""
        return None if is_shared else _TableRouter(create_sink, typed=cls.typed)

    @may_block
    async def open(self, context: SinkContext) -> Checkpoint:
        """Prepare to write one shard, and set `self.shard`. If you override it, return the result of `super().open`.

        Args:
            context: The task, the run and the shard, with the write mode and the key.

        Returns:
            A checkpoint with the position that the shard has last reported to the mesh.

        """
        self.shard = context
        return Checkpoint(context.resume)

    @may_block
    async def commit(self, expected: Position, to: Checkpoint) -> None:
        """Deliver the rows that the sink has buffered. By default it does nothing, because `write` delivers them.

        Args:
            expected: The position of the previous commit, which this kind of sink need not check.
            to: The new checkpoint, which it need not store.

        """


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
    """The base class of a transform, which changes rows between the source and the sinks.

    Only `apply` is required. It may be called again with the same rows, and must then give the same result. Unlike in a
    source or a sink, an `initialize` of your own must be an `async def`.

    Attributes:
        tracks_origins: Set it to true if `apply` returns new `Batch.origins` whenever the given batch has some. The
            node needs them to follow updates and deletes in change data capture. By default it calls `apply` once for
            each changed row instead, which is slower.
        runs_in_thread: Set it to true in `initialize` if `apply` may block, or computes for long without the
            interpreter lock. The node then calls `apply` in a thread, so that other tasks go on. By default it is
            called in the event loop.
        is_cancelled: The node sets it to true if the shard is stopped while `apply` runs in a thread. `apply` may then
            raise any exception, to save work.

    Examples:
        ```python
        from msgspec.structs import replace

        from collect_node.plugin import PluginOptions, Transform

        class TotalTransform(Transform[PluginOptions]):
            def apply(self, batch):
                records = [{**row, "total": row["price"] * row["quantity"]} for row in batch.records]
                return replace(batch, records=records)
        ```

    """

    tracks_origins: ClassVar[bool] = False
    runs_in_thread: bool = False
    is_cancelled: bool = False

    # Not part of the public API: these are set automatically, or serve only the node and the built-in plugins.
    new_fields: dict[str, list[str]] = {}
    """Internal. Stream -> the fields that go to the sinks for the first time. The run shows them, and later runs find
    them in `InternalContext.known_fields`. To add one, assign a new dict; never change the old one."""

    @abstractmethod
    def apply(self, batch: Batch) -> Batch:
        """Transform one batch of rows.

        Args:
            batch: The rows. Do not modify the batch or its rows. Its `rejected` and `dropped` are empty, because the
                node has already counted what the source left out.

        Returns:
            A new batch with the same `start` and `end`. To turn rows into dead letters, put them into its `rejected`.

        Raises:
            RecordError: The transform refuses one row, which becomes a dead letter.

        """

    def apply_to_keys(self, batch: Batch) -> Batch | None:
        """Transform rows that have only some of their fields, to find the keys of the rows that a sink must delete.

        Implement it if the transform changes keys. By default the node calls `apply` with `None` in the missing fields,
        and ignores its errors. If that gives no row, it assumes that the key is unchanged. It checks the outcome
        against each row that it stores.

        Args:
            batch: The incomplete rows.

        Returns:
            A batch with `origins`, and with the fields that follow from the given ones alone. Apply no filter to it.
            The default, `None`, means that the transform cannot tell.

        """
        return None

    @staticmethod
    def source_field(options: OptionsT, field: str, /) -> str:
        """Tell which field of the input becomes a given field of the output.

        The node calls it when a task is submitted, to check that the fields which a sink needs still exist.

        Args:
            options: The options of the transform.
            field: The name of a field after the transform.

        Returns:
            Its name before the transform. The default, an empty string, means that the field is new, or that its origin
            is unknown.

        Raises:
            LookupError: No row has this field after the transform. The text gives the reason, such as "a transform
                drops".

        """
        return ""

    @staticmethod
    def trace_key(options: OptionsT, stream: str, field: str, source_type: Type, /) -> str:
        """Tell whether a column of the primary key still identifies a row after the transform, and under which name.

        Unless all columns of the key survive, a sink can upsert only if the task file gives it a `key`.

        Args:
            options: The options of the transform.
            stream: The name of the table.
            field: The name of the column before the transform.
            source_type: The type that the column has in the source.

        Returns:
            Its name after the transform. Return an empty string, which is the default, if the column is dropped or
            masked, if a cast may make two of its values equal, or if one row becomes several.

        """
        return ""

    @staticmethod
    def describe_names(options: OptionsT, /) -> TransformNames:
        """Internal. Tell which fields the options name, so that the node can check them before it writes a record."""
        return TransformNames()

    def list_received_fields(self, batch: Batch) -> list[str]:
        """Internal. List the fields of a batch under the names that the options use for them."""
        return list_batch_fields(batch)

    @staticmethod
    def trace_visible_field(options: OptionsT, field: str, /) -> str:
        """Internal. Return the name of a field after this transform; "" if it hides any part of it, or may do so.

        A dead letter shows only the fields that stay visible up to the last transform that hides one.
        """
        return ""

    @staticmethod
    def list_verbatim_fields(options: OptionsT, /) -> list[str]:
        """Internal. List the fields whose spelling matters to a `typed` transform, for example because it hashes them.

        A source that infers its types then gives the JSON number 17 as it is, and not as 17.0 in a column of floats.
        """
        return []


async def read_source(source: Source[Any], context: PluginContext, options: Any) -> AsyncGenerator[Batch, None]:
    """Yield all batches of a new source with these options, and shut it down. `context`: the context of the sink."""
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
