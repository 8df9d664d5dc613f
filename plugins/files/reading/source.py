"""Plans the runs of file sources and reads their shards. Subclasses know the format.

Shards are parts of a file, split exactly between records, or bundles of small files. A range run has shards for each
slice of the range, and each shard keeps the rows of its slice. If there are several slices, the plan reads all files
once, to find where the rows of each slice begin and end.

If a sink upserts, the last record of a key must stay. One shard then reads all files, in the order of their names.

The plan fixes how much of a plain file is read. A shard never reads past its `end`, so the file may grow meanwhile.

New data. The plan of an incremental or range run saves how far each file is read. The next run reads the new files, and
what was appended to the others. So a row that comes late is collected whatever its date. If a file was replaced, the
next incremental run reads it again and keeps the rows above the cursor. Rows that would be appended again are a doubt.
"""

import asyncio
import bisect
import collections
import contextlib
import functools
import itertools
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Generator, Iterator, Mapping, Sequence
from decimal import Decimal
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, TypeVar

import msgspec

from collect_node._data import ordering, types
from collect_node._data.values import infer_type
from collect_node._plugin.bookmarks import LAST_RESULT_KEY
from collect_node._plugin.data import ColumnUse
from collect_node._plugin.duplicate_keys import DUPLICATE_KEY
from collect_node._plugin.evolution import MAX_FIELDS
from collect_node._plugin.faults import UNFINISHED_LINE
from collect_node._plugin.notices import NoticeText, as_note, as_warning
from collect_node._plugin.options import MaybeSecret, OptionProblem, PluginUsage, about, check_headers, report_ignored
from collect_node._plugin.outcomes import EMPTY_FILE, PARTIAL_FILE, REPEATED_FILE
from collect_node._plugin.tree import escape_name, is_pattern
from collect_node.plugin import (
    Batch,
    CollectContext,
    CollectError,
    CollectRequest,
    Columns,
    Dropped,
    Field,
    InvalidOption,
    Permanent,
    PluginContext,
    PluginOptions,
    Record,
    Rejected,
    Retryable,
    Schema,
    ShardPlan,
    Source,
    Stream,
)
from plugins.files.reading.lines import find_complete_end, find_resume_offset, find_sample_offsets
from plugins.files.reading.published import PublishedParts, is_manifest_path
from plugins.files.reading.repeated_records import RecordSamples, Repetition
from plugins.files.reading.replaced_results import SinkFolders
from plugins.files.reading.seen_files import Rereads, UnreadSegments, find_unread_segments
from plugins.files.reading.shards import (
    Segment,
    build_shard_plan,
    bundle_segments,
    identify_content,
    is_new_segment,
    make_empty_segment,
    parse_segments,
    parse_shard_flags,
    pin_segment,
    spread_evenly,
)
from plugins.files.reading.small_batches import join_small_batches
from plugins.files.stores.address import check_store, find_ignored_access, is_url, list_hosts, list_paths, open_location
from plugins.files.stores.bucket import S3
from plugins.files.stores.clouds import Azure, Gcs
from plugins.files.stores.compression import ARCHIVES, Compression, detect_codec, detect_codec_by_suffix
from plugins.files.stores.inputs import (
    InputFile,
    InputOptions,
    LocalFiles,
    NoMatchingFile,
    build_file_changed_error,
    find_input,
    has_partial_line,
    hash_text,
    inspect_file,
    list_inputs,
    translate_read_errors,
)
from plugins.files.stores.sftp import Sftp
from plugins.files.stores.uploads import CompleteFiles, UploadRules, detect_writer, may_hide_upload
from plugins.files.writing.merging import is_compacted_file
from plugins.files.writing.partitions import (
    add_partition_values,
    convert_integer_columns,
    flag_integer_columns,
    parse_partition_path,
)
from plugins.shared.options.kinds import STORE_ACCESS
from plugins.shared.options.proxy import ProxyName
from plugins.shared.reading.selection import RecordFilter, Sample, build_record_filter, choose_layout, slice_range
from plugins.shared.records.formats import check_layouts

if TYPE_CHECKING:
    import pyarrow as pa

    from plugins.files.reading.last_result import LastResult

DEFAULT_SHARD_BYTES = 32 << 20
"""Bytes of a shard if the run asks for no number of shards: a few seconds of work."""
MAX_SHARDS = 1024
MIN_SLICES_TO_SCAN = 3
"""With at least this many slices, it pays to scan each whole file during planning."""
SCAN_BYTES = (1 << 13, 1 << 22)
"""Bytes between two marks of that scan: the minimum, and the total for all slices. A slice may read one such interval
too much at each end.
"""
MAX_SPANS_PER_FILE = 8
"""The most pieces of one file that a slice reads. A file may hold several series in a row that cover the same times."""
MAX_COUNTED_BYTES = 64 << 20
"""Bytes that are read again at most, to find the line number of a rejected record."""
PARSE_ROWS = 200
"""Rows that are parsed before they become records. 2,000 overflow a core's cache and are a fifth slower."""
BATCH_RECORDS = 500
"""Records of a batch, unless the format or the task overrides it. More do not fit into that cache either."""
SAMPLE_RECORDS = 200
"""Records sampled to learn a file's fields and formats."""
SCHEMA_SAMPLE_BYTES = 1 << 20
"""Bytes from which the plan infers types, in all files together. They take about 50 ms."""
SCHEMA_SAMPLE_PLACES = 8
"""If there are fewer files than this, the sample comes from several places in each."""
MANY_FILES = 100
"""From this number on, opening all files takes a noticeable part of a small copy."""
MAX_SEEN_FILES = 100_000
"""Files whose ends a task remembers. Each costs some 50 bytes in the ledger, and in the message that starts a run."""

Result = TypeVar("Result")
FilterFactory = Callable[[Sample], RecordFilter | None]
"""Builds the filter of a reader. Its argument is a function that returns the first values of a field in the file."""


class FileOptions(PluginOptions, kw_only=True):
    path: Annotated[
        str,
        about(
            "The file, below a root. Several files: use `*`, `?`, `[ ]` and `**`. Or an address such as "
            "`s3://bucket/data/*.csv` or `https://example.org/data.csv`; also `az://`, `abfss://`, `gs://` and "
            "`sftp://`.",
            "data/*.csv.gz",
        ),
    ]
    compression: Annotated[
        Compression, about("`auto` decides by the suffix, otherwise by the first bytes.", "gzip")
    ] = "auto"
    member: Annotated[str, about("The members of a zip or tar archive to read.", "*.csv")] = ""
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
    stream: Annotated[str, about("A label for the rows.", "weather")] = ""
    headers: Annotated[
        dict[str, MaybeSecret],
        about("Headers of the requests, if `path` is a URL.", {"Authorization": {"secret": "FILES_TOKEN"}}),
    ] = {}
    params: Annotated[
        dict[str, MaybeSecret],
        about("Parameters to add to the query, if `path` is a URL.", {"token": {"secret": "FILES_TOKEN"}}),
    ] = {}
    proxy: ProxyName = ""
    min_age: Annotated[
        Annotated[float, msgspec.Meta(ge=0)] | None,
        about(
            "Seconds for which a file in a folder or on an SFTP server must be unchanged before it is read. 0 reads "
            "files as they are. By default it depends on the file.",
            300,
        ),
    ] = None
    s3: S3 | None = None
    azure: Azure | None = None
    gcs: Gcs | None = None
    sftp: Sftp | None = None

    def __post_init__(self) -> None:
        check_store(self, "https", "http")
        check_headers(self.headers)
        if self.proxy and not self.path.startswith(("http://", "https://")):
            raise InvalidOption("proxy", "can be used only if path is an http or https URL", remedy="remove it")
        check_layouts(self.formats)
        if self.compression == "auto":
            detect_codec_by_suffix(self.path.partition("?")[0] if is_url(self.path) else self.path)

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:
        for option, value in (("headers", self.headers), ("params", self.params)):
            if value and not self.path.startswith(("http://", "https://")):
                yield report_ignored(option, "unless path is an http or https URL")
        yield from find_ignored_access(self)
        if self.min_age is not None and is_url(self.path) and not self.path.startswith("sftp://"):
            yield report_ignored("min_age", "unless path is in a folder or on an SFTP server")

        if self.member and not self._may_be_archive():
            yield report_ignored(
                "member", "unless the file is a zip or tar archive", 'set compression = "zip" or "tar"'
            )

        for name in self.formats.keys() - {usage.field} - self._list_parsed_fields():
            yield report_ignored(
                "formats",
                f"on {name!r}, which is neither converted to a date or a number nor the field of a range or cursor",
                "convert the field with types and formats in the transform fields",
            )

    def _may_be_archive(self) -> bool:
        if self.compression != "auto":
            return self.compression in ARCHIVES
        name = self.path.partition("?")[0] if self.path.startswith("http") else self.path
        return detect_codec_by_suffix(name) in ARCHIVES or is_pattern(name.rpartition(".")[2])

    def _list_parsed_fields(self) -> set[str]:
        """Return the fields that the source itself converts to dates or numbers."""
        return set()


FileOptionsT = TypeVar("FileOptionsT", bound=FileOptions)


class ReadResult(msgspec.Struct):
    """The result of one read from a segment.

    Attributes:
        ignored: The input that is not a record, counted by reason.
        scanned: The number of records that were read; 0 at the end.
        size: Their bytes.
        table: The records as columns; `records` is then empty.
        doubt: What must be reported before these records are passed on.
        duplicate_keys: The number of records in which a JSON object repeats a key.

    """

    records: list[Record] = []
    rejected: list[Rejected] = []
    dropped: list[Dropped] = []
    ignored: dict[str, int] = {}
    scanned: int = 0
    size: int = 0
    table: "pa.Table | None" = None
    duplicate_keys: int = 0
    doubt: NoticeText | None = None

    def count_ignored_records(self, reason: str, count: int = 1) -> None:
        self.ignored[reason] = self.ignored.get(reason, 0) + count


class SegmentReader:
    """Reads the records of one segment in order. Subclasses know the format.

    `position`: after the last record read. `selection`: which records to keep; None: all.
    """

    parse_rows = PARSE_ROWS
    """Records that are parsed together."""
    selection: RecordFilter | None = None
    columnar = False
    """Whether records may be an Arrow table; see `_read_table`."""
    schema = Schema()
    """The fields of the records, as far as they are known. Batches carry it."""
    position = 0
    warnings: Sequence[NoticeText] = ()
    """What the user must know about how the file is read."""
    notes: list[str]
    """What the reader has chosen, or suggests. It may add more while it reads; the source removes those it reports."""
    _end: int | None
    """Where the segment ends, if positions count records."""
    _mean_record_bytes = 200.0
    _counted_lines = (0, 0)
    """A byte offset, and the number of lines before it."""

    def __init__(self, segment: Segment, options: FileOptions, make_filter: FilterFactory | None = None) -> None:
        """Open the segment. Raises CollectError. `make_filter`: decides which records to keep; None: all."""
        self.options = options
        self._input_file = segment.input_file
        self._name = segment.input_file.name
        self._end = None if segment.input_file.is_plain else segment.end
        self._exit_stack = contextlib.ExitStack()
        self.notes = []
        try:
            self._open_segment(segment, make_filter)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self._exit_stack.close()

    def prepare_output(self, context: CollectContext) -> None:
        """Choose the form of the records before a shard reads them. Subclasses may set `schema` here."""
        self.columnar = context.accepts_columns

    def read_chunk(self, max_records: int, size: int) -> ReadResult:
        """Read until about `max_records` records or `size` bytes, whichever comes first."""
        chunk = ReadResult()
        if self.columnar and self._read_table(max_records, size, chunk):
            return chunk
        return self._read_rows(max_records, size)

    def _read_rows(self, max_records: int, size: int) -> ReadResult:
        chunk = ReadResult()
        while chunk.size < size and (left := max_records - len(chunk.records)) > 0:
            count = max(1, min(self.parse_rows, left, int((size - chunk.size) / self._mean_record_bytes)))
            if self._end is not None:
                count = min(count, self._end - self.position)
            scanned = chunk.scanned
            size_before = chunk.size
            if count > 0:
                self._read_into_chunk(count, chunk)
            if chunk.scanned == scanned:
                break
            self._mean_record_bytes = max(
                1.0, (self._mean_record_bytes + (chunk.size - size_before) / (chunk.scanned - scanned)) / 2
            )
        return chunk

    def _name_line(self, offset: int, number: int, line_end: bytes) -> str:
        """Name the line that has this number, counted from a byte offset of a plain file."""
        counted, lines = self._counted_lines if self._counted_lines[0] <= offset else (0, 0)
        if offset - counted > MAX_COUNTED_BYTES:
            return f"line {number} after byte {offset}"
        if offset > counted:
            with translate_read_errors(self._name), self._input_file.file.open() as file:
                file.seek(counted)
                while counted < offset and (block := file.read(min(offset - counted, 1 << 20))):
                    counted += len(block)
                    lines += block.count(line_end)
            self._counted_lines = counted, lines
        return f"line {lines + number}"

    def _open_segment(self, segment: Segment, make_filter: FilterFactory | None) -> None:
        """Open the file with `_exit_stack`, set `selection`, and go to the start of the segment."""
        raise NotImplementedError

    def _read_into_chunk(self, count: int, chunk: ReadResult) -> None:
        """Add up to `count` records to the chunk, and move the position. Adds nothing at the end."""
        raise NotImplementedError

    def _read_table(self, max_records: int, size: int, chunk: ReadResult) -> bool:  # noqa: ARG002 -- for subclasses
        """Fill the empty chunk with `_set_selected_table`, and move the position. False: read rows instead."""
        return False

    def _set_selected_table(self, table: "pa.Table", chunk: ReadResult) -> None:
        """Give the chunk the rows that the segment selects."""
        if self.selection is not None:
            from plugins.files.reading.columns import select_rows

            table, dropped = select_rows(table, self.selection)
            chunk.dropped += dropped
        chunk.table = table

    def _add_selected_records(self, records: list[Record], chunk: ReadResult) -> None:
        """Add the records that the segment selects."""
        if self.selection is not None:
            records, dropped = self.selection.filter_records(records)
            chunk.dropped += dropped
        chunk.records += records

    @property
    def _reports_rejects(self) -> bool:
        """Whether to report what cannot be read. If several shards read the same records, only one reports."""
        return self.selection is None or self.selection.reports


class PartitionReader(SegmentReader):
    """Adds the values of partition folders to the records of another reader.

    `field`: the field by which `make_filter` selects records. If it is a partition column, the other reader does not
    see it, so the records are selected here.
    """

    def __init__(
        self,
        open_reader: Callable[[FilterFactory | None], SegmentReader],
        values: Record,
        make_filter: FilterFactory | None,
        field: str,
    ) -> None:
        self._open_reader = open_reader
        self._values = values
        self._selects = make_filter is not None and field in values
        if make_filter is not None and self._selects:
            self.selection = make_filter(self._sample_field)
            self._reader = open_reader(None)
            self._reader.selection = RecordFilter(field, None, reports=self._reports_rejects)
        else:
            self._reader = open_reader(make_filter)
            self.selection = self._reader.selection
        self.position = self._reader.position
        self.warnings = self._reader.warnings
        self.notes = self._reader.notes

    def close(self) -> None:
        self._reader.close()

    def prepare_output(self, context: CollectContext) -> None:
        self._reader.prepare_output(context)
        self.schema = self._reader.schema
        if self.schema.fields:
            own = self.schema.index_fields()
            planned = context.request.schema.index_fields()
            for name, value in self._values.items():
                own.setdefault(name, planned.get(name) or Field(name, infer_type([value]), inferred=True))
            self.schema = Schema(tuple(own.values()), self.schema.key)

    def read_chunk(self, max_records: int, size: int) -> ReadResult:
        chunk = self._reader.read_chunk(max_records, size)
        self.position = self._reader.position
        if chunk.table is not None:
            from plugins.files.reading.columns import add_partition_columns

            if (added := add_partition_columns(chunk.table, self._values)) is not None:
                chunk.table = added[0]
                chunk.dropped = chunk.dropped + added[1]
                if self._selects:
                    self._set_selected_table(chunk.table, chunk)
                return chunk

            # The nulls of a partition column have to be filled in, which is done on rows.
            chunk.records = list(Columns(chunk.table))
            chunk.table = None

        chunk.dropped += add_partition_values(chunk.records, self._values)
        if self._selects:
            records = chunk.records
            chunk.records = []
            self._add_selected_records(records, chunk)
        return chunk

    def _sample_field(self, field: str) -> list[Any]:
        with contextlib.closing(self._open_reader(None)) as reader:
            records = reader.read_chunk(SAMPLE_RECORDS, 1 << 20).records
        add_partition_values(records, self._values)
        return ordering.get_column(records, field)


class FileSource(Source[FileOptionsT]):
    """Everything a file source needs except the format. Subclasses set `Reader` and implement `_find_split_points`."""

    operational_options = STORE_ACCESS | {"headers", "min_age", "proxy"}
    defining_options = frozenset({
        "path", "compression", "member", "file_field", "hive_partitioning", "formats", "stream", "params", "s3",
        "azure", "gcs", "sftp",
    })  # fmt: skip
    modes = frozenset({"full", "incremental", "range"})
    counted_positions = True
    tracks_changes = True
    default_batch_records = BATCH_RECORDS
    list_paths = staticmethod(list_paths)
    list_hosts = staticmethod(list_hosts)
    Reader: type[SegmentReader]
    suffixes: tuple[str, ...] = ()
    """The file suffixes that identify this format."""
    counts_records = False
    """Whether positions are numbers of records in plain files too, because the format has no lines."""
    has_types = False
    """Whether the format has numbers. Partition columns are then integers if all their values are."""
    reads_manifests = False
    """Whether a sink writes this format, so that a path to its `_manifest.json` stands for the published files."""
    reads_in_thread = False
    """Whether even a local file may block a reader for long."""
    log_modes: frozenset[str] = frozenset()
    """The modes in which a local file is read while a program has it open, because logs have this format."""
    recurring_share = 0.0
    """The share of a file's records that may be in the next file too without being duplicates."""

    def __init__(self) -> None:
        self._exit_stack = contextlib.ExitStack()
        self._column_flags = ""
        self._stop = threading.Event()

    @staticmethod
    def check_file(options: FileOptions, file: Path) -> None:
        """Raise InvalidOption if the file's compression is not supported; OSError if it cannot be read."""
        if options.compression == "auto":
            with file.open("rb", buffering=0) as stream:
                detect_codec(file.name, stream.read(16))

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._loop = asyncio.get_running_loop()
        location = await open_location(context, may_be_log=bool(self.log_modes))
        self._location = self._exit_stack.enter_context(contextlib.closing(location))
        if is_manifest_path(self.options.path) and self.reads_manifests:
            if self.options.path.startswith(("http://", "https://")):
                raise Permanent(
                    "a manifest can be read from a folder, a bucket or an SFTP server, but not from a web server",
                    code="path",
                    remedy="download the folder, or name one of its files in path",
                )
            self._location = PublishedParts(self._location, context.report)
        self._input_options = InputOptions(
            compression=self.options.compression,
            member=self.options.member,
            suffixes=self.suffixes,
            encoding=getattr(self.options, "encoding", "") or "utf-8",
            counts_records=self.counts_records,
        )

    async def check_connection(self) -> None:
        """Raise CollectError if there is no file, or if the first one cannot be read."""
        if not await asyncio.to_thread(self._can_read_first_of_many):
            await asyncio.to_thread(self._sample_records)

    def _can_read_first_of_many(self) -> bool:
        """Check whether there are many local files, and the first has a record. The others need not be opened then."""
        if not isinstance(self._location, LocalFiles):
            return False
        names = self._location.match_names()
        if len(names) < MANY_FILES:
            return False

        with contextlib.suppress(CollectError):  # it may be an upload in progress, which a full listing leaves out
            file = self._location.find_file(names[0])
            return file is not None and bool(self._read_first_records(inspect_file(file, self._input_options)))
        return False

    async def discover(self) -> list[Stream]:
        """List all files as one stream, with the types of a sample."""
        return [Stream(name=self.options.path, schema=await asyncio.to_thread(self._discover_schema))]

    def _discover_schema(self) -> Schema:
        self._sample_records()  # it raises the errors that the sample ignores
        inputs = self._list_inputs()
        self._column_flags = self._flag_partition_columns(inputs)
        return self._infer_schema([self._pin_whole_file(input_file) for input_file in spread_evenly(inputs)])

    def _sample_records(self) -> list[Record]:
        return self._read_first_records(self._list_inputs())

    def _read_first_records(self, inputs: Sequence[InputFile]) -> list[Record]:
        """Return the first records of the first file that has any."""
        flags = self._flag_partition_columns(inputs)
        for input_file in inputs:
            with contextlib.closing(self._open_segment(Segment(input_file), None, "", flags)) as reader:
                if records := reader.read_chunk(SAMPLE_RECORDS, 1 << 20).records:
                    return records
        return []

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        await self._location.prepare_run(request, is_shard=False)
        return await asyncio.to_thread(self._plan_run, request)

    def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        """Yield the batches of the shard. If it selects rows, a batch may hold none and only move the position."""
        batches = self._read_segments(context)
        if not isinstance(context.shard.end, list) or self._may_block():
            return batches
        return join_small_batches(batches, max_records=context.batch_records, max_bytes=context.batch_bytes)

    async def _read_segments(self, context: CollectContext) -> AsyncGenerator[Batch, None]:
        await self._location.prepare_run(context.request, is_shard=True)
        position = context.resume
        self._set_mode(context.request)
        is_bundle = isinstance(context.shard.end, list)  # the shard has several segments
        max_records = context.batch_records
        segments = self._list_remaining_segments(context)
        flags = parse_shard_flags(context.shard)
        bound = context.request.range or context.request.since
        field = bound.field if bound else ""

        while numbered := await self._call_blocking(next, segments, None):
            number, segment = numbered
            # The flag "n" marks records that no run has read, to which the cursor does not apply.
            segment_flags = flags + "n" if is_new_segment(context.shard, number) else flags
            make_filter = self._build_filter_factory(context, segment_flags) if bound else None
            reader = await self._call_blocking(self._open_segment, segment, make_filter, field, flags)
            with contextlib.closing(reader):
                await self._call_blocking(reader.prepare_output, context)
                for warning in reader.warnings:  # a preview must show the rows that a doubt is about
                    self.context.report(as_warning(warning) if context.is_preview else warning)
                self._report_notes(reader)
                reader.schema = self._add_file_field(reader.schema)

                first = position
                while (chunk := await self._call_blocking(reader.read_chunk, max_records, context.batch_bytes)).scanned:
                    self._report_notes(reader)
                    if chunk.doubt:
                        self.context.report(as_warning(chunk.doubt) if context.is_preview else chunk.doubt)
                    if chunk.duplicate_keys:
                        self.context.count_changed_values("any field", DUPLICATE_KEY, chunk.duplicate_keys)
                    end = [number, reader.position] if is_bundle else reader.position
                    yield self._build_batch(chunk, position, end, escape_name(segment.input_file.label), reader)
                    position = end
                    del chunk  # the next one takes its place in the cache
                    await asyncio.sleep(0)
            if position is first and reader.schema.fields:  # a file without records still has columns
                yield Batch(self.options.stream, [], position, position, schema=reader.schema)

            await self._call_blocking(self._check_after_reading, segment, context.request.mode)
            # A last line without its end is left for the next run.
            may_leave_line = context.request.mode == "incremental" and segment.input_file.is_plain
            if may_leave_line and await self._call_blocking(has_partial_line, segment.input_file, segment.end):
                unfinished_line = Dropped(UNFINISHED_LINE, expected=True)
                yield Batch(self.options.stream, [], position, position, dropped=[unfinished_line])

    def _report_notes(self, reader: SegmentReader) -> None:
        while reader.notes:
            self.context.report(as_note(reader.notes.pop(0)))

    async def shutdown(self) -> None:
        self._stop.set()
        self._exit_stack.close()

    def _may_block(self) -> bool:
        return self.reads_in_thread or is_url(self.options.path)

    async def _call_blocking(self, function: Callable[..., Result], *arguments: Any) -> Result:
        """Call a function that reads. For remote files it runs in a thread, because it blocks."""
        if self._may_block():
            return await asyncio.to_thread(function, *arguments)
        return function(*arguments)

    def _open_segment(
        self, segment: Segment, make_filter: FilterFactory | None, field: str, flags: str
    ) -> SegmentReader:
        """Open a reader that adds the partition columns. `field`: the field by which `make_filter` selects."""
        values = self._parse_partition_values(segment.input_file, flags) if self.options.hive_partitioning else {}
        open_reader = functools.partial(self._open_reader, segment)
        return PartitionReader(open_reader, values, make_filter, field) if values else open_reader(make_filter)

    def _open_reader(self, segment: Segment, make_filter: FilterFactory | None = None) -> SegmentReader:
        return self.Reader(segment, self.options, make_filter)

    def _get_formats(self, planned: Schema) -> Mapping[str, str]:  # noqa: ARG002 -- for subclasses
        """Return the layouts of the fields that are not to be detected in each file."""
        return self.options.formats

    def _parse_partition_values(self, input_file: InputFile, flags: str) -> Record:
        return convert_integer_columns(parse_partition_path(input_file), flags)

    def _flag_partition_columns(self, inputs: Sequence[InputFile]) -> str:
        return flag_integer_columns(inputs) if self.has_types and self.options.hive_partitioning else ""

    def _find_split_points(self, segment: Segment, wanted: int) -> list[int]:
        """Return positions between records: the start of the first record, about `wanted - 1` cuts, the end."""
        raise NotImplementedError

    def _find_data_end(self, input_file: InputFile) -> int:
        """Return where the records of a plain file end."""
        return input_file.size

    def _build_filter_factory(self, context: CollectContext, flags: str) -> FilterFactory:
        reports = context.request.range is None or "r" in flags
        new = "n" in flags
        formats = self._get_formats(context.request.schema)
        return lambda sample: build_record_filter(context, sample, formats, reports=reports, new=new)

    def _add_file_field(self, schema: Schema) -> Schema:
        name = self.options.file_field
        if not (schema.fields and name):
            return schema
        return Schema(tuple((schema.index_fields() | {name: Field(name, types.TEXT)}).values()), schema.key)

    def _build_batch(self, chunk: ReadResult, start: Any, end: Any, label: str, reader: SegmentReader) -> Batch:
        selection = reader.selection
        field = self.options.file_field
        records: Sequence[Record] = chunk.records
        if chunk.table is None:
            max_cursor = selection and selection.find_max_cursor(records)
            if field:
                for record in records:
                    record[field] = label
        else:
            from plugins.files.reading.columns import list_field_values, set_constant

            max_cursor = selection and selection.find_max_cursor(chunk.table, list_field_values)
            records = Columns(set_constant(chunk.table, field, label) if field else chunk.table)

        ignored = (Dropped(reason, count, expected=True) for reason, count in chunk.ignored.items())
        return Batch(
            stream=self.options.stream,
            records=records,
            start=start,
            end=end,
            bytes=chunk.size,
            rejected=chunk.rejected,
            dropped=[*chunk.dropped, *ignored],
            max_cursor=max_cursor,
            schema=reader.schema,
        )

    # ---- types

    def _samples_types(self) -> bool:
        """Check whether the plan infers a schema, because the format declares none."""
        return False

    def _infer_field(self, name: str, values: list[Any], *, is_partition: bool) -> Field:  # noqa: ARG002 -- for others
        return Field(name, infer_type(values), inferred=True)

    def _plan_schema(self, request: CollectRequest, segments: Sequence[Segment]) -> None:
        if request.needs_schema and self._samples_types():
            self.schema = self._infer_schema(segments)

    def _ask_for_uses(self, request: CollectRequest | None, names: Collection[str]) -> Mapping[str, ColumnUse]:
        """Call it from a thread."""
        if not (request and request.describe_uses and names):
            return {}
        return asyncio.run_coroutine_threadsafe(request.describe_uses(names), self._loop).result()

    def _infer_schema(self, segments: Sequence[Segment]) -> Schema:
        return self._sample_columns(segments)[0]

    def _sample_columns(self, segments: Sequence[Segment]) -> tuple[Schema, Mapping[str, list[Any]]]:
        """Infer the types from a sample that is spread over the segments, and from all their partition folders.

        Also returns the sampled values of the columns in the files.
        """
        sampled = spread_evenly(segments)
        declared = dict[str, Field]()
        columns = collections.defaultdict[str, list[Any]](list)
        for segment in sampled:
            with contextlib.suppress(Permanent):  # the shard of that file reports it
                for schema, records in self._read_samples(segment, len(sampled)):
                    # A reader declares the fields that the option `types` names. Its other fields may have no value
                    # yet.
                    declared |= {field.name: field for field in schema.fields if not field.inferred}
                    _append_to_columns(records, columns)
                    columns |= {field.name: [] for field in schema.fields if field.name not in columns}
        if len(columns) > MAX_FIELDS:  # more than a sink accepts as columns
            return Schema(), {}

        in_files = set(columns)
        if self.options.hive_partitioning:
            for segment in segments:
                for name, value in self._parse_partition_values(segment.input_file, self._column_flags).items():
                    if name not in in_files:
                        columns[name].append(value)

        fields = (
            declared.get(name) or self._infer_field(name, values, is_partition=name not in in_files)
            for name, values in columns.items()
        )
        return Schema(tuple(fields)), {name: values for name, values in columns.items() if name in in_files}

    def _read_samples(self, segment: Segment, files: int) -> Iterator[tuple[Schema, list[Record]]]:
        """Yield this segment's share of the sample: all its records, or those at a few places from start to end."""
        size = SCHEMA_SAMPLE_BYTES // files
        places = SCHEMA_SAMPLE_PLACES // files
        offsets: list[int] = []
        if segment.input_file.is_plain and segment.size > size and places > 1:
            size //= places
            offsets = find_sample_offsets(segment.input_file, segment.start or 0, segment.size - size, places)
        for start in (segment.start, *offsets):
            with contextlib.closing(self._open_reader(Segment(segment.input_file, start, segment.end))) as reader:
                if start in offsets:  # it may lie inside a quoted field, whose lines are not records
                    reader.read_chunk(SAMPLE_RECORDS, size // 8)
                yield reader.schema, reader.read_chunk(size, size).records

    # ---- planning

    def _list_inputs(self, mode: str = "", last: "LastResult | None" = None) -> list[InputFile]:
        """List the inputs that are not being uploaded: for a run in this mode, or else for a sample."""
        needs: dict[str, Any] = {"": "any", "incremental": "none"}
        follows: Any = "none" if mode == "full" else "closed"
        rules = UploadRules(
            path=self.options.path,
            min_age=0 if isinstance(self._location, PublishedParts) else self.options.min_age,
            has_lines=not self.counts_records,
            need=needs.get(mode, "all"),
            follows="all" if (mode or "incremental") in self.log_modes else follows,
            has_shrunk=last.has_shrunk if last else None,
        )
        location = CompleteFiles(self._location, rules, self.context.report, self._stop)
        try:
            return list_inputs(location, self._input_options)
        except NoMatchingFile:
            if mode != "incremental":
                raise
            return []  # the files of an inbox are moved away once they are loaded

    def _set_mode(self, request: CollectRequest) -> None:
        self._input_options = msgspec.structs.replace(
            self._input_options,
            pins_remote=request.mode == "full" and self.options.min_age != 0,
        )

    def _plan_run(self, request: CollectRequest) -> list[ShardPlan]:
        self._set_mode(request)
        last = _load_last_result(request) if request.replaces_rows and LAST_RESULT_KEY in request.source_state else None
        inputs = self._list_inputs(request.mode, last)
        self._column_flags = self._flag_partition_columns(inputs)
        wanted = request.hints.get("shards")
        self.planned_bytes = sum(input_file.size for input_file in inputs)
        size = self.planned_bytes / wanted if wanted else DEFAULT_SHARD_BYTES
        if self.options.path.startswith(("http://", "https://")):  # each shard costs requests
            size = max(size, request.hints.get("shard_bytes", 0))

        if request.mode == "full":
            self._check_empty_files(request, inputs)
            return self._plan_full_run(request, inputs, size)
        if LAST_RESULT_KEY in request.source_state:  # the task had another mode, whose runs count as none
            seen_files = {key: entry for key, entry in request.source_state.items() if key != LAST_RESULT_KEY}
            request = msgspec.structs.replace(request, source_state=seen_files)
        unread = self._find_unread_data(request, inputs)
        if request.range is None:
            return self._plan_incremental_run(request, inputs, unread, size)

        # A range run reads all files for its slices, and also what was added since the last run, whatever its date.
        is_first_run = not request.source_state
        whole: list[Segment] = []
        if request.ranges or is_first_run:  # `ranges`: the parts of the range that no run has covered yet
            whole = [self._pin_whole_file(input_file) for input_file in inputs]
        self._plan_schema(request, whole or unread.new)
        plans = self._plan_slices(request.range.field, slice_range(request), whole, size) if whole else []
        if is_first_run:
            return plans
        # Flags: the records are new ("n"), and these shards report those that cannot be used ("r").
        return plans + self._plan_shards(unread.new, size, first=len(plans), flags="nr")

    def _plan_full_run(self, request: CollectRequest, inputs: Sequence[InputFile], size: float) -> list[ShardPlan]:
        whole = [self._pin_complete_lines(input_file) for input_file in inputs]
        self._plan_schema(request, whole)
        return self._plan_ordered_shard(whole) if request.needs_order else self._plan_shards(whole, size)

    def _check_empty_files(self, request: CollectRequest, inputs: Sequence[InputFile]) -> None:
        """Doubt a full run that would drop the rows of a file that is now empty. Sets `source_state`."""
        blank = [input_file for input_file in inputs if input_file.size == 0 and len(inputs) > 1]
        if not (request.replaces_rows and self._needs_last_result(inputs)):
            if blank:
                self.context.report(as_note(f"{_name_files(blank)}: zero bytes, so no rows come from there"))
            return

        from plugins.files.reading.last_result import encode_sizes

        last = _load_last_result(request)
        empty = last.find_empty_files(inputs, self._has_rows) if len(inputs) > 1 else []
        self.source_state = {LAST_RESULT_KEY: encode_sizes(inputs, empty)}
        if len(empty) == len(inputs):  # `expect.records` decides about a result without rows
            return

        remedy = "if an export has failed, repeat it and run again, and otherwise remove the file"
        if emptied := list(filter(last.has_rows_of, empty)):
            problem = f"{_name_files(emptied)}: no rows, although the last result has rows from there"
            self.context.report(EMPTY_FILE.attach(problem, remedy))

        # If the files of the last result were not saved, only a file that is older than it has surely not lost rows.
        is_unrecorded = request.last_result_at and LAST_RESULT_KEY not in request.source_state
        rewritten = [input_file for input_file in empty if not 0 < input_file.file.modified_at < request.last_result_at]
        if is_unrecorded and rewritten:
            problem = f"{_name_files(rewritten)}: no rows, and written since the last result, which may have its rows"
            self.context.report(EMPTY_FILE.attach(problem, remedy))
        elif unknown := [input_file for input_file in blank if not last.has_file(input_file)]:
            self.context.report(as_warning(f"{_name_files(unknown)}: zero bytes, so no rows come from there; {remedy}"))

    def _needs_last_result(self, inputs: Sequence[InputFile]) -> bool:
        """Check whether the next run may find one of several files empty, or meet an upload that has paused."""
        path = self.options.path
        if isinstance(self._location, PublishedParts):  # a manifest lists complete files, under new names each time
            return False
        may_be_several = len(inputs) > 1 or (is_pattern(path) and not path.startswith(("http://", "https://")))
        return may_be_several or any(may_hide_upload(input_file.file) for input_file in inputs)

    def _has_rows(self, input_file: InputFile) -> bool:
        try:
            with contextlib.closing(self._read_chunks(self._pin_whole_file(input_file))) as chunks:
                return any(records for records, _ in chunks)
        except Permanent:  # the shard of that file reports it
            return True

    def _find_unread_data(self, request: CollectRequest, inputs: Sequence[InputFile]) -> UnreadSegments:
        """Find what no run has read, report what would repeat, and set `source_state` for the next run."""
        seen_files = request.source_state
        unread = find_unread_segments(
            inputs, seen_files, self._find_complete_end, self._offset_to_position, rereads=self._choose_rereads(request)
        )
        self._check_compacted_files(request, unread.new)
        self.source_state = unread.seen_files | self._check_repeated_rows(request, inputs, unread)
        self._report_cut_lines(request, unread.cut_lines)
        self._report_unverified_files(unread.unverified_files)

        if len(seen_files) + len(self.source_state) > MAX_SEEN_FILES:
            raise Permanent(
                f"path {self.options.path!r}: more than {MAX_SEEN_FILES:,} files were read; collect the next ones with "
                "a new task, from another folder or with a longer name in the path",
                code="too-many-files",
            )
        return unread

    def _plan_incremental_run(
        self, request: CollectRequest, inputs: Sequence[InputFile], unread: UnreadSegments, size: float
    ) -> list[ShardPlan]:
        """Plan the replaced files, to which the cursor applies, and the new data, to which it does not."""
        new, replaced = unread.new, unread.replaced
        self._plan_schema(request, replaced + new)
        if request.needs_order:
            numbers = {input_file.name: number for number, input_file in enumerate(inputs)}
            segments = replaced + [msgspec.structs.replace(segment, is_new=True) for segment in new]
            return self._plan_ordered_shard(sorted(segments, key=lambda segment: numbers[segment.input_file.name]))

        plans = self._plan_shards(replaced, size)
        return plans + self._plan_shards(new, size, first=len(plans), flags="n")

    def _check_compacted_files(self, request: CollectRequest, new: Sequence[Segment]) -> None:
        """Raise Permanent if a new file may repeat the rows of files that were read, unless all sinks upsert."""
        if not (request.source_state and any(is_compacted_file(segment.input_file.name) for segment in new)):
            return
        problem = (
            f"path {self.options.path!r}: a sink with compact = true has merged its files, so rows that were collected "
            "before cannot be told from new ones"
        )
        if not request.all_sinks_upsert:
            raise Permanent(
                problem,
                code="source-compacted",
                remedy=("copy in full, upsert by a key, or turn compact off and ", self.context.refresh),
            )
        self.context.report(as_note(f"{problem}, and are collected again; to avoid that, turn compact off"))

    def _choose_rereads(self, request: CollectRequest) -> Rereads:
        """Choose which files are read again because they are too large to rule out an edit. Only an upsert can."""
        if not request.all_sinks_upsert or request.range is not None:
            return "none"
        # A log grows all the time. A cursor would keep the late rows of a grown file out, if it counted as replaced.
        return "same-size" if self.log_modes or request.since is not None else "all"

    def _report_cut_lines(self, request: CollectRequest, lines: Sequence[Segment]) -> None:
        """Report the halves of lines that an earlier run has stored as rows. Stopping would not take them back."""
        for line in filter(self._is_row, lines):
            problem = (
                f"{line.input_file.name}: an earlier run read a line before it was complete. The whole line is read "
                "now, but the sink may also have its beginning as a row"
            )
            remedy = "remove that row, and set min_age to the longest pause"
            if request.all_sinks_upsert:  # the whole line overwrites the row, unless the key was cut
                self.context.report(as_note(f"{problem} with another key; {remedy}"))
            else:
                self.context.report(msgspec.structs.replace(PARTIAL_FILE, effect="gap").attach(problem, remedy))

    def _is_row(self, line: Segment) -> bool:
        """Check whether a piece of a line was read as a record, and not as the header or as a dead letter."""
        segment = line if line.start else Segment(line.input_file, None, line.end)
        with contextlib.suppress(Permanent), contextlib.closing(self._read_chunks(segment)) as chunks:
            return any(records for records, _ in chunks)
        return False

    def _report_unverified_files(self, files: Mapping[str, bool]) -> None:
        if not files:
            return
        declare = as_note if all(files.values()) else as_warning  # only a file that has grown explains the write
        self.context.report(
            declare(
                f"{', '.join(list(files)[:5])}: written to again, and too much data to check whether rows that were "
                "collected have been edited, so only appended rows are read, also in later runs; if rows can be "
                "edited, copy in full"
            )
        )

    def _check_repeated_rows(
        self, request: CollectRequest, inputs: Sequence[InputFile], unread: UnreadSegments
    ) -> dict[str, Any]:
        """Doubt a run that would collect rows again, unless all sinks upsert. Returns entries for `source_state`."""
        folders = SinkFolders(self._location, inputs, request.source_state)
        entries = folders.make_entries()
        if request.all_sinks_upsert:
            return entries

        has_cursor = request.since is not None or request.range is not None
        samples = RecordSamples(
            request.source_state, unread, read_chunks=self._read_chunks, identify_origin=self._identify_origin
        )
        repetition = samples.find_repetition(has_cursor=has_cursor, min_share=self.recurring_share)
        manifest = next(folders.find_replaced_results(unread, has_cursor=has_cursor), "")
        has_only_new_rows = samples.has_compared and repetition is None

        if manifest and not has_only_new_rows:
            problem = f"{manifest}: files that were collected have been replaced, and their rows would be stored twice"
            self.context.report(REPEATED_FILE.attach(problem, "to avoid duplicates, copy in full or upsert by a key"))
        elif repetition is not None:
            self.context.report(_describe_repetition(repetition, is_replaced=repetition.segment in unread.replaced))
        return entries | samples.make_entry()

    def _read_chunks(self, segment: Segment) -> Generator[tuple[list[Record], int], None, None]:
        with contextlib.closing(self._open_segment(segment, None, "", self._column_flags)) as reader:
            while (chunk := reader.read_chunk(BATCH_RECORDS, 1 << 20)).scanned:
                yield chunk.records, chunk.size

    def _identify_origin(self, input_file: InputFile) -> str:
        """Identify the values that the path of a file adds to its records."""
        label = input_file.label if self.options.file_field else ""
        values = parse_partition_path(input_file) if self.options.hive_partitioning else {}
        return hash_text(repr((label, values)))

    def _pin_whole_file(self, input_file: InputFile) -> Segment:
        return pin_segment(input_file, None, self._find_data_end(input_file) if input_file.is_plain else None)

    def _pin_complete_lines(self, input_file: InputFile) -> Segment:
        """Pin a file for a full run. Of a log that a program has open, an unfinished last line is left out."""
        is_log = "full" in self.log_modes and input_file.is_plain and self.options.min_age != 0
        if is_log and detect_writer(input_file.file):
            return pin_segment(input_file, None, self._find_complete_end(input_file))
        return self._pin_whole_file(input_file)

    def _offset_to_position(self, input_file: InputFile, size: int) -> int | None:  # noqa: ARG002 -- for subclasses
        """Return the position after `size` decompressed bytes of a file, or None if the format cannot tell."""
        return None

    def _find_complete_end(self, input_file: InputFile) -> int:
        """Return where the records of a plain file end, without a last line that somebody may still be writing."""
        now = input_file.file.modified_at if detect_writer(input_file.file) else self.context.clock()
        return find_complete_end(input_file, self._find_data_end(input_file), now)

    def _plan_shards(
        self,
        segments: Sequence[Segment],
        size: float,
        *,
        first: int = 0,
        flags: str = "",
        covers: tuple[Any, Any] | None = None,
    ) -> list[ShardPlan]:
        """Plan shards of about `size` bytes. `first`: the number of the first one."""
        groups: list[list[Segment]] = []
        for large, neighbours in itertools.groupby(segments, lambda segment: 2 * segment.size > size):
            if large:
                groups += ([part] for whole in neighbours for part in self._split_segment(whole, size))
            else:
                groups += bundle_segments(neighbours, size)
        return [
            build_shard_plan(number, group, flags + self._column_flags, covers, size)
            for number, group in enumerate(groups, first)
        ]

    def _plan_ordered_shard(self, segments: Sequence[Segment]) -> list[ShardPlan]:
        flags = "n" if all(segment.is_new for segment in segments) else ""
        return [build_shard_plan(0, segments, flags + self._column_flags, None, 0)] if segments else []

    def _split_segment(self, segment: Segment, size: float) -> list[Segment]:
        input_file = segment.input_file
        wanted = min(max(round(segment.size / size), 1), MAX_SHARDS) if size else 1
        if input_file.file.unsplittable or (not input_file.is_plain and (wanted == 1 or segment.start is not None)):
            return [segment]
        points = self._find_split_points(segment, wanted)
        return [pin_segment(input_file, start, end) for start, end in itertools.pairwise(points)]

    def _plan_slices(
        self, field: str, slices: list[tuple[Any, Any]], whole: list[Segment], size: float
    ) -> list[ShardPlan]:
        parts = [whole] * len(slices)
        if len(slices) >= MIN_SLICES_TO_SCAN:
            parts = [[] for _ in slices]
            for segment in whole:
                for index, spans in self._find_slice_spans(segment, field, slices).items():
                    parts[index] += [pin_segment(segment.input_file, start, end) for start, end in spans]

        plans: list[ShardPlan] = []
        for number, covers in enumerate(slices):
            # A slice without rows needs a shard too, to count as covered.
            slice_segments = parts[number] or [make_empty_segment(whole[0].input_file)]
            plans += self._plan_shards(
                slice_segments, size, first=len(plans), flags="" if number else "r", covers=covers
            )
        return plans

    def _find_slice_spans(
        self, segment: Segment, field: str, slices: list[tuple[Any, Any]]
    ) -> dict[int, list[tuple[int, int]]]:
        """Map each slice to the positions between which its rows lie, in up to `MAX_SPANS_PER_FILE` spans.

        A compressed file gets only one span, because each would decompress it from its beginning.
        """
        finder = SliceFinder(field, slices, self._get_formats(self.schema))
        reader = self._open_segment(segment, finder.build_filter, field, self._column_flags)
        max_spans = MAX_SPANS_PER_FILE if segment.input_file.is_plain else 1
        size = max(SCAN_BYTES[0], SCAN_BYTES[1] // max(16, len(slices)))
        first = reader.position
        spans: dict[int, list[tuple[int, int]]] = {}

        with contextlib.closing(reader):
            while (chunk := reader.read_chunk(PARSE_ROWS, size)).scanned:
                touched = finder.take_seen_slices()
                if chunk.rejected:
                    touched.add(0)  # the first slice reports the unreadable records
                for index in touched:
                    known = spans.setdefault(index, [])
                    extends_last_span = known and (known[-1][1] == first or len(known) == max_spans)
                    if extends_last_span:
                        known[-1] = (known[-1][0], reader.position)
                    else:
                        known.append((first, reader.position))
                first = reader.position
        return spans

    # ---- shards

    def _list_remaining_segments(self, context: CollectContext) -> Iterator[tuple[int, Segment]]:
        """Yield the segments that the shard still has to read, with their numbers."""
        resume = context.resume
        segment_index, position = resume if isinstance(resume, list | tuple) else (0, resume)
        for number, (content, start, end) in enumerate(parse_segments(context.shard)):
            if number >= segment_index:
                resumed = position is not None and number == segment_index
                segment = self._find_segment(content, position if resumed else start, end)
                if resumed and segment.input_file.file.unsplittable:
                    raise self._build_file_changed_error()
                yield number, segment

    def _find_segment(self, content: str, start: int | None, end: int | None) -> Segment:
        try:
            input_file = find_input(self._location, self.options.path, self._input_options, content.partition("-")[0])
        except Permanent as error:
            if error.code != "source-missing":
                raise
            raise Retryable(f"path {self.options.path!r}: the file is gone", code=error.code) from None
        if input_file is None:
            raise self._build_file_changed_error()
        segment = Segment(input_file, start, end, content)
        self._check_file_unchanged(segment)
        return segment

    def _check_file_unchanged(self, segment: Segment) -> None:
        """Raise Permanent if a plain file was replaced after the plan. It may have grown."""
        if segment.content != identify_content(segment.input_file, segment.end):
            raise self._build_file_changed_error()

    def _check_after_reading(self, segment: Segment, mode: str) -> None:
        """Raise Permanent if the file was changed in place. Report what a full run misses of a file that grew."""
        self._check_file_unchanged(segment)
        before = segment.input_file.file
        # Only a local file can be checked cheaply. `stamp` is its size and the time of its last write.
        now = self._location.find_file(before.name) if before.stamp and not before.is_remote else None
        if now is None or now.inode != before.inode:  # it cannot be checked, or another file has taken its name
            return

        has_grown = segment.input_file.is_plain and now.size > before.size
        if now.stamp != before.stamp and not has_grown:
            raise build_file_changed_error(before.name, "the file changed while it was read")

        # With `min_age = 0`, the user has asked to read files as they are. A file may have grown while it was read, or
        # between the plan and the start of this shard.
        if mode == "full" and segment.input_file.is_plain and self.options.min_age != 0:
            self._report_growth(segment, has_grown=has_grown)

    def _report_growth(self, segment: Segment, *, has_grown: bool) -> None:
        input_file = segment.input_file
        end = segment.end
        has_more = end is not None and (has_grown or input_file.size > end)
        if end and has_more and find_resume_offset(input_file, end) < end:
            problem = f"{input_file.name} grew during the run, and its last line was read before it was complete"
            remedy = "start a new run when the file is complete"
            self.context.report(PARTIAL_FILE.attach(problem, remedy))

        is_whole = segment.start is None and end is not None
        if has_grown or (is_whole and self._find_data_end(input_file) > (end or 0)):
            self.context.report(as_note(f"{input_file.name} grew during the run; the next run copies the added rows"))

    def _build_file_changed_error(self) -> Permanent:
        change = "the file is gone, or may have changed since the run was planned"
        return build_file_changed_error(f"path {self.options.path!r}", change)


def _load_last_result(request: CollectRequest) -> "LastResult":
    from plugins.files.reading.last_result import LastResult  # a copy of one file starts faster without it

    return LastResult(request.source_state.get(LAST_RESULT_KEY, {}))


def _name_files(inputs: Sequence[InputFile]) -> str:
    names = ", ".join(input_file.name for input_file in inputs[:3])
    return f"{names} and {len(inputs) - 3:,} more" if len(inputs) > 3 else names


def _describe_repetition(repetition: Repetition, *, is_replaced: bool) -> NoticeText:
    name = repetition.segment.input_file.name
    third = "set a cursor field" if is_replaced else "set file_field to tell the rows of different files apart"
    remedy = f"to avoid duplicates, copy in full, upsert by a key, or {third}"
    if repetition.is_evident:
        return REPEATED_FILE.attach(f"{name} has rows that equal those of a replaced or removed file", remedy)
    if repetition.equal_records:
        problem = f"{name} has a row that equals one of a replaced or removed file"
    else:
        problem = f"{name} could not be compared as a whole with a replaced or removed file"
    return as_note(f"{problem}, so rows may be collected again; {remedy}")


def _append_to_columns(records: Sequence[Record], columns: collections.defaultdict[str, list[Any]]) -> None:
    """Append each value to the list of its field."""
    names = dict.fromkeys(itertools.chain.from_iterable(records))
    if sum(map(len, records)) == len(names) * len(records):  # all have the same fields
        for name in names:
            columns[name] += map(itemgetter(name), records)
    else:
        for name, value in itertools.chain.from_iterable(map(dict.items, records)):
            columns[name].append(value)


class SliceFinder:
    """Finds the slices of a range to which values belong."""

    def __init__(self, field: str, slices: list[tuple[Any, Any]], layouts: Mapping[str, str]) -> None:
        self._field = field
        self._layouts = layouts
        self._slices = sorted((*ordering.parse_bounds(*ends), index) for index, ends in enumerate(slices))
        self._seen: set[Any] = set()
        self._find_slice = functools.lru_cache(ordering.MAX_CACHED_VALUES, typed=True)(self._bisect_slices)

    def build_filter(self, sample: Sample) -> RecordFilter:
        """Build a filter that keeps nothing and records all values."""
        self._domain = self._slices[0][0][0]
        read = choose_layout(self._field, self._domain, sample, self._layouts).read
        self._read = ordering.adapt_parser(self._domain, read)
        return RecordFilter(self._field, self._record_value)

    def take_seen_slices(self) -> set[int]:
        """Return the indexes of the slices that contain any of the values since the last call.

        The first slice reports the values that cannot be compared.
        """
        values = self._seen
        self._seen = set()
        return {index for index in map(self._find_slice, values) if index is not None}

    def _record_value(self, value: Any) -> bool:
        self._seen.add(value if isinstance(value, str | int | float | Decimal) else None)
        return False

    def _bisect_slices(self, value: Any) -> int | None:
        key = self._read(value)
        if key is None or key[0] != self._domain:
            return 0
        rank = bisect.bisect_right(self._slices, key, key=itemgetter(0)) - 1
        _, high, index = self._slices[rank]
        return index if rank >= 0 and key < high else None
