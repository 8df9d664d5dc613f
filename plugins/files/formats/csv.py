"""CSV files as source and sink.

Source. `plugins.files.formats.csv_dialect` has the options and recognises what they leave open,
`plugins.files.formats.csv_reader` reads.
A file without any quote character is cut into shards at line ends, without parsing it.

Sink. UTF-8, LF, a header in each part. The columns come from the option `columns`, else from the task, else from the
shard's first batch in order of appearance. They are fixed for the whole shard: a missing field is null, and a record
with any other field is refused. Null is written as the text of the option `null`. Booleans, lists and objects are
written as JSON.
"""

import csv
import io
import itertools
from collections.abc import Sequence
from typing import Annotated, Any, Literal

from collect_node.plugin import Checkpoint, Erasure, Permanent, Record, RecordError, SinkContext
from collect_node.plugin.exact_json import to_json
from collect_node.plugin.options import InvalidOption, about
from plugins.files.formats.csv_dialect import CsvOptions
from plugins.files.formats.csv_reader import MAX_FIELD_CHARS, CsvReader
from plugins.files.reading.casts import build_cast
from plugins.files.reading.lines import build_boundaries, find_complete_end, find_line_starts, read_blocks, split_evenly
from plugins.files.reading.shards import Segment
from plugins.files.reading.source import FileSource, FilterFactory
from plugins.files.stores.inputs import InputFile
from plugins.files.stores.store import NewFile
from plugins.files.writing.parts import PartWriter
from plugins.files.writing.sink import COPY_BYTES, FileSink, FileSinkOptions
from plugins.formats import STANDARD, compile_layout


class CsvSource(FileSource):
    """Records of CSV files, plain or compressed."""

    Options = CsvOptions
    suffixes = (".csv", ".tsv")
    options: CsvOptions

    def _open_reader(self, segment: Segment, make_filter: FilterFactory | None) -> CsvReader:
        return CsvReader(segment, self.options, make_filter)

    def _parse_partition_values(self, input_file: InputFile, flags: str) -> Record:
        """The option `types` applies to partition columns too."""
        values, options = super()._parse_partition_values(input_file, flags), self.options
        for name in values.keys() & options.types.keys():
            value_layout = compile_layout(options.formats[name]) if name in options.formats else STANDARD
            (values[name],), fits = build_cast(options.types[name], value_layout).convert_column([values[name]])
            if not fits:
                raise Permanent(
                    f"{input_file.name}: the partition folder {name}: {values[name]}; correct types or formats",
                    code="type",
                )
        return values

    def _find_split_points(self, segment: Segment, wanted: int) -> list[int]:
        input_file = segment.input_file
        reader = CsvReader(segment, self.options, None)
        try:
            if not input_file.is_plain:
                count = _count_records(reader)
                return build_boundaries(0, split_evenly(0, count, wanted), count)
            first, last = reader.position, reader.data_end if segment.end is None else segment.end
            if wanted == 1 or first >= last:
                return build_boundaries(first, (), last)
            split_targets = split_evenly(first, last, wanted)
            special_chars = (self.options.quotechar.encode(), self.options.escape.encode())
            must_parse = _contains_any(input_file, [char for char in special_chars if char])
            return build_boundaries(
                first,
                _find_record_starts(reader, split_targets)
                if must_parse
                else find_line_starts(input_file, split_targets, reader.line_end),
                last,
            )
        finally:
            reader.close()

    def _find_data_end(self, input_file: InputFile) -> int:
        if not self.options.skip_footer:
            return input_file.size
        reader = CsvReader(Segment(input_file), self.options, None)
        reader.close()
        return reader.data_end

    def _find_complete_end(self, input_file: InputFile) -> int:
        return find_complete_end(input_file, self._find_data_end(input_file), self._clock())


def _count_records(reader: CsvReader) -> int:
    while reader.skip_rows(10_000):
        pass
    return reader.position


def _find_record_starts(reader: CsvReader, targets: Sequence[int]) -> list[int]:
    """Find the first record boundary at or after each target. Parses up to the last target."""
    starts: list[int] = []
    for target in targets:
        while reader.position < target:
            if not reader.skip_rows(max(1, min(2000, (target - reader.position) // 400))):
                return starts
        starts.append(reader.position)
    return starts


def _contains_any(input_file: InputFile, chars: Sequence[bytes]) -> bool:
    """Check whether the file contains any of the characters."""
    with input_file.open() as stream:
        return any(char in block for block in read_blocks(stream, input_file.name) for char in chars)


_SCALAR_TYPES = frozenset({str, int, float})


class CsvSinkOptions(FileSinkOptions, kw_only=True):
    columns: Annotated[
        list[str],
        about("The columns, in order. By default those of the first batch of a shard.", ["id", "city"]),
    ] = []
    delimiter: Annotated[str, about("The character between two fields.", ";")] = ","
    null: Annotated[str, about("The text for null and for missing fields.", "NA")] = ""
    format = "csv"

    def __post_init__(self) -> None:
        super().__post_init__()
        if len(self.delimiter) != 1 or self.delimiter in '\r\n"':
            raise InvalidOption("delimiter", "is not one character", allowed="one character, not a quote or line end")
        if len(set(self.columns)) < len(self.columns):
            raise InvalidOption("columns", "contain a name twice", remedy="give each column its own name")


class CsvSink(FileSink):
    """A folder of CSV files, or a single file."""

    Options = CsvSinkOptions
    format = "csv"

    async def open(self, context: SinkContext) -> Checkpoint:
        checkpoint = await super().open(context)
        self.columns = list(self.options.columns) or self.columns or list(context.fields)
        self._column_set = frozenset(self.columns)
        return checkpoint

    def _encode_records(self, records: Sequence[Record]) -> bytes:
        if not self.columns:
            self.columns = list(dict.fromkeys(name for record in records for name in record))
            self._column_set = frozenset(self.columns)
        columns, null = self.columns, self.options.null
        for shape in dict.fromkeys(map(tuple, records)):
            if not self._column_set.issuperset(shape):
                raise self._build_column_error(next(record for record in records if tuple(record) == shape))
        rows = [[record.get(name) for name in columns] for record in records]
        kinds = set(map(type, itertools.chain.from_iterable(rows)))
        if not (
            kinds <= _SCALAR_TYPES or (null == "" and kinds <= _SCALAR_TYPES | {type(None)})
        ):  # null is written as ""
            rows = [[_format_cell(value, null) for value in row] for row in rows]
        return self._encode_rows(rows)

    def _new_part(self, visible: str) -> PartWriter:
        return PartWriter(self._store, visible, self._encode_rows([self.columns]))

    def _join_parts(self, parts: Sequence[str], file: NewFile) -> None:
        """One header for all. If the parts have different columns, the file has all of them."""
        headers = [self._read_header(name) for name in parts]
        if len({header for _, header in headers}) < 2:
            for number, (name, (_, header)) in enumerate(zip(parts, headers, strict=True)):
                with self._store.open_file(name) as part:
                    part.seek(len(header) if number else 0)
                    while block := part.read(COPY_BYTES):
                        file.write(block)
            return
        columns = list(dict.fromkeys(column for names, _ in headers for column in names))
        file.write(self._encode_rows([columns]))
        for name in parts:
            with self._store.open_file(name) as part, io.TextIOWrapper(part, "utf-8", newline="") as text:
                rows = csv.DictReader(text, delimiter=self.options.delimiter, restval=self.options.null)
                while chunk := [
                    [row.get(column, self.options.null) for column in columns] for row in itertools.islice(rows, 2000)
                ]:
                    file.write(self._encode_rows(chunk))

    def _filter_erased(self, erasure: Erasure, name: str, remainder: PartWriter | None) -> int:
        matched = 0
        csv.field_size_limit(MAX_FIELD_CHARS)
        with self._store.open_file(name) as part, io.TextIOWrapper(part, "utf-8", newline="") as text:
            rows = csv.reader(text, delimiter=self.options.delimiter)
            if erasure.field not in (columns := next(rows, [])):
                return 0
            index = columns.index(erasure.field)
            if remainder is not None:
                remainder.add(self._encode_rows([columns]), 0)
            while chunk := list(itertools.islice(rows, 2000)):
                kept = [row for row in chunk if not erasure.matches_value(row[index])]
                matched += len(chunk) - len(kept)
                if remainder is not None:
                    remainder.add(self._encode_rows(kept), len(kept))
        return matched

    def _read_header(self, name: str) -> tuple[list[str], bytes]:
        """Return the columns of a part, and the bytes of its header."""
        with self._store.open_file(name) as part:
            header = part.readline()
            while header.count(b'"') % 2 and (line := part.readline()):  # names may hold line ends
                header += line
        return next(csv.reader([header.decode()], delimiter=self.options.delimiter), []), header

    def _encode_rows(self, rows: list[list[Any]]) -> bytes:
        text = self._format_rows(rows, csv.QUOTE_MINIMAL)
        if "\r" in text:  # Python's writer quotes a CR only if `lineterminator` contains it
            text = "".join(
                self._format_rows([row], csv.QUOTE_ALL if "\r" in "".join(map(str, row)) else csv.QUOTE_MINIMAL)
                for row in rows
            )
        return text.encode("utf-8", "replace")

    def _format_rows(self, rows: Sequence[Sequence[Any]], quoting: Literal[0, 1]) -> str:
        text = io.StringIO()
        csv.writer(text, delimiter=self.options.delimiter, lineterminator="\n", quoting=quoting).writerows(rows)
        return text.getvalue()

    def _build_column_error(self, record: Record) -> RecordError:
        new = sorted(set(record) - self._column_set)
        return RecordError(
            record,
            f"has fields without a column: {', '.join(new)}; list all columns in the sink's option columns",
            code="column",
        )


def _format_cell(value: Any, null: str) -> Any:
    if value is None:
        return null
    if isinstance(value, bool | list | dict):
        return to_json(value).decode()
    return value
