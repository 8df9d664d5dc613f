"""Turns the records and states that a program prints into batches.

A state is part of the position, so a sink stores it only together with all records before it. After an interruption the
program starts from the stored state. It then repeats the records that came after that state. The position holds their
count and digest. If both match, the repeated records are skipped. If they differ, the program starts once more and
nothing is skipped. So no record is lost, and a program that repeats itself exactly gives each record once.
"""

import asyncio
import codecs
import contextlib
import fnmatch
import hashlib
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Iterator, Mapping, Sequence
from typing import Annotated, Any, NamedTuple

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
from plugins.bridges.process import Call, Process, ProgramOptions
from plugins.http.body import decode

LARGEST_STATE = 256 << 10
"""Bytes. A state is part of a fact, and no fact may be larger than 1 MiB."""
NEAR = 10.0
"""The run starts within this many seconds after `warm_up`."""
_SORTED = msgspec.json.Encoder(order="deterministic")
"""Some taps print the fields in a different order at each start."""
_KINDS = {"integer": "integer", "number": "number", "boolean": "boolean", "object": "json", "array": "json"}
_FORMATS = {"date-time": "timestamp", "date": "date"}


class Row(NamedTuple):
    stream: str
    record: Record | Rejected


class State(NamedTuple):
    value: Any


class Checkpoint(msgspec.Struct, array_like=True):
    """A position. `batch`: counts the batches. `state`: as JSON. `rows`, `digest`: cover the rows after the state."""

    batch: int = 0
    state: str = "null"
    rows: int = 0
    digest: str = ""
    done: bool = False


class _Batcher:
    """Cuts the output of one process into batches. `skip`: how many of the coming rows are already stored."""

    def __init__(self, context: CollectContext, at: Checkpoint) -> None:
        self._position, self._size = context.resume, context.batch_records
        self._at = msgspec.structs.replace(at)
        self._hash = hashlib.blake2b(digest_size=12)
        self._batch: Batch | None = None
        self.skip = at.rows
        self.differs = False

    def cut(self, items: Iterable[Row | State | None]) -> Iterator[Batch]:
        for item in items:
            if isinstance(item, Row):
                yield from self._add(item)
            elif item is not None and not self.skip:
                self._keep(item)
            if self.differs:
                return
        if self._batch is not None:
            yield self.close()

    def close(self, *, done: bool = False) -> Batch:
        batch, self._batch, at = self._open(""), None, self._at
        at.batch, at.digest, at.done = at.batch + 1, self._hash.hexdigest(), done
        self._position = batch.end = list(msgspec.structs.astuple(at))
        return batch

    def _open(self, stream: str) -> Batch:
        self._batch = self._batch or Batch(stream, [], self._position, None)
        return self._batch

    def _add(self, row: Row) -> Iterator[Batch]:
        batch = self._batch
        if batch and (batch.stream != row.stream or len(batch.records) + len(batch.rejected) >= self._size):
            yield self.close()
        self._hash.update(data := _SORTED.encode(row))
        if self.skip:
            self.skip -= 1
            self.differs = not self.skip and self._hash.hexdigest() != self._at.digest
            return
        batch = self._open(row.stream)
        self._at.rows += 1
        batch.bytes += len(data)
        if isinstance(row.record, Rejected):
            batch.rejected = [*batch.rejected, row.record]
        else:
            batch.records.append(row.record)

    def _keep(self, state: State) -> None:
        data = to_json(state.value)
        if len(data) > LARGEST_STATE:
            raise Permanent(
                f"the state of the program is larger than {LARGEST_STATE >> 10} KiB; collect fewer streams in one task",
                code="program",
            )
        if data.decode() != self._at.state:  # the same state would bring the same rows again
            self._at.state, self._at.rows = data.decode(), 0
            self._hash = hashlib.blake2b(digest_size=12)
            self._open("")


class ProgramSource(Source):
    """The base class of all source bridges. A protocol adds `call` and `understand`.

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

    async def call(self, state: Any) -> Call:
        """How to start the program from this state. None: from the beginning."""
        raise NotImplementedError

    def understand(self, message: Record | Rejected, process: Process) -> Row | State | None:
        """What a line of its output means."""
        raise NotImplementedError

    def ended(self) -> None:
        """The program has ended without an error. Raise a CollectError if its output was not complete."""

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        at = _start(context)
        while not at.done:
            batcher = _Batcher(context, at)
            async with contextlib.aclosing(self._run(at.state, batcher)) as batches:
                async for batch in batches:
                    batch.stream = batch.stream or next(iter(self.fields), "records")
                    batch.fields = self.fields.get(batch.stream, {})
                    yield batch
            if not (batcher.skip or batcher.differs):
                return
            self.context.log("the program gives other records now, so some may come twice", records=at.rows)
            at.rows = 0

    async def _run(self, state: str, batcher: _Batcher) -> AsyncGenerator[Batch, None]:
        call = await self.call(from_json(state))
        async with Process(self.context, call) as process:
            async for lines in process.lines():
                for batch in batcher.cut(self.understand(read(line), process) for line in lines if line.strip()):
                    yield batch
                if batcher.differs:
                    return
        self.ended()
        if not batcher.skip:
            yield batcher.close(done=True)


class CatalogOptions(ProgramOptions, kw_only=True):
    streams: Annotated[
        list[str], about("The streams to collect. `*` matches any text. By default all.", ["orders", "user*"])
    ] = msgspec.field(default_factory=list)
    catalog_ttl: Annotated[
        float,
        about(
            "Seconds to cache the catalog. Runs start sooner, but may miss new fields for that long.",
            3600,
            ge=0,
        ),
    ] = 0.0


class CatalogSource(ProgramSource):
    """A program with a catalog of streams. A protocol also adds `discovery`, `read_catalog` and `describe`."""

    def discovery(self) -> Call:
        raise NotImplementedError

    async def read_catalog(self, process: Process) -> list[Record]:
        """The entries of the catalog. May raise LookupError, TypeError or ValueError."""
        raise NotImplementedError

    def describe(self, entry: Record) -> Stream:
        raise NotImplementedError

    async def discover(self) -> list[Stream]:
        return [self.describe(entry) for entry in await self.catalog()]

    async def warm_up(self) -> None:
        """A run starts the program twice. Only discovery can happen early, because the second start reads records."""
        if self.options.catalog_ttl:
            await self.catalog()
        else:
            async with asyncio.timeout(NEAR):
                await self._fresh_catalog(self.discovery(), NEAR)

    async def catalog(self) -> list[Record]:
        key = self._key(call := self.discovery())
        if cached := await self.context.cache.get("catalog", [key]):
            return list(from_json(cached[key]))
        return await self._fresh_catalog(call, self.options.catalog_ttl)

    def _key(self, call: Call) -> str:
        return to_json([self.options.program, self.options.catalog_ttl, call]).decode()

    async def _fresh_catalog(self, call: Call, ttl: float) -> list[Record]:
        async with Process(self.context, call) as process:
            try:
                entries = await self.read_catalog(process)
            except (LookupError, TypeError, ValueError):
                entries = []
        if not entries:
            raise Permanent(f"{process.name} lists no streams; check plugin, program and config", code="program")
        if ttl:
            await self.context.cache.put("catalog", {self._key(call): to_json(entries)}, ttl=ttl)
        return entries

    def matching(self, entries: Sequence[Record], option: str, patterns: Iterable[str]) -> list[Record]:
        """The entries whose names match. Raises Permanent if a pattern of this option matches none."""
        named = {self.describe(entry).name: entry for entry in entries}
        chosen: set[str] = set()
        for pattern in patterns:
            if not (names := fnmatch.filter(named, pattern)):
                raise Permanent(
                    f"{option}: {self.options.program} has no stream {pattern!r}; choose from: {', '.join(named)}",
                    code="source-missing",
                )
            chosen.update(names)
        return [entry for name, entry in named.items() if name in chosen]


def _start(context: CollectContext) -> Checkpoint:
    if context.resume is not None:
        return msgspec.convert(context.resume, Checkpoint)
    since = context.request.since
    match None if since is None else since.value:
        case [int(), str(state), int(), str(), bool()]:
            return Checkpoint(state=state)
        case own:  # none yet, or a user has set the state as the program prints it
            return Checkpoint(state=to_json(own).decode())


def read(line: bytes) -> Record | Rejected:
    """The JSON object in a line. Python programs print NaN and Infinity, which become null."""
    message = messages.read(line, "json")
    if isinstance(message, Rejected):
        with contextlib.suppress(ValueError, RecursionError):
            if isinstance(lenient := decode(line.removeprefix(codecs.BOM_UTF8)), dict):
                return lenient
    return message


def stray(line: Rejected, process: Process) -> Row | None:
    """Handle a line outside the protocol. A damaged message becomes a dead letter; other text is a log line."""
    if line.raw.lstrip().startswith("{") or '"RECORD"' in line.raw:
        return Row("", line)
    process.note(line.raw)
    return None


def kinds(schema: Mapping[str, Any]) -> dict[str, str]:
    """Field -> type, for the fields of a JSON Schema that have one type besides null."""
    found = {}
    for name, field in (schema.get("properties") or {}).items():
        named = field.get("type", []) if isinstance(field, dict) else []
        match [one for one in (named if isinstance(named, list) else [named]) if one != "null"]:
            case ["string"]:
                found[name] = _FORMATS.get(field.get("format"), "text")
            case [str(one)] if one in _KINDS:
                found[name] = _KINDS[one]
    return found
