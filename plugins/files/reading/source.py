"""Plans the runs of file collectors and reads their shards. Subclasses know the format.

Shards are parts of a unit, cut exactly between records, or bundles of small units. A range run has shards for each
slice of the range, and each shard keeps the rows of its slice. If there are several slices, the plan reads all units
once, to find where the rows of each slice begin and end.

The plan fixes how much of a plain file is read. A shard never reads past its `end`, so the file may grow meanwhile.

New data. The plan of an incremental or range run notes how far each file is read. The next run reads files without
a note, and what was added to the end of the others. So a row that comes late is collected whatever its date. If a
file was replaced, the next incremental run reads it again and keeps the rows above the cursor.
"""

import asyncio
import bisect
import contextlib
import functools
import itertools
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from decimal import Decimal
from operator import itemgetter
from pathlib import Path
from typing import Annotated, Any, ClassVar, TypeVar

import msgspec

from collect_node.plugin import (
    Batch,
    CollectContext,
    CollectRequest,
    Dropped,
    Permanent,
    PluginContext,
    PluginOptions,
    Record,
    Rejected,
    Retryable,
    ShardPlan,
    Source,
    Stream,
    ordering,
)
from collect_node.plugin.options import (
    InvalidOption,
    MaybeSecret,
    OptionProblem,
    PluginUsage,
    about,
    check_headers,
    report_ignored,
)
from collect_node.plugin.tree import is_pattern
from plugins.files.reading.casts import kind_of
from plugins.files.reading.seen_files import Unread, unread
from plugins.files.reading.shards import (
    Segment,
    bundles,
    content_of,
    fixed,
    flags_of,
    nothing_of,
    parts_of,
    shard,
)
from plugins.files.stores.address import check_address, hosts_of, is_url, place_of
from plugins.files.stores.bucket import S3
from plugins.files.stores.compression import READABLE, Compression, Unsupported, codec_by_suffix, detect_codec
from plugins.files.stores.inputs import Packing, Place, Unit, unfinished, unit_of, units
from plugins.files.writing.partitions import (
    add_partition_values,
    convert_integer_columns,
    flag_integer_columns,
    parse_folders,
)
from plugins.formats import check_layouts
from plugins.selection import Sample, Selection, layout_of, range_slices, selection_of

PART = 32 << 20
"""Bytes of a shard if the run asks for no number of shards: a few seconds of work."""
MAX_SHARDS = 1024
MIN_SLICES_TO_SCAN = 3
"""With at least this many slices, it pays to scan each whole unit during planning."""
SCAN_BYTES = (1 << 13, 1 << 22)
"""Bytes between two marks of that scan: the minimum, and the total for all slices. A slice may read one such interval
too much at each end.
"""
MOST_SPANS = 8
"""The most pieces of one file that a slice reads. A file may hold several series in a row that cover the same times."""
AT_ONCE = 200
"""Rows that are parsed before they become records. 2,000 overflow a core's cache and are a fifth slower."""
BATCH = 500
"""Records of a batch, unless the format or the task overrides it. More do not fit into that cache either."""
SAMPLE = 200
"""Records sampled to learn a file's fields and types."""
MOST_KNOWN = 100_000
"""Files whose ends a task remembers. Each costs some 50 bytes in the ledger, and in the message that starts a run."""

Result = TypeVar("Result")
Choose = Callable[[Sample], Selection | None]
"""Decides which records a reader keeps. It is given a function that returns the first values of a field in the unit.
"""


class FileOptions(PluginOptions, kw_only=True):
    path: Annotated[
        str,
        about(
            "The file, below a root. Several files: use `*`, `?`, `[ ]` and `**`. Or an address such as "
            "`s3://bucket/data/*.csv` or `https://example.org/data.csv`.",
            "data/*.csv.gz",
        ),
    ]
    compression: Annotated[
        Compression, about("`auto` decides by the suffix, otherwise by the first bytes.", "gzip")
    ] = "auto"
    member: Annotated[str, about("The members of a zip archive to read.", "*.csv")] = ""
    file_field: Annotated[
        str, about("A field for the name of the file, without the fixed folders in `path`.", "file")
    ] = ""
    hive_partitioning: Annotated[
        bool, about("Add a field for each folder in the path that has a name like `country=DE`.", False)
    ] = True
    formats: Annotated[
        dict[str, str],
        about(
            "How dates and numbers are written, by field: a format of `strptime`, `epoch`, `epoch_ms`, `1.234,5` or "
            "`1,234.5`. By default detected from the first values.",
            {"day": "%d.%m.%Y", "price": "1.234,5"},
        ),
    ] = {}
    stream: Annotated[str, about("A label for the records.", "weather")] = ""
    headers: Annotated[
        dict[str, MaybeSecret],
        about("Headers of the requests, if `path` is a URL.", {"Authorization": {"secret": "FILES_TOKEN"}}),
    ] = {}
    s3: S3 | None = None

    def __post_init__(self) -> None:
        check_address(self.path, ("s3", "https", "http"))
        check_headers(self.headers)
        check_layouts(self.formats)
        if self.compression != "auto":
            return
        try:
            codec_by_suffix(self.path.partition("?")[0] if is_url(self.path) else self.path)
        except Unsupported as error:
            raise InvalidOption("path", str(error), allowed=READABLE, remedy=error.remedy) from None

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:
        if self.headers and not self.path.startswith(("http://", "https://")):
            yield report_ignored("headers", "unless path is an http or https URL")
        if self.s3 is not None and not self.path.startswith("s3://"):
            yield report_ignored("s3", "unless path begins with s3://")
        if self.member and not self._may_be_zip():
            yield report_ignored("member", "unless the file is a zip archive", 'set compression = "zip"')
        for name in self.formats.keys() - {usage.field} - self._parsed_fields():
            yield report_ignored(
                "formats",
                f"on {name!r}, which is neither converted to a date or a number nor the field of a range or cursor",
                "convert the field with types and formats in the transform fields",
            )

    def _may_be_zip(self) -> bool:
        if self.compression != "auto":
            return self.compression == "zip"
        name = self.path.partition("?")[0] if self.path.startswith("http") else self.path
        suffix = name.rpartition(".")[2]
        return suffix.lower() == "zip" or is_pattern(suffix)

    def _parsed_fields(self) -> set[str]:
        """The fields that the source itself converts to dates or numbers."""
        return set()


class Chunk(msgspec.Struct):
    """What a reader returned. `scanned`: records read, 0 at the end. `size`: their bytes. `ignored`: the input that is
    not a record, counted by reason.
    """

    records: list[Record] = []
    rejected: list[Rejected] = []
    dropped: list[Dropped] = []
    ignored: dict[str, int] = {}
    scanned: int = 0
    size: int = 0

    def ignore(self, reason: str, count: int = 1) -> None:
        self.ignored[reason] = self.ignored.get(reason, 0) + count


class Reader:
    """Reads the records of one segment in order. Subclasses know the format.

    `position`: after the last record read. `selection`: which records to keep; None: all.
    """

    at_once = AT_ONCE
    """Records that are parsed together."""
    selection: Selection | None = None
    structs = False
    """Whether records may be structs."""
    position = 0
    _end: int | None = None
    """Where the segment ends, if positions count records."""
    _mean = 200.0
    """Bytes of a record."""

    def __init__(self, unit: Unit) -> None:
        self._name = unit.name
        self._life = contextlib.ExitStack()

    def close(self) -> None:
        self._life.close()

    def take(self, most: int, size: int) -> Chunk:
        """Read until about `most` records or `size` bytes, whichever comes first."""
        chunk = Chunk()
        while chunk.size < size and (left := most - len(chunk.records)) > 0:
            count = max(1, min(self.at_once, left, int((size - chunk.size) / self._mean)))
            if self._end is not None:
                count = min(count, self._end - self.position)
            scanned, held = chunk.scanned, chunk.size
            if count > 0:
                self._read(count, chunk)
            if chunk.scanned == scanned:
                break
            self._mean = max(1.0, (self._mean + (chunk.size - held) / (chunk.scanned - scanned)) / 2)
        return chunk

    def _read(self, count: int, chunk: Chunk) -> None:
        """Add up to `count` records to the chunk, and move the position. Adds nothing at the end."""
        raise NotImplementedError

    def _keep(self, records: list[Record], chunk: Chunk) -> None:
        """Add the records that the segment selects."""
        if self.selection is not None:
            records, dropped = self.selection.kept(records)
            chunk.dropped += dropped
        chunk.records += records

    @property
    def _reports(self) -> bool:
        """Whether to report what cannot be read. If several shards read the same records, only one reports."""
        return self.selection is None or self.selection.reports


class PartitionReader(Reader):
    """Adds the values of partition folders to the records of another reader.

    `field`: the field by which `choose` selects records. If it is a partition column, the other reader does not see
    it, so the records are selected here.
    """

    def __init__(
        self,
        open_reader: Callable[[Choose | None], Reader],
        values: Record,
        choose: Choose | None,
        field: str,
    ) -> None:
        self._open_reader, self._values = open_reader, values
        self._selects = choose is not None and field in values
        if choose is not None and self._selects:
            self.selection = choose(self._sample)
            self._reader = open_reader(None)
            self._reader.selection = Selection(field, None, reports=self._reports)
        else:
            self._reader = open_reader(choose)
            self.selection = self._reader.selection
        self.position = self._reader.position

    def close(self) -> None:
        self._reader.close()

    def take(self, most: int, size: int) -> Chunk:
        chunk = self._reader.take(most, size)
        self.position = self._reader.position
        chunk.dropped += add_partition_values(chunk.records, self._values)
        if self._selects:
            records, chunk.records = chunk.records, []
            self._keep(records, chunk)
        return chunk

    def _sample(self, field: str) -> list[Any]:
        with contextlib.closing(self._open_reader(None)) as reader:
            records = reader.take(SAMPLE, 1 << 20).records
        add_partition_values(records, self._values)
        return ordering.get_column(records, field)


class FileSource(Source):
    """Everything a file collector needs except the format. Subclasses implement `_reader` and `_cuts`."""

    modes = frozenset({"full", "incremental", "range"})
    counted_positions = True
    Options: ClassVar[type[Any]] = FileOptions
    suffixes: tuple[str, ...] = ()
    """The file suffixes that identify this format."""
    default_batch_records = BATCH
    """Records of a batch."""
    counted = False
    """Whether positions are numbers of records in plain files too, because the format has no lines."""
    typed = False
    """Whether the format has numbers. Partition columns are then integers if all their values are."""
    tracks_changes = True
    """How far the plan reads each file; see `plugins.files.reading.seen_files`."""

    def __init__(self) -> None:
        self._open: list[Place] = []
        self._column_flags = ""

    @staticmethod
    def list_paths(options: FileOptions) -> tuple[str, ...]:
        return () if is_url(options.path) else (options.path,)

    @staticmethod
    def list_hosts(options: FileOptions) -> list[str]:
        return hosts_of(options.path, options.s3)

    @staticmethod
    def check_file(options: FileOptions, file: Path) -> None:
        """Raises InvalidOption if the file is packed in an unsupported way; OSError if it cannot be read."""
        if options.compression != "auto":
            return
        with file.open("rb", buffering=0) as stream:
            first = stream.read(16)
        try:
            detect_codec(file.name, first)
        except Unsupported as error:
            raise InvalidOption("path", str(error), allowed=READABLE, remedy=error.remedy) from None

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._clock = context.clock
        self._place = await place_of(context)
        self._open.append(self._place)
        self._distant = is_url(context.options.path)
        self._packing = Packing(
            compression=context.options.compression,
            member=context.options.member,
            suffixes=self.suffixes,
            encoding=getattr(context.options, "encoding", "utf-8"),
            counted=self.counted,
        )

    async def check_connection(self) -> None:
        """Raises CollectError if there is no file, or if the first one cannot be read."""
        await asyncio.to_thread(self._first)

    async def discover(self) -> list[Stream]:
        """All files together, with the types that the values of the first records fit in."""
        records = await asyncio.to_thread(self._first)
        names = dict.fromkeys(itertools.chain.from_iterable(records))
        fields = {name: kind_of(record.get(name) for record in records) for name in names}
        return [Stream(name=self.options.path, fields=fields)]

    def _first(self) -> list[Record]:
        """The first records of the first file that has any."""
        inputs = units(self._place, self._packing)
        flags = self._flag_columns(inputs)
        for unit in inputs:
            reader = self._open_segment(Segment(unit), None, "", flags)
            try:
                if found := reader.take(SAMPLE, 1 << 20).records:
                    return found
            finally:
                reader.close()
        return []

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        return await asyncio.to_thread(self._plan, request)

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        """The batches of the shard. If the shard selects rows, a batch may hold none and only move the position."""
        position = context.resume
        bundle, most = isinstance(context.shard.end, list), context.batch_records
        segments, flags = self._segments(context), flags_of(context.shard)
        bound = context.request.range or context.request.since
        field = bound.field if bound else ""
        while found := await self._do(next, segments, None):
            number, segment = found
            reader = await self._do(self._open_segment, segment, self._choose(context), field, flags)
            reader.structs = context.accepts_structs and reader.selection is None and not self.options.file_field
            try:
                while (chunk := await self._do(reader.take, most, context.batch_bytes)).scanned:
                    end = [number, reader.position] if bundle else reader.position
                    yield self._batch(chunk, position, end, segment.unit.label, reader.selection)
                    position = end
                    del chunk  # the next one takes its place in the cache
                    await asyncio.sleep(0)
            finally:
                reader.close()
            await self._do(self._check_unchanged, segment)
            if (
                context.request.mode == "incremental"
                and segment.unit.plain
                and await self._do(unfinished, segment.unit, segment.end)
            ):
                left = Dropped("the last line has no end yet; the next run reads it", expected=True)
                yield Batch(self.options.stream, [], position, position, dropped=[left])

    async def shutdown(self) -> None:
        for place in self._open:
            place.close()

    async def _do(self, work: Callable[..., Result], *arguments: Any) -> Result:
        """Call a function that reads. For remote files it runs in a thread, because it blocks."""
        return await asyncio.to_thread(work, *arguments) if self._distant else work(*arguments)

    def _open_segment(self, segment: Segment, choose: Choose | None, field: str, flags: str) -> Reader:
        """A reader whose records include the partition columns. `field`: the field by which `choose` selects."""
        values = self._partition_values(segment.unit, flags) if self.options.hive_partitioning else {}
        open_reader = functools.partial(self._reader, segment)
        return PartitionReader(open_reader, values, choose, field) if values else open_reader(choose)

    def _partition_values(self, unit: Unit, flags: str) -> Record:
        return convert_integer_columns(parse_folders(unit), flags)

    def _flag_columns(self, inputs: Sequence[Unit]) -> str:
        return flag_integer_columns(inputs) if self.typed and self.options.hive_partitioning else ""

    def _reader(self, segment: Segment, choose: Choose | None) -> Reader:
        """Open the segment. Raises CollectError."""
        raise NotImplementedError

    def _cuts(self, segment: Segment, wanted: int) -> list[int]:
        """Positions between records: the start of the first record, about `wanted - 1` cuts, the end."""
        raise NotImplementedError

    def _end(self, unit: Unit) -> int:
        """Where the records of a plain file end."""
        return unit.size

    def _choose(self, context: CollectContext) -> Choose | None:
        request, flags = context.request, flags_of(context.shard)
        if request.range is None and request.since is None:
            return None
        reports = request.range is None or "r" in flags
        return lambda sample: selection_of(context, sample, self.options.formats, reports=reports, new="n" in flags)

    def _batch(self, chunk: Chunk, start: Any, end: Any, label: str, selection: Selection | None) -> Batch:
        high = selection.high(chunk.records) if selection is not None else None
        if field := self.options.file_field:
            for record in chunk.records:
                record[field] = label
        ignored = (Dropped(reason, count, expected=True) for reason, count in chunk.ignored.items())
        return Batch(
            stream=self.options.stream,
            records=chunk.records,
            start=start,
            end=end,
            bytes=chunk.size,
            rejected=chunk.rejected,
            dropped=[*chunk.dropped, *ignored],
            max_cursor=high,
        )

    # ---- planning

    def _plan(self, request: CollectRequest) -> list[ShardPlan]:
        found = units(self._place, self._packing)
        self._column_flags = self._flag_columns(found)
        wanted = request.hints.get("shards")
        size = sum(unit.size for unit in found) / wanted if wanted else PART
        if request.mode == "full":
            return self._shards([self._whole(unit) for unit in found], size)
        new, replaced, _ = self._unread(found, request.source_state)
        if request.range is None:
            plans = self._shards(replaced, size)
            return plans + self._shards(new, size, first=len(plans), flags="n")
        plans = []
        if request.ranges or not request.source_state:
            plans = self._slices(request.range.field, range_slices(request), found, size)
        late = self._shards(new, size, first=len(plans), flags="nr") if request.source_state else []
        return plans + late

    def _whole(self, unit: Unit) -> Segment:
        return fixed(unit, None, self._end(unit) if unit.plain else None)

    def _unread(self, found: list[Unit], notes: Mapping[str, Any]) -> Unread:
        """What no earlier run has read, and what was replaced since, or may have been."""
        result = unread(found, notes, self._end_of_lines, self._behind)
        self.source_state = result.notes
        if len(notes) + len(self.source_state) > MOST_KNOWN:
            raise Permanent(
                f"path {self.options.path!r}: more than {MOST_KNOWN:,} files were read; collect the next ones with a "
                "new task, from another folder or with a longer name in the path",
                code="too-many-files",
            )
        return result

    def _behind(self, unit: Unit, size: int) -> int | None:  # noqa: ARG002 -- for subclasses
        """The position after the first `size` unpacked bytes of a packed unit; None: the format cannot tell."""
        return None

    def _end_of_lines(self, unit: Unit) -> int:
        """Where the records of a plain file end, without a last line that somebody may still be writing."""
        return self._end(unit)

    def _shards(
        self,
        segments: Sequence[Segment],
        size: float,
        *,
        first: int = 0,
        flags: str = "",
        covers: tuple[Any, Any] | None = None,
    ) -> list[ShardPlan]:
        """Shards of about `size` bytes. `first`: the number of the first one."""
        groups: list[list[Segment]] = []
        for large, neighbours in itertools.groupby(segments, lambda segment: 2 * segment.size > size):
            some = list(neighbours)
            groups += ([part] for one in some for part in self._parts(one, size)) if large else bundles(some, size)
        return [
            shard(number, group, flags=flags + self._column_flags, covers=covers, mean=size)
            for number, group in enumerate(groups, first)
        ]

    def _parts(self, segment: Segment, size: float) -> Iterator[Segment]:
        unit = segment.unit
        if unit.file.whole:
            yield segment
            return
        wanted = min(max(round(segment.size / size), 1), MAX_SHARDS) if size else 1
        if not unit.plain and (wanted == 1 or segment.start is not None):
            yield segment
            return
        for start, end in itertools.pairwise(self._cuts(segment, wanted)):
            yield fixed(unit, start, end)

    def _slices(self, field: str, slices: list[tuple[Any, Any]], found: list[Unit], size: float) -> list[ShardPlan]:
        whole = [self._whole(unit) for unit in found]
        parts = [whole] * len(slices)
        if len(slices) >= MIN_SLICES_TO_SCAN:
            parts = [[] for _ in slices]
            for segment in whole:
                for inner, (start, end) in self._spans(segment, field, slices):
                    parts[inner].append(fixed(segment.unit, start, end))
        plans: list[ShardPlan] = []
        for number, covers in enumerate(slices):
            some = parts[number] or [nothing_of(found[0])]  # a part without rows is covered too
            plans += self._shards(some, size, first=len(plans), flags="" if number else "r", covers=covers)
        return plans

    def _spans(
        self, segment: Segment, field: str, slices: list[tuple[Any, Any]]
    ) -> Iterator[tuple[int, tuple[int, int]]]:
        """For each slice that has rows in the segment, the positions between which they lie, in up to `MOST_SPANS`
        pieces. A packed file is unpacked from its beginning for each piece, so it gets only one piece.
        """
        finder = SliceFinder(field, slices, self.options.formats)
        reader = self._open_segment(segment, finder.choose, field, self._column_flags)
        most = MOST_SPANS if segment.unit.plain else 1
        size = max(SCAN_BYTES[0], SCAN_BYTES[1] // max(16, len(slices)))
        first = reader.position
        spans: dict[int, list[tuple[int, int]]] = {}
        try:
            while (chunk := reader.take(AT_ONCE, size)).scanned:
                touched = finder.take()
                if chunk.rejected:
                    touched.add(0)  # the first slice reports the unreadable records
                for index in touched:
                    known = spans.setdefault(index, [])
                    joined = known and (known[-1][1] == first or len(known) == most)
                    known.append((known.pop()[0] if joined else first, reader.position))
                first = reader.position
        finally:
            reader.close()
        for index in sorted(spans):
            yield from ((index, span) for span in spans[index])

    # ---- shards

    def _segments(self, context: CollectContext) -> Iterator[tuple[int, Segment]]:
        """The segments that the shard still has to read, with their numbers."""
        resume = context.resume
        at, position = resume if isinstance(resume, list | tuple) else (0, resume)
        for number, (content, start, end) in enumerate(parts_of(context.shard)):
            if number >= at:
                resumed = position is not None and number == at
                segment = self._find(content, position if resumed else start, end)
                if resumed and segment.unit.file.whole:
                    raise self._changed()
                yield number, segment

    def _find(self, content: str, start: int | None, end: int | None) -> Segment:
        try:
            unit = unit_of(self._place, self.options.path, self._packing, content.partition("-")[0])
        except Permanent as error:
            if error.code != "source-missing":
                raise
            raise Retryable(f"path {self.options.path!r}: the file is gone", code=error.code) from None
        if unit is None:
            raise self._changed()
        segment = Segment(unit, start, end, content)
        self._check_unchanged(segment)
        return segment

    def _check_unchanged(self, segment: Segment) -> None:
        """Raises Permanent if a plain file was replaced after the plan. It may have grown."""
        if segment.content != content_of(segment.unit, segment.end):
            raise self._changed()

    def _changed(self) -> Permanent:
        return Permanent(
            f"path {self.options.path!r}: the file is gone, or may have changed since the run was planned; submit the "
            "task again",
            code="source-changed",
        )


class SliceFinder:
    """Finds the slices of a range to which values belong."""

    def __init__(self, field: str, slices: list[tuple[Any, Any]], layouts: Mapping[str, str]) -> None:
        self._field, self._layouts = field, layouts
        self._slices = sorted((*ordering.parse_bounds(*ends), index) for index, ends in enumerate(slices))
        self._seen: set[Any] = set()
        self._known: dict[Any, int | None] = {}

    def choose(self, sample: Sample) -> Selection:
        """A selection that keeps nothing and notes all values."""
        self._domain = self._slices[0][0][0]
        read = layout_of(self._field, self._domain, sample, self._layouts).read
        self._read = ordering.adapt_parser(self._domain, read)
        return Selection(self._field, self._note)

    def take(self) -> set[int]:
        """The indexes of the slices that contain any of the values since the last call.

        The first slice reports the values that cannot be compared.
        """
        if len(self._known) > ordering.MAX_CACHED_VALUES:
            self._known.clear()
        found = {self._slice_of(value) for value in self._seen}
        self._seen.clear()
        return {index for index in found if index is not None}

    def _note(self, value: Any) -> bool:
        self._seen.add(value if isinstance(value, str | int | float | Decimal) else None)
        return False

    def _slice_of(self, value: Any) -> int | None:
        key = (type(value), value)
        if key not in self._known:
            self._known[key] = self._search(self._read(value))
        return self._known[key]

    def _search(self, key: ordering.SortKey | None) -> int | None:
        if key is None or key[0] != self._domain:
            return 0
        at = bisect.bisect_right(self._slices, key, key=itemgetter(0)) - 1
        _, high, index = self._slices[at]
        return index if at >= 0 and key < high else None
