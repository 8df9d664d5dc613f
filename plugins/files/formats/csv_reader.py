"""Reads the records of CSV files.

Record borders are found by parsing, so line ends within quotes never cut a record. If a quote is never closed, or text
follows it, the first line of the record becomes a dead letter. The reader continues with the next line.
"""

import contextlib
import csv
import functools
import io
import itertools
import re
from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

from collect_node.plugin import Permanent, Record, Rejected, ordering
from plugins.files.formats import csv_dialect
from plugins.files.formats.csv_dialect import CsvOptions
from plugins.files.reading.casts import DOMAINS, Cast, cast
from plugins.files.reading.lines import (
    BOM,
    Text,
    blocks,
    check_format,
    last_lines,
    line_end_of,
    read_some,
    without_last,
)
from plugins.files.reading.shards import Segment
from plugins.files.reading.source import SAMPLE, Choose, Chunk, Reader
from plugins.files.stores.charset import recoded
from plugins.files.writing.partitions import parse_folders
from plugins.selection import check_field, layout_of

WIDEST = 1 << 24
"""The most characters in one field. A longer one means that a quote was never closed."""
MOST_REREAD = 1 << 32
"""A reader gives up once stray quotes have made it parse more than this many characters again."""
EXTRA = "_extra"
"""The field in which a dead letter keeps the values beyond the last column."""
SAMPLE_SIZE = 1 << 20
_UNDECODED = re.compile("[\udc80-\udcff]")
_FAULTS = {
    "unexpected end of data": "a quote is opened and never closed",
    "expected after": "text follows a closing quote",
    "larger than field limit": f"a field has more than {WIDEST:,} characters; perhaps a quote is never closed",
    "new-line character": "a carriage return stands within a field without quotes",
}
MAX_STRUCT_COLUMNS = 1000
"""The struct type for a wider row takes too long to create."""


class CsvReader(Reader):
    """Reads the records of one segment as dicts. `plugins.files.reading.source` explains the positions.

    `choose`: which records to keep; None: all.
    """

    def __init__(self, segment: Segment, options: CsvOptions, choose: Choose | None) -> None:
        super().__init__(segment.unit)
        csv.field_size_limit(WIDEST)
        self._options, self._unit = options, segment.unit
        self._end = None if segment.unit.plain else segment.end
        self._bad_line, self._undecoded = "", False
        self.last = 0
        """Where a plain file ends without its footer."""
        self._stream = self._life.enter_context(segment.unit.open())
        try:
            self._open_text()
            self._header, self.columns = self._read_header()
            self._pull(options.skip_below_header)
            sample = self._sample()
            folders = parse_folders(segment.unit) if options.hive_partitioning else {}
            typed = [name for name in options.types if name in self.columns or name not in folders]
            casts = {name: self._cast(name, sample) for name in typed if self.columns}
            self._casts = [(self.columns.index(name), change) for name, change in casts.items()]
            self._index = 0
            if choose is not None and self.columns:
                self.selection = choose(lambda field: self._values(field, sample))
            if self.selection is not None:
                self._index = self.columns.index(self.selection.field)
            if segment.unit.plain:
                self._seek(segment)
            else:
                self._skip(segment.start or 0)
        except BaseException:
            self.close()
            raise

    def _read(self, count: int, chunk: Chunk) -> None:
        before = self._text.offset()
        rows, error = self._pull(count)
        chunk.size += self._text.offset() - before
        chunk.scanned += len(rows) + bool(error)
        self._convert(rows, chunk)
        if error:
            self._reject_line(error, chunk)

    def advance(self, count: int) -> bool:
        """Skip up to `count` records. Returns False at the end."""
        rows, error = self._pull(count)
        return bool(rows or error)

    # ---- from the first byte to the first record

    def _open_text(self) -> None:
        """Recognise the dialect and go to the header."""
        encoding = re.sub("(?i)^utf[-_]?8[-_]sig$", "utf-8", self._options.encoding)
        if not self._unit.plain:
            self._stream, encoding = recoded(self._stream, encoding)
            self._life.callback(self._stream.close)
        head = read_some(self._stream, self._name, size=csv_dialect.HEAD)
        check_format(head.removeprefix(BOM), self._name, "CSV")
        self._encoding, self.line_end = encoding, line_end_of(head)
        source = blocks(self._stream, self._name, end=self.line_end, first=head)
        if self._options.skip_footer and not self._unit.plain:
            source = without_last(source, self._options.skip_footer, self.line_end)
        first = next(source, b"")
        mark = len(BOM) if first.startswith(BOM) else 0
        shown = first[mark : csv_dialect.HEAD].replace(self.line_end, b"\n").decode(encoding, "replace")
        lines = io.StringIO(shown, newline="\n").readlines()  # `splitlines` also cuts at other characters
        self._dialect = csv_dialect.recognise(lines, self._options)
        self._parse_from(itertools.chain([first[mark:]], source), mark)
        self._text.skip(self._dialect.skip, ())
        self._parse()

    def _parse_from(self, source: Iterable[bytes], start: int) -> None:
        change = None if self._dialect.plain else self._dialect.change
        self._text = Text(iter(source), self._encoding, start, end=self.line_end, change=change)
        self._parse()

    def _parse(self) -> None:
        options = self._options
        self._rows = csv.reader(
            self._text.lines(),
            delimiter=self._dialect.delimiter,
            quotechar=options.quotechar or None,
            escapechar=options.escape or None,
            quoting=csv.QUOTE_MINIMAL if options.quotechar else csv.QUOTE_NONE,
            skipinitialspace=options.trim,
            strict=True,  # otherwise an unclosed quote makes one field of the rest of the file
        )

    def _read_header(self) -> tuple[list[str], list[str]]:
        """The first record if it is a header, and the names of the columns."""
        options = self._options
        if not options.header:
            return [], list(options.columns)
        rows: list[list[str]] = [[]]
        error = ""
        self._line = self._dialect.skip
        while rows and (not rows[0] or self._is_comment(rows[0][0])):
            rows, error = self._pull(1)
            self._line += 1
        if error:
            raise Permanent(f"{self._name}: the header is not CSV: {error}", code="source-damaged")
        header = self._cleaned(rows)[0] if rows else []
        if options.header == "skip":
            if len(header) not in (0, len(options.columns)):
                raise Permanent(
                    f"{self._name}: the header has {len(header)} columns but the option columns names "
                    f"{len(options.columns)}; name each column, in order",
                    code="columns",
                )
            return header, list(options.columns)
        columns = [name or f"column_{index}" for index, name in enumerate(header, 1)]
        if any(map(_UNDECODED.search, columns)):
            raise Permanent(
                f"{self._name}: the header is not {self._encoding} text; set the option encoding",
                code="encoding",
            )
        if len(set(columns)) < len(columns):
            seen: set[str] = set()
            twice = sorted({name for name in columns if name in seen or seen.add(name)})  # type: ignore[func-returns-value]
            raise Permanent(
                f"{self._name}: the header names {', '.join(twice[:10])} twice; "
                'set header = "skip" and list all columns in order in the option columns',
                code="source-damaged",
            )
        return header, columns

    def _sample(self) -> list[list[str]]:
        """Peek at the first rows without consuming them."""
        self._text.mark()
        rows: list[list[str]] = []
        size = 0
        with contextlib.suppress(csv.Error):
            for row in itertools.islice(self._rows, SAMPLE):
                rows.append(row)
                size += sum(map(len, row))
                if size > SAMPLE_SIZE:
                    break
        self._text.back()
        self._parse()
        rows = self._cleaned(rows)
        if self._options.header:
            csv_dialect.check_header(len(self.columns), rows, self._line, self._name)
        return rows

    def _values(self, field: str, sample: Sequence[Sequence[str]]) -> list[str]:
        """The values of a column in the sample. Raises Permanent if there is no such column."""
        check_field(field, self.columns, self._name)
        index = self.columns.index(field)
        return [row[index] for row in sample if len(row) > index and row[index] not in self._options.null]

    def _cast(self, name: str, sample: Sequence[Sequence[str]]) -> Cast:
        kind = self._options.types[name]
        values = self._values(name, sample)
        return cast(kind, layout_of(name, DOMAINS.get(kind, ordering.STRING), lambda _: values, self._options.formats))

    def _seek(self, segment: Segment) -> None:
        """Go to the start of a segment of a plain file. Raises Permanent if the file has changed since the run was
        planned.
        """
        first = self._text.offset()
        size = self._stream.seek(0, io.SEEK_END)
        start = first if segment.start is None else segment.start
        self.last = last_lines(self._stream, self._unit.size, self._options.skip_footer, self.line_end)
        end = self.last if segment.end is None else segment.end
        self._stream.seek(max(start - 1, 0))
        whole = start in (first, size) or self.line_end in self._stream.read(2)
        if not whole or size < max(start, end):
            raise Permanent(
                f"{self._name}: the file has changed since the run was planned; submit the task again",
                code="source-changed",
            )
        self._stream.seek(start)
        self._parse_from(blocks(self._stream, self._name, max(end - start, 0), end=self.line_end), start)
        self.position = start

    def _skip(self, count: int) -> None:
        """Go to a record of a packed unit: count lines as long as there are no quotes, then parse."""
        special = (self._options.quotechar.encode(), self._options.escape.encode())
        left = self._text.skip(count, special)
        self._parse()
        while left > 0:
            rows, error = self._pull(min(left, 10_000))
            if not rows and not error:
                raise Permanent(
                    f"{self._name}: has fewer records than before; submit the task again",
                    code="source-changed",
                )
            left -= len(rows) + bool(error)
        self.position = count

    # ---- records

    def _pull(self, count: int) -> tuple[list[list[str]], str]:
        """Up to `count` raw rows, and the error in the line after them, or "". A bad line is consumed."""
        self._text.mark()
        rows: list[list[str]] = []
        error = ""
        try:
            rows.extend(itertools.islice(self._rows, count))  # keeps the rows before an error
        except csv.Error as raised:
            error = next((text for part, text in _FAULTS.items() if part in str(raised)), str(raised))
        self._undecoded = self._text.undecodable
        if self._options.comment:
            error = self._cut_at_comment(rows) or error
        if error:
            self._text.back(sum(1 + sum(value.count("\n") for value in row) for row in rows))
            if self._text.reread > MOST_REREAD:
                raise Permanent(
                    f"{self._name}: too many quotes are never closed; if quotes have no meaning in this file, set "
                    'quotechar = ""',
                    code="source-damaged",
                )
            self._bad_line = next(self._text.lines(), "")
            self._parse()
        self.position = self._text.offset() if self._unit.plain else self.position + len(rows) + bool(error)
        return rows, error

    def _cut_at_comment(self, rows: list[list[str]]) -> str:
        """A quote in a comment may swallow the lines below it. Cut the rows before such a comment."""
        for index, row in enumerate(rows):
            if row and self._is_comment(row[0]) and any("\n" in value for value in row):
                del rows[index:]
                return "a comment"
        return ""

    def _is_comment(self, text: str) -> bool:
        return bool(self._options.comment) and text.startswith(self._options.comment)

    def _reject_line(self, error: str, chunk: Chunk) -> None:
        line = self._dialect.restore([self._bad_line.rstrip("\r\n")])[0]
        if self._is_comment(line):
            chunk.ignore("a comment")
        elif self._reports:
            chunk.rejected.append(Rejected(raw=_readable(line), reason=f"{self._where()}: {error}"))

    def _cleaned(self, rows: list[list[str]]) -> list[list[str]]:
        if not self._dialect.plain:
            rows = list(map(self._dialect.restore, rows))
        if self._options.trim:
            rows = [[value.strip() for value in row] for row in rows]
        return rows

    def _convert(self, rows: list[list[str]], chunk: Chunk) -> None:
        columns, width = self.columns, len(self.columns)
        rows = self._cleaned(rows)
        if self._undecoded:
            rows = [row for row in rows if self._check_decoded(row, chunk)]
        good: list[list[Any]] = [row for row in rows if len(row) == width]
        if len(good) < len(rows) or self._options.comment:
            good = [row for row in map(self._fitted, rows, itertools.repeat(chunk)) if row]
        if len(self._header) > 1 and self._header in good:  # one column may well hold its own name
            chunk.ignore("the header again", good.count(self._header))
            good = [row for row in good if row != self._header]
        if (selection := self.selection) is not None and (keep := selection.keep) is not None:
            index, before = self._index, good
            good = [row for row in before if keep(row[index])]
            if len(good) < len(before):
                chunk.dropped += selection.left_out([row[index] for row in before if not keep(row[index])])
        if nulls := self._dialect.nulls:
            good = [row if nulls.isdisjoint(row) else _replace_nulls(row, nulls) for row in good]
        if self._casts:
            good = self._typed(good, chunk)
        chunk.records += records_of(columns, good, structs=self.structs)

    def _fitted(self, row: list[Any], chunk: Chunk) -> list[Any] | None:
        """The row with as many fields as there are columns. None if it is not a record."""
        width = len(self.columns)
        if row and self._is_comment(row[0]):
            chunk.ignore("a comment")
            return None
        if len(row) == width or not row:
            return row
        if len(row) > width and not any(row[width:]):
            return row[:width]  # a delimiter at the end of each line
        if len(row) < width and self._options.null_padding:
            return row + [None] * (width - len(row))
        if self._reports:
            raw: Record = dict(zip(self.columns, row, strict=False))
            if len(row) > width:
                raw[EXTRA] = row[width:]
            reason = f"{self._where()}: {len(row)} fields, but there are {width} columns"
            chunk.rejected.append(Rejected(raw=raw, reason=reason, code="ragged"))
        return None

    def _check_decoded(self, row: list[str], chunk: Chunk) -> bool:
        if _UNDECODED.search("".join(row)) is None:
            return True
        if self._reports:
            raw = dict(zip(self.columns, map(_readable, row), strict=False))
            reason = f"{self._where()}: not {self._encoding} text; if the file comes from Windows, set encoding"
            chunk.rejected.append(Rejected(raw=raw, reason=reason, code="encoding"))
        return False

    def _typed(self, rows: list[list[Any]], chunk: Chunk) -> list[list[Any]]:
        """The rows with the types that the task asks for. A row with a value that does not fit is rejected."""
        found = [(index, *change.column([row[index] for row in rows])) for index, change in self._casts]
        failed = {
            number: f"{self.columns[index]}: {value}"
            for index, values, fits in found
            if not fits
            for number, value in enumerate(values)
            if isinstance(value, ValueError)
        }
        for number, reason in failed.items():
            raw = dict(zip(self.columns, rows[number], strict=True))
            chunk.rejected.append(Rejected(raw=raw, reason=f"{self._where()}: {reason}", code="type"))
        for index, values, _ in found:
            for row, value in zip(rows, values, strict=True):
                row[index] = value
        return [row for number, row in enumerate(rows) if number not in failed] if failed else rows

    def _where(self) -> str:
        unit = "byte" if self._unit.plain else "record"
        return f"{self._name}, up to {unit} {self.position}"


def _readable(text: str) -> str:
    """The text with a replacement character for bytes that did not decode."""
    return _UNDECODED.sub("\ufffd", text)


def _replace_nulls(row: Sequence[Any], nulls: frozenset[str]) -> list[Any]:
    return [None if value in nulls else value for value in row]


def records_of(columns: Sequence[str], rows: Iterable[Sequence[Any]], *, structs: bool) -> Iterable[Any]:
    """Turn rows into records. Each row must have a value for each column.

    `structs`: return structs, which give the same JSON as dicts in two thirds of the time; see `CollectContext`.
    """
    kind = _struct(tuple(columns)) if structs and len(columns) <= MAX_STRUCT_COLUMNS else None
    if kind is None:
        return [dict(zip(columns, row)) for row in rows]  # noqa: B905 -- a check would cost a fifth more
    return itertools.starmap(kind, rows)


@functools.lru_cache(maxsize=16)
def _struct(columns: tuple[str, ...]) -> type[msgspec.Struct] | None:
    """None if a struct cannot have these names, such as a name with a quote."""
    names = {f"c{index}": name for index, name in enumerate(columns)}
    try:
        return msgspec.defstruct("Row", list(names), rename=names, gc=False)
    except ValueError:
        return None
