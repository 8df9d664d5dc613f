"""Turns the records and states that a program prints into batches.

A state is part of the position, so a sink stores it only together with all records before it. After an interruption the
program starts from the stored state. It then repeats the records that came after that state. The position holds their
count and digest. If both match, the repeated records are skipped. If they differ, the program starts once more and
nothing is skipped. So no record is lost, and a program that repeats itself exactly gives each record once.

A program with a catalog is started once for each stream, with a state of its own. Only a task that combines its streams
starts it once for all.
"""

import abc
import asyncio
import codecs
import contextlib
import fnmatch
import hashlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Iterator, Sequence
from typing import Annotated, Any, NamedTuple, TypeVar, cast

import msgspec

from collect_node._data.exact_json import from_json, to_json
from collect_node._plugin.duplicate_keys import DUPLICATE_KEY, has_lost_member
from collect_node._plugin.options import about
from collect_node.plugin import (
    Batch,
    CollectContext,
    CollectRequest,
    Effect,
    Permanent,
    PluginContext,
    Record,
    Rejected,
    Schema,
    ShardPlan,
    Source,
    Stream,
)
from plugins.bridges.process import CheckConfig, Invocation, ProgramOptions, ProgramProcess
from plugins.bridges.rotation import REFRESH_TOKEN
from plugins.http.body import decode_json
from plugins.shared.reading.states import ProgramCheckpoint, load_checkpoint
from plugins.shared.records import messages

MAX_STATE_BYTES = 256 << 10
"""Bytes. A state is part of a fact, and no fact may be larger than 1 MiB."""
WARM_LEAD_SECONDS = 10.0
"""The run starts within this many seconds after `warm_up`."""
_SORTED = msgspec.json.Encoder(order="deterministic")
"""Some taps print the fields in a different order at each start."""
RUN_CATALOG_SECONDS = 86_400.0
"""How long the streams of a run find the catalog that its plan has discovered. After that they discover it again."""
COMBINE_REMEDY = (
    "set combine_streams = true to start the program once for all streams, which then share the key and the mode "
    "of the sink"
)
OptionsT = TypeVar("OptionsT", bound=ProgramOptions)


class RecordMessage(NamedTuple):
    stream: str
    record: Record | Rejected


class StateMessage(NamedTuple):
    value: Any


class _Batcher:
    """Cuts the output of one process into batches. `skip`: how many of the coming rows are already stored."""

    def __init__(self, context: CollectContext, checkpoint: ProgramCheckpoint) -> None:
        self._position = context.resume
        self._size = context.batch_records
        self._checkpoint = msgspec.structs.replace(checkpoint)
        self._hash = hashlib.blake2b(digest_size=12)
        self._batch: Batch | None = None
        self.skip = checkpoint.rows
        self.differs = False

    def split_batches(self, items: Iterable[RecordMessage | StateMessage | None]) -> Iterator[Batch]:
        for item in items:
            if isinstance(item, RecordMessage):
                yield from self._add_record(item)
            elif item is not None and not self.skip:
                self._save_state(item)
            if self.differs:
                return
        if self._batch is not None:
            yield self.close_batch()

    def close_batch(self, *, done: bool = False) -> Batch:
        batch = self._ensure_batch("")
        self._batch = None
        checkpoint = self._checkpoint
        checkpoint.batch = checkpoint.batch + 1
        checkpoint.digest = self._hash.hexdigest()
        checkpoint.done = done
        self._position = batch.end = list(msgspec.structs.astuple(checkpoint))
        return batch

    def _ensure_batch(self, stream: str) -> Batch:
        self._batch = self._batch or Batch(stream, [], self._position, None)
        return self._batch

    def _add_record(self, row: RecordMessage) -> Iterator[Batch]:
        batch = self._batch
        if batch and (batch.stream != row.stream or len(batch.records) + len(batch.rejected) >= self._size):
            yield self.close_batch()

        data = _SORTED.encode(row)
        self._hash.update(data)
        if self.skip:
            self.skip -= 1
            self.differs = not self.skip and self._hash.hexdigest() != self._checkpoint.digest
            return

        batch = self._ensure_batch(row.stream)
        self._checkpoint.rows += 1
        batch.bytes += len(data)
        if isinstance(row.record, Rejected):
            batch.rejected = [*batch.rejected, row.record]
        else:
            cast("list[Record]", batch.records).append(row.record)

    def _save_state(self, state: StateMessage) -> None:
        data = to_json(state.value)
        if len(data) > MAX_STATE_BYTES:
            raise Permanent(
                f"the state of the program is larger than {MAX_STATE_BYTES >> 10} KiB; "
                "collect fewer streams in one task",
                code="program",
            )
        if data.decode() != self._checkpoint.state:  # the same state would bring the same rows again
            self._checkpoint.state = data.decode()
            self._checkpoint.rows = 0
            self._hash = hashlib.blake2b(digest_size=12)
            self._ensure_batch("")


class ProgramSource(Source[OptionsT]):
    """The base class of all source bridges.

    `schemas`: by stream, as far as the program has reported them.
    """

    modes = frozenset({"full", "incremental"})
    effect = Effect.AT_LEAST_ONCE
    resumes_last_run = True
    deterministic = False
    operational_options = frozenset({"timeout", "catalog_ttl", "check_config"})

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self.schemas: dict[str, Schema] = {}
        self.request = CollectRequest(task="", run="")

    @abc.abstractmethod
    async def build_invocation(self, state: Any) -> Invocation:
        """Return how to start the program from this state. None: from the beginning."""

    @abc.abstractmethod
    def interpret_message(
        self, message: Record | Rejected, process: ProgramProcess
    ) -> RecordMessage | StateMessage | None:
        """Return the record or state that a line of its output holds, if any."""

    async def check_output_complete(self) -> None:
        """Raise a CollectError if the program has ended without an error, but its output was not complete."""

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        checkpoint = load_checkpoint(context)
        self.request = context.request
        self._is_typed = context.accepts_columns
        is_empty = True
        while not checkpoint.done:
            batcher = _Batcher(context, checkpoint)
            async with contextlib.aclosing(self._run_program(checkpoint.state, batcher)) as batches:
                async for batch in batches:
                    batch.stream = self.request.stream or batch.stream or next(iter(self.schemas), "records")
                    schema = self.schemas.get(batch.stream, Schema())
                    is_empty = is_empty and not batch.records
                    # A stream without any record announces its columns before its last batch.
                    if is_empty and self.request.stream and ProgramCheckpoint(*batch.end).done:
                        yield Batch(batch.stream, [], batch.start, batch.start, schema=schema)
                    batch.schema = schema if batch.records else Schema()
                    yield batch

            # The program has repeated fewer rows than were stored, or other ones. Start it again, and skip none.
            if not (batcher.skip or batcher.differs):
                return
            self.context.log("the program gives other rows now, so some may come twice", records=checkpoint.rows)
            checkpoint.rows = 0

    async def _run_program(self, state: str, batcher: _Batcher) -> AsyncGenerator[Batch, None]:
        invocation = await self.build_invocation(from_json(state))
        async with ProgramProcess(self.context, invocation) as process:
            async for lines in process.read_lines():
                interpreted = (self._interpret_line(line, process) for line in lines if line.strip())
                for batch in batcher.split_batches(interpreted):
                    yield batch
                if batcher.differs:
                    return
        await self.check_output_complete()
        if not batcher.skip:
            yield batcher.close_batch(done=True)

    def _interpret_line(self, line: bytes, process: ProgramProcess) -> RecordMessage | StateMessage | None:
        parsed = parse_message(line, self._convert_constant)
        message = self.interpret_message(parsed, process)
        if isinstance(message, RecordMessage) and isinstance(parsed, dict) and has_lost_member(parsed, line):
            self.context.count_changed_values("any field", DUPLICATE_KEY, 1)
        return message

    def _convert_constant(self, name: str) -> str:
        """Return the JSON form of NaN or Infinity. Only a typed sink can store it as a number."""
        if not self._is_typed:
            self.context.count_changed_values(self.options.program, "NaN or infinity was stored as text", 1)
        return str(float(name))


class CatalogOptions(ProgramOptions, kw_only=True):
    streams: Annotated[
        list[str],
        about("The connector's streams to collect. `*` matches any text. By default all.", ["orders", "user*"]),
    ] = msgspec.field(default_factory=list)
    catalog_ttl: Annotated[
        float,
        about("Seconds to cache the catalog. Runs start sooner, but may miss new fields for that long.", 3600, ge=0),
    ] = 0.0
    check_config: CheckConfig = True


CatalogOptionsT = TypeVar("CatalogOptionsT", bound=CatalogOptions)


class CatalogSource(ProgramSource[CatalogOptionsT]):
    """A program with a catalog of streams."""

    stream_options = stream_filters = ("streams",)
    _catalog: list[Record] | None = None
    """The catalog that the plan of a run has discovered."""

    @abc.abstractmethod
    def build_discovery_invocation(self) -> Invocation: ...

    @abc.abstractmethod
    async def read_catalog(self, process: ProgramProcess) -> list[Record]:
        """Read the entries of the catalog. May raise LookupError, TypeError or ValueError."""

    @abc.abstractmethod
    def parse_catalog_stream(self, entry: Record) -> Stream: ...

    @abc.abstractmethod
    def has_cursor(self, entry: Record) -> bool:
        """Check whether the program can continue this stream from a state."""

    @abc.abstractmethod
    def reads_log(self, entry: Record) -> bool:
        """Check whether the stream comes from a database's log, in which all streams have one position."""

    def select_entries(self, catalog: list[Record]) -> dict[str, Record]:
        """Return the entries that the options select, by name."""
        return self.match_streams(catalog, "streams", self.options.streams or ["*"])

    async def discover(self) -> list[Stream]:
        return [self.parse_catalog_stream(entry) for entry in await self.load_catalog()]

    @staticmethod
    def has_streams(options: CatalogOptionsT) -> bool:  # noqa: ARG004 -- the contract's
        return True

    async def list_streams(self) -> list[str]:
        self._catalog = await self.load_catalog()
        self._selected = self.select_entries(self._catalog)
        self._is_catalog_shared = False
        if name := next((name for name, entry in self._selected.items() if self.reads_log(entry)), ""):
            raise self.build_shared_state_error(f"reads {name!r} from the log of a database")
        return list(self._selected)

    def build_shared_state_error(self, reason: str) -> Permanent:
        return Permanent(
            f"{self.options.program} {reason}, so it cannot run once for each stream; {COMBINE_REMEDY}", code="options"
        )

    async def describe_stream(self, name: str) -> Stream:
        if name:
            return self.parse_catalog_stream(self._selected[name])
        entries = self.select_entries(await self.load_catalog()).values()
        keys = {self.parse_catalog_stream(entry).schema.key for entry in entries}
        return Stream(name=name, schema=Schema(key=keys.pop() if len(keys) == 1 else ()))

    async def has_field(self, stream: Stream, field: str) -> bool:  # noqa: ARG002 -- the program chooses the field
        return self.has_cursor(self._selected[stream.name])

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        if self._catalog and not self._is_catalog_shared:
            value = to_json([request.run, self._catalog])
            self._is_catalog_shared = True
            await self.context.cache.put("catalog", {self._build_run_key(request): value}, ttl=RUN_CATALOG_SECONDS)
        return [ShardPlan(key="0")]

    def _build_run_key(self, request: CollectRequest) -> str:
        return request.task + self._build_cache_key(self.build_discovery_invocation())

    async def load_selection(self) -> tuple[list[Record], dict[str, Record]]:
        """Return the catalog, and the entries that this start of the program must collect."""
        request = self.request
        key = self._build_run_key(self.request)
        # If the program is started once for each stream, all starts use the catalog that the plan has cached.
        shared = await self.context.cache.get("catalog", [key]) if request.stream else {}
        run, catalog = from_json(shared[key]) if shared else (None, [])
        if run != request.run:
            catalog = await self.load_catalog()

        selected = self.select_entries(catalog)
        if request.stream:
            if request.stream not in selected:
                raise Permanent(f"{self.options.program} no longer has this stream", code="source-missing")
            selected = {request.stream: selected[request.stream]}
        self.schemas = {name: self.parse_catalog_stream(entry).schema for name, entry in selected.items()}

        is_first_increment = request.mode == "incremental" and request.since is None
        if is_first_increment and len({schema.key for schema in self.schemas.values()}) > 1:
            await self.context.alert(
                "the streams have different primary keys, but with combine_streams the sink upserts only by its own "
                "key; use one task for each key, or let the sink append"
            )
        return catalog, selected

    async def warm_up(self) -> None:
        """Discover the catalog. The run's second start of the program cannot happen early, because it reads records."""
        if REFRESH_TOKEN.search(to_json(self.options.config).decode()):
            return  # several nodes warm up at once, and the token may be valid only once
        if self.options.catalog_ttl:
            await self.load_catalog()
        else:
            async with asyncio.timeout(WARM_LEAD_SECONDS):
                await self._discover_catalog(self.build_discovery_invocation(), WARM_LEAD_SECONDS)

    async def load_catalog(self) -> list[Record]:
        invocation = self.build_discovery_invocation()
        key = self._build_cache_key(invocation)
        if cached := await self.context.cache.get("catalog", [key]):
            return list(from_json(cached[key]))
        return await self._discover_catalog(invocation, self.options.catalog_ttl)

    def _build_cache_key(self, invocation: Invocation) -> str:
        return to_json([self.options.program, self.options.catalog_ttl, invocation]).decode()

    async def _discover_catalog(self, invocation: Invocation, ttl: float) -> list[Record]:
        async with ProgramProcess(self.context, invocation) as process:
            try:
                entries = await self.read_catalog(process)
            except (LookupError, TypeError, ValueError):
                entries = []
        if not entries:
            raise Permanent(f"{process.name} lists no streams; check plugin, program and config", code="program")
        if ttl:
            await self.context.cache.put("catalog", {self._build_cache_key(invocation): to_json(entries)}, ttl=ttl)
        return entries

    def match_streams(self, entries: Sequence[Record], option: str, patterns: Iterable[str]) -> dict[str, Record]:
        """Return the entries whose names match. Raises Permanent if a pattern of this option matches none."""
        named = {self.parse_catalog_stream(entry).name: entry for entry in entries}
        chosen: set[str] = set()
        for pattern in patterns:
            if not (names := fnmatch.filter(named, pattern)):
                raise Permanent(
                    f"{option}: {self.options.program} has no stream {pattern!r}; choose from: {', '.join(named)}",
                    code="source-missing",
                )
            chosen.update(names)
        return {name: entry for name, entry in named.items() if name in chosen}


def parse_message(line: bytes, convert_constant: Callable[[str], Any] = str) -> Record | Rejected:
    """Parse the JSON object in a line. `convert_constant` gets the NaN and Infinity that Python programs print."""
    message = messages.parse_message_body(line, "json")
    if isinstance(message, Rejected):
        with contextlib.suppress(ValueError, RecursionError):
            if isinstance(lenient := decode_json(line.removeprefix(codecs.BOM_UTF8), convert_constant), dict):
                return lenient
    return message


def handle_stray_line(line: Rejected, process: ProgramProcess) -> RecordMessage | None:
    """Handle a line outside the protocol. A damaged message becomes a dead letter; other text is a log line."""
    # The line is no valid JSON, so only its text can tell whether it was meant as a message.
    if line.raw.lstrip().startswith("{") or '"RECORD"' in line.raw:
        return RecordMessage("", line)
    process.handle_log_line(line.raw)
    return None
