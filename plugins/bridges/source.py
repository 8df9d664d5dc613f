"""Turns the records and states that a program prints into batches.

A state is part of the position, so a sink stores it only together with all records before it. After an interruption the
program starts from the stored state. It then repeats the records that came after that state. The position holds their
count and digest. If both match, the repeated records are skipped. If they differ, the program starts once more and
nothing is skipped. So no record is lost, and a program that repeats itself exactly gives each record once.
"""

import abc
import asyncio
import codecs
import contextlib
import fnmatch
import hashlib
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Iterator, Mapping, Sequence
from typing import Annotated, Any, NamedTuple, TypeVar, cast

import msgspec

from collect_node.plugin import (
    Batch,
    CollectContext,
    Effect,
    Permanent,
    PluginContext,
    Record,
    Rejected,
    Source,
    Stream,
)
from collect_node.plugin.exact_json import from_json, to_json
from collect_node.plugin.options import about
from plugins import messages
from plugins.bridges.process import Invocation, ProgramOptions, ProgramProcess
from plugins.http.body import decode_json

MAX_STATE_BYTES = 256 << 10
"""Bytes. A state is part of a fact, and no fact may be larger than 1 MiB."""
WARM_LEAD_SECONDS = 10.0
"""The run starts within this many seconds after `warm_up`."""
_SORTED = msgspec.json.Encoder(order="deterministic")
"""Some taps print the fields in a different order at each start."""
_KINDS = {"integer": "integer", "number": "number", "boolean": "boolean", "object": "json", "array": "json"}
_FORMATS = {"date-time": "timestamp", "date": "date"}
OptionsT = TypeVar("OptionsT", bound=ProgramOptions)


class RecordMessage(NamedTuple):
    stream: str
    record: Record | Rejected


class StateMessage(NamedTuple):
    value: Any


class ProgramCheckpoint(msgspec.Struct, array_like=True):
    """A position. `batch`: counts the batches. `state`: as JSON. `rows`, `digest`: cover the rows after the state."""

    batch: int = 0
    state: str = "null"
    rows: int = 0
    digest: str = ""
    done: bool = False


class _Batcher:
    """Cuts the output of one process into batches. `skip`: how many of the coming rows are already stored."""

    def __init__(self, context: CollectContext, checkpoint: ProgramCheckpoint) -> None:
        self._position, self._size = context.resume, context.batch_records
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
        batch, self._batch, checkpoint = self._ensure_batch(""), None, self._checkpoint
        checkpoint.batch, checkpoint.digest, checkpoint.done = checkpoint.batch + 1, self._hash.hexdigest(), done
        self._position = batch.end = list(msgspec.structs.astuple(checkpoint))
        return batch

    def _ensure_batch(self, stream: str) -> Batch:
        self._batch = self._batch or Batch(stream, [], self._position, None)
        return self._batch

    def _add_record(self, row: RecordMessage) -> Iterator[Batch]:
        batch = self._batch
        if batch and (batch.stream != row.stream or len(batch.records) + len(batch.rejected) >= self._size):
            yield self.close_batch()
        self._hash.update(data := _SORTED.encode(row))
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
            self._checkpoint.state, self._checkpoint.rows = data.decode(), 0
            self._hash = hashlib.blake2b(digest_size=12)
            self._ensure_batch("")


class ProgramSource(Source[OptionsT]):
    """The base class of all source bridges.

    `fields`: stream -> field -> type, as far as the program has reported them.
    """

    modes = frozenset({"full", "incremental"})
    effect = Effect.AT_LEAST_ONCE
    resumes_last_run = True
    deterministic = False
    operational_options = frozenset({"timeout", "catalog_ttl"})

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self.fields: dict[str, dict[str, str]] = {}

    @abc.abstractmethod
    async def build_invocation(self, state: Any) -> Invocation:
        """Return how to start the program from this state. None: from the beginning."""

    @abc.abstractmethod
    def interpret_message(
        self, message: Record | Rejected, process: ProgramProcess
    ) -> RecordMessage | StateMessage | None:
        """Return the record or state that a line of its output holds, if any."""

    def check_output_complete(self) -> None:
        """Raise a CollectError if the program has ended without an error, but its output was not complete."""

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        checkpoint = _load_checkpoint(context)
        while not checkpoint.done:
            batcher = _Batcher(context, checkpoint)
            async with contextlib.aclosing(self._run_program(checkpoint.state, batcher)) as batches:
                async for batch in batches:
                    batch.stream = batch.stream or next(iter(self.fields), "records")
                    batch.fields = self.fields.get(batch.stream, {})
                    yield batch
            if not (batcher.skip or batcher.differs):
                return
            self.context.log("the program gives other records now, so some may come twice", records=checkpoint.rows)
            checkpoint.rows = 0

    async def _run_program(self, state: str, batcher: _Batcher) -> AsyncGenerator[Batch, None]:
        invocation = await self.build_invocation(from_json(state))
        async with ProgramProcess(self.context, invocation) as process:
            async for lines in process.read_lines():
                for batch in batcher.split_batches(
                    self.interpret_message(parse_message(line), process) for line in lines if line.strip()
                ):
                    yield batch
                if batcher.differs:
                    return
        self.check_output_complete()
        if not batcher.skip:
            yield batcher.close_batch(done=True)


class CatalogOptions(ProgramOptions, kw_only=True):
    streams: Annotated[
        list[str], about("The streams to collect. `*` matches any text. By default all.", ["orders", "user*"])
    ] = msgspec.field(default_factory=list)
    catalog_ttl: Annotated[
        float,
        about("Seconds to cache the catalog. Runs start sooner, but may miss new fields for that long.", 3600, ge=0),
    ] = 0.0


CatalogOptionsT = TypeVar("CatalogOptionsT", bound=CatalogOptions)


class CatalogSource(ProgramSource[CatalogOptionsT]):
    """A program with a catalog of streams."""

    @abc.abstractmethod
    def build_discovery_invocation(self) -> Invocation: ...

    @abc.abstractmethod
    async def read_catalog(self, process: ProgramProcess) -> list[Record]:
        """Read the entries of the catalog. May raise LookupError, TypeError or ValueError."""

    @abc.abstractmethod
    def parse_catalog_stream(self, entry: Record) -> Stream: ...

    async def discover(self) -> list[Stream]:
        return [self.parse_catalog_stream(entry) for entry in await self.load_catalog()]

    async def warm_up(self) -> None:
        """Discover the catalog. The run's second start of the program cannot happen early, because it reads records."""
        if self.options.catalog_ttl:
            await self.load_catalog()
        else:
            async with asyncio.timeout(WARM_LEAD_SECONDS):
                await self._discover_catalog(self.build_discovery_invocation(), WARM_LEAD_SECONDS)

    async def load_catalog(self) -> list[Record]:
        key = self._build_cache_key(invocation := self.build_discovery_invocation())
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

    def match_streams(self, entries: Sequence[Record], option: str, patterns: Iterable[str]) -> list[Record]:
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
        return [entry for name, entry in named.items() if name in chosen]


def _load_checkpoint(context: CollectContext) -> ProgramCheckpoint:
    if context.resume is not None:
        return msgspec.convert(context.resume, ProgramCheckpoint)
    since = context.request.since
    match None if since is None else since.value:
        case [int(), str(state), int(), str(), bool()]:
            return ProgramCheckpoint(state=state)
        case user_state:  # none yet, or a user has set the state as the program prints it
            return ProgramCheckpoint(state=to_json(user_state).decode())


def parse_message(line: bytes) -> Record | Rejected:
    """Parse the JSON object in a line. Python programs print NaN and Infinity, which become null."""
    message = messages.decode_message(line, "json")
    if isinstance(message, Rejected):
        with contextlib.suppress(ValueError, RecursionError):
            if isinstance(lenient := decode_json(line.removeprefix(codecs.BOM_UTF8)), dict):
                return lenient
    return message


def handle_stray_line(line: Rejected, process: ProgramProcess) -> RecordMessage | None:
    """Handle a line outside the protocol. A damaged message becomes a dead letter; other text is a log line."""
    if line.raw.lstrip().startswith("{") or '"RECORD"' in line.raw:
        return RecordMessage("", line)
    process.handle_log_line(line.raw)
    return None


def parse_field_kinds(schema: Mapping[str, Any]) -> dict[str, str]:
    """Map field to type, for the fields of a JSON Schema that have one type besides null."""
    field_kinds = {}
    for name, field in (schema.get("properties") or {}).items():
        named = field.get("type", []) if isinstance(field, dict) else []
        match [type_name for type_name in (named if isinstance(named, list) else [named]) if type_name != "null"]:
            case ["string"]:
                field_kinds[name] = _FORMATS.get(field.get("format"), "text")
            case [str(type_name)] if type_name in _KINDS:
                field_kinds[name] = _KINDS[type_name]
    return field_kinds
