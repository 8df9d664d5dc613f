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
from plugins.files.formats.csv_reader import WIDEST, CsvReader
from plugins.files.reading.casts import cast
from plugins.files.reading.lines import blocks, cuts, line_cuts, targets, whole_lines
from plugins.files.reading.shards import Segment
from plugins.files.reading.source import Choose, FileSource
from plugins.files.stores.inputs import Unit
from plugins.files.stores.store import NewFile
from plugins.files.writing.parts import Part
from plugins.files.writing.sink import BLOCK, FileSink, FileSinkOptions
from plugins.formats import STANDARD, layout


class CsvSource(FileSource):
    """Records of CSV files, plain or compressed."""

    Options = CsvOptions
    suffixes = (".csv", ".tsv")
    options: CsvOptions

    def _reader(self, segment: Segment, choose: Choose | None) -> CsvReader:
        return CsvReader(segment, self.options, choose)

    def _partition_values(self, unit: Unit, flags: str) -> Record:
        """The option `types` applies to partition columns too."""
        values, options = super()._partition_values(unit, flags), self.options
        for name in values.keys() & options.types.keys():
            written = layout(options.formats[name]) if name in options.formats else STANDARD
            (values[name],), fits = cast(options.types[name], written).column([values[name]])
            if not fits:
                raise Permanent(
                    f"{unit.name}: the partition folder {name}: {values[name]}; correct types or formats",
                    code="type",
                )
        return values

    def _cuts(self, segment: Segment, wanted: int) -> list[int]:
        unit = segment.unit
        reader = CsvReader(segment, self.options, None)
        try:
            if not unit.plain:
                count = _count(reader)
                return cuts(0, targets(0, count, wanted), count)
            first, last = reader.position, reader.last if segment.end is None else segment.end
            if wanted == 1 or first >= last:
                return cuts(first, (), last)
            aims = targets(first, last, wanted)
            signs = (self.options.quotechar.encode(), self.options.escape.encode())
            parsed = _contains(unit, [sign for sign in signs if sign])
            return cuts(first, _parsed_cuts(reader, aims) if parsed else line_cuts(unit, aims, reader.line_end), last)
        finally:
            reader.close()

    def _end(self, unit: Unit) -> int:
        if not self.options.skip_footer:
            return unit.size
        reader = CsvReader(Segment(unit), self.options, None)
        reader.close()
        return reader.last

    def _end_of_lines(self, unit: Unit) -> int:
        return whole_lines(unit, self._end(unit), self._clock())


def _count(reader: CsvReader) -> int:
    while reader.advance(10_000):
        pass
    return reader.position


def _parsed_cuts(reader: CsvReader, targets: Sequence[int]) -> list[int]:
    """The first record border at or after each target. Parses up to the last target."""
    cuts: list[int] = []
    for target in targets:
        while reader.position < target:
            if not reader.advance(max(1, min(2000, (target - reader.position) // 400))):
                return cuts
        cuts.append(reader.position)
    return cuts


def _contains(unit: Unit, signs: Sequence[bytes]) -> bool:
    """Whether the unit contains any of the characters."""
    with unit.open() as stream:
        return any(sign in block for block in blocks(stream, unit.name) for sign in signs)


_PLAIN = frozenset({str, int, float})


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
        self._known = frozenset(self.columns)
        return checkpoint

    def _encode(self, records: Sequence[Record]) -> bytes:
        if not self.columns:
            self.columns = list(dict.fromkeys(name for record in records for name in record))
            self._known = frozenset(self.columns)
        columns, null = self.columns, self.options.null
        for shape in dict.fromkeys(map(tuple, records)):
            if not self._known.issuperset(shape):
                raise self._refusal(next(record for record in records if tuple(record) == shape))
        rows = [[record.get(name) for name in columns] for record in records]
        kinds = set(map(type, itertools.chain.from_iterable(rows)))
        if not (kinds <= _PLAIN or (null == "" and kinds <= _PLAIN | {type(None)})):  # null is written as ""
            rows = [[_text(value, null) for value in row] for row in rows]
        return self._lines(rows)

    def _new_part(self, visible: str) -> Part:
        return Part(self._store, visible, self._lines([self.columns]))

    def _join(self, parts: Sequence[str], file: NewFile) -> None:
        """One header for all. If the parts have different columns, the file has all of them."""
        headers = [self._header(name) for name in parts]
        if len({header for _, header in headers}) < 2:
            for number, (name, (_, header)) in enumerate(zip(parts, headers, strict=True)):
                with self._store.open(name) as part:
                    part.seek(len(header) if number else 0)
                    while block := part.read(BLOCK):
                        file.write(block)
            return
        columns = list(dict.fromkeys(column for names, _ in headers for column in names))
        file.write(self._lines([columns]))
        for name in parts:
            with self._store.open(name) as part, io.TextIOWrapper(part, "utf-8", newline="") as text:
                rows = csv.DictReader(text, delimiter=self.options.delimiter, restval=self.options.null)
                while some := [
                    [row.get(column, self.options.null) for column in columns] for row in itertools.islice(rows, 2000)
                ]:
                    file.write(self._lines(some))

    def _sift(self, erasure: Erasure, name: str, rest: Part | None) -> int:
        found = 0
        csv.field_size_limit(WIDEST)
        with self._store.open(name) as part, io.TextIOWrapper(part, "utf-8", newline="") as text:
            rows = csv.reader(text, delimiter=self.options.delimiter)
            if erasure.field not in (columns := next(rows, [])):
                return 0
            at = columns.index(erasure.field)
            if rest is not None:
                rest.add(self._lines([columns]), 0)
            while some := list(itertools.islice(rows, 2000)):
                kept = [row for row in some if not erasure.matches_value(row[at])]
                found += len(some) - len(kept)
                if rest is not None:
                    rest.add(self._lines(kept), len(kept))
        return found

    def _header(self, name: str) -> tuple[list[str], bytes]:
        """The columns of a part, and the bytes of its header."""
        with self._store.open(name) as part:
            header = part.readline()
            while header.count(b'"') % 2 and (line := part.readline()):  # names may hold line ends
                header += line
        return next(csv.reader([header.decode()], delimiter=self.options.delimiter), []), header

    def _lines(self, rows: list[list[Any]]) -> bytes:
        text = self._written(rows, csv.QUOTE_MINIMAL)
        if "\r" in text:  # Python's writer quotes a CR only if `lineterminator` contains it
            text = "".join(
                self._written([row], csv.QUOTE_ALL if "\r" in "".join(map(str, row)) else csv.QUOTE_MINIMAL)
                for row in rows
            )
        return text.encode("utf-8", "replace")

    def _written(self, rows: Sequence[Sequence[Any]], quoting: Literal[0, 1]) -> str:
        text = io.StringIO()
        csv.writer(text, delimiter=self.options.delimiter, lineterminator="\n", quoting=quoting).writerows(rows)
        return text.getvalue()

    def _refusal(self, record: Record) -> RecordError:
        new = sorted(set(record) - self._known)
        return RecordError(
            record,
            f"has fields without a column: {', '.join(new)}; list all columns in the sink's option columns",
            code="column",
        )


def _text(value: Any, null: str) -> Any:
    if value is None:
        return null
    if isinstance(value, bool | list | dict):
        return to_json(value).decode()
    return value
