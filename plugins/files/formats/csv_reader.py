"""Reads the records of CSV files.

Record borders are found by parsing, so line ends within quotes never cut a record. If a quote is never closed, or text
follows it, the first line of the record becomes a dead letter. The reader continues with the next line.

A header that does not fit the rows below it is refused with the likely remedy, before anything is published, unless it
is clearly a title; see `plugins.files.reading.layout`. The last row is judged when the reader gets there; see
`plugins.files.reading.totals`.
"""

import collections
import contextlib
import csv
import io
import itertools
import operator
import re
from collections.abc import Collection, Iterator, Sequence
from operator import itemgetter
from typing import TYPE_CHECKING, Any

import msgspec

from collect_node._data import ordering, types
from collect_node._plugin.notices import as_warning
from collect_node._plugin.outcomes import UNCLEAR_LAYOUT
from collect_node._plugin.remedies import SetOption
from collect_node.plugin import CollectContext, Field, Permanent, Record, Rejected, Schema, parse_type
from collect_node.plurals import format_count
from plugins.files.formats import csv_dialect
from plugins.files.formats.csv_dialect import CsvOptions
from plugins.files.formats.csv_types import list_planned_layouts
from plugins.files.reading import totals
from plugins.files.reading.blocks import TABLE_BLOCK_BYTES, BlockReader, cut_lines
from plugins.files.reading.casts import build_declared_cast, declare_fields, get_domain
from plugins.files.reading.encoding_check import EncodingCheck
from plugins.files.reading.inference import NULL_TEXTS
from plugins.files.reading.layout import (
    TOTAL_WORD,
    count_cells,
    describe_amounts,
    describe_footer,
    describe_missing_header,
    describe_units,
    format_settings,
    lacks_header,
)
from plugins.files.reading.lines import (
    BOM,
    HEAD_BYTES,
    LineDecoder,
    detect_line_end,
    drop_last_lines,
    find_tail_offset,
    open_text,
    read_blocks,
    read_blocks_between,
)
from plugins.files.reading.local_layouts import build_respelling, find_decimal_marks
from plugins.files.reading.shards import Segment
from plugins.files.reading.source import PARSE_ROWS, SAMPLE_RECORDS, FileOptions, FilterFactory, ReadResult
from plugins.files.stores.charset import is_ascii_superset
from plugins.files.stores.inputs import build_file_changed_error, translate_read_errors
from plugins.files.writing.partitions import parse_partition_path
from plugins.shared.reading.selection import check_field_exists, choose_layout
from plugins.shared.records.formats import COMMA, STANDARD, ValueLayout, compile_layout
from plugins.shared.text.guessing import explain_undecodable

if TYPE_CHECKING:
    import pyarrow as pa

    from plugins.files.formats.csv_layout import CsvLayout

MAX_FIELD_CHARS = 1 << 24
"""The most characters in one field. A longer one means that a quote was never closed."""
MAX_REPARSED_CHARS = 1 << 32
"""A reader gives up once stray quotes have made it parse more than this many characters again."""
EXTRA_FIELD = "_extra"
"""The field in which a dead letter keeps the values beyond the last column."""
ROW_NAME = "row_name"
MAX_SAMPLE_CHARS = 1 << 20
MAX_FOOTER_BYTES = 1 << 12
"""The most bytes of remarks and blank lines below a row of totals."""
_UNDECODED = re.compile("[\udc80-\udcff]")
_AMOUNT = re.compile(r"[+-]?(?:\d+|\d{1,3}(?:,\d{3})+(?=\.)|\d{1,3}(?:\.\d{3})+(?=,))[.,]\d\d")
"""A number with two decimals, such as -1,200.00 or 1.234,56."""
_PARSE_ERRORS = {
    "unexpected end of data": "a quote is opened and never closed",
    "expected after": "text follows a closing quote",
    "larger than field limit": f"a field has more than {MAX_FIELD_CHARS:,} characters; perhaps a quote is never closed",
    "new-line character": "a carriage return stands within a field without quotes",
}


class CsvReader(BlockReader):
    """Reads the records of one segment as dicts. `plugins.files.reading.shards` explains the positions."""

    options: CsvOptions
    data_end = 0
    """Where a plain file ends without its footer."""
    _parsed: tuple[list[list[str]], list[list[str]]]
    """The rows that begin at the position `_parsed_at`, before and after `_clean_rows`."""
    _row_numbers: dict[int, int]
    """The id of each of those rows -> its line among them. It is filled only if a row or a line is rejected."""
    _misfit_remedy: str | None = None
    """The end of the reason for a row that is ragged or malformed. None until there is such a row."""

    def __init__(
        self,
        segment: Segment,
        options: FileOptions,
        make_filter: FilterFactory | None = None,
        *,
        known_columns: Collection[str] = (),
    ) -> None:
        """`known_columns`: those that earlier runs have read."""
        self._known_columns = known_columns
        super().__init__(segment, options, make_filter)

    def _open_segment(self, segment: Segment, make_filter: FilterFactory | None) -> None:
        csv.field_size_limit(MAX_FIELD_CHARS)
        sample = self._open_table()
        if self._may_have_title(sample) and self._detect_layout().skips_title:
            sample = self._skip_title()
        self._sample = sample
        self._doubt_missing_header(sample)
        self._check_width(sample)
        self._doubt_title(sample)
        self._doubt_later_tables()
        self._doubt_units(sample)

        options = self.options
        size = self._input_file.size
        self._rest = Segment(self._input_file, segment.end if self._input_file.is_plain and segment.end else size, size)
        is_near_end = not self._input_file.is_plain or self._rest.size < MAX_FOOTER_BYTES
        self._seeks_total = options.skip_footer is None and is_near_end and len(self.columns) > 1
        # A name in `types` may be that of a partition folder, such as `year=2024`. The source converts those values.
        folders = parse_partition_path(segment.input_file) if options.hive_partitioning else {}
        typed = [name for name in options.types if name in self.columns or name not in folders]
        self.layouts = {name: self._choose_layout(name, sample) for name in typed if self.columns}
        self._set_types(Schema())

        if make_filter is not None and self.columns:
            self.selection = make_filter(lambda field: self._get_column_values(field, sample))
        self._index = 0 if self.selection is None else self.columns.index(self.selection.field)
        if segment.input_file.is_plain:  # positions are byte offsets; in other files they count records
            self._seek_segment(segment)
        else:
            self._skip_to_record(segment.start or 0)

    def prepare_output(self, context: CollectContext) -> None:
        super().prepare_output(context)
        self._set_types(context.request.schema)
        self._note_amounts(self._sample)
        if self.options.skip_lines:  # a file with a title often has a footer too
            self._note_footer()
        if self.selection is not None and self._index in dict(self._casts):  # the records have the standard form
            self.selection.layout = STANDARD

    def _set_types(self, planned: Schema) -> None:
        """Set the casts and the schema. A column that the plan has not sampled is text."""
        options = self.options
        hints = {field.name: field.type for field in planned.fields}
        self._casts = [
            (self.columns.index(name), build_declared_cast(options.types[name], layout))
            for name, layout in self.layouts.items()
        ]
        self._casts += [
            (self.columns.index(name), build_respelling(layout, options.null_texts))
            for name, layout in list_planned_layouts(planned).items()
            if name in self.columns
        ]
        declared = declare_fields(options.types)
        null_texts = options.null_texts
        fields = (
            declared.get(name) or Field(name, hints.get(name, types.TEXT), inferred=True, null_texts=null_texts)
            for name in self.columns
        )
        self.schema = Schema(tuple(fields))

    def _read_into_chunk(self, count: int, chunk: ReadResult) -> None:
        before = self._text.get_offset()
        self._parsed_at = self.position
        rows, error = self._parse_rows(count)
        chunk.size += self._text.get_offset() - before
        chunk.scanned += len(rows) + bool(error)
        self._parsed = rows, self._clean_rows(rows)
        self._row_numbers = self._number_rows() if error else {}  # before the casts replace the texts
        rows = self._parsed[1]
        self._convert_rows(self._drop_total(rows, chunk) if self._seeks_total and not error else rows, chunk)
        if error:
            self._reject_line(error, chunk)

    @property
    def delimiter(self) -> str:
        return self._dialect.file_delimiter

    def list_spaced_names(self) -> list[str]:
        """Return the names after the first one with their space, if each has one in the header."""
        names = [f" {name}" for name in self._header[1:]] if self._dialect.is_spaced else self._header[1:]
        return names if all(name.startswith(" ") for name in names) else []

    def skip_rows(self, count: int) -> int:
        """Skip up to `count` records. Returns their number, which is 0 at the end."""
        rows, error = self._parse_rows(count)
        return len(rows) + bool(error)

    def skip_regular_records(self, target: int) -> None:
        """Move quickly towards an offset of a plain file, as long as the records are regular. It imports pyarrow."""
        while self._can_parse_blocks() and (size := min(target - self.position, TABLE_BLOCK_BYTES)) > 0:
            if not (block := self._cut_regular_records(cut_lines(self._peek_bytes(size), size, size))):
                return
            self._skip_block(len(block))
            self.position += len(block)

    # ---- blocks as tables

    def _can_parse_blocks(self) -> bool:
        dialect = self._dialect
        is_ascii = (dialect.delimiter + self.options.quotechar).isascii() and is_ascii_superset(self._encoding)
        needs_no_cleaning = dialect.is_plain and not self.options.trim
        return is_ascii and needs_no_cleaning and self.line_end == b"\n" and bool(self.columns)

    def _peek_bytes(self, size: int) -> bytes:
        data = self._text.peek_bytes(size)
        self._reset_parser()
        return data

    def _skip_block(self, size: int) -> None:
        self._text.skip_bytes(size)
        self._reset_parser()

    def _cut_regular_records(self, block: bytes) -> bytes:
        from plugins.files.formats.csv_columns import cut_regular_records

        options = self.options
        if any(mark and mark.encode(self._encoding, "replace") in block for mark in (options.escape, options.comment)):
            return b""
        return cut_regular_records(block, self._dialect.delimiter, options.quotechar)

    def _parse_block(self, block: bytes) -> ReadResult:
        from plugins.files.formats.csv_columns import convert_texts, has_blank_row, has_row, parse_texts

        block = self._cut_regular_records(block)
        table = parse_texts(block, self._encoding, self.columns, self._dialect.delimiter, self.options.quotechar)
        if table is None:
            return ReadResult()
        may_repeat_header = len(self._header) > 1 and len(self._header) == len(self.columns)
        if may_repeat_header and has_row(table, self._header):  # only the row path leaves it out
            return ReadResult()
        if has_blank_row(table) or self._may_end_with_total(table, len(block)):
            return ReadResult()

        result = self._build_block_result(table, len(block))
        casts = [(index, cast, parse_type(cast.kind)) for index, cast in self._casts]
        result.table = convert_texts(result.table, self._dialect.nulls, casts)
        return result

    def _may_end_with_total(self, table: "pa.Table", size: int) -> bool:
        """Check the table of the next `size` bytes."""
        if not self._seeks_total or len(self._peek_bytes(size + MAX_FOOTER_BYTES)) >= size + MAX_FOOTER_BYTES:
            return False
        last = table.slice(max(0, table.num_rows - 2 * totals.COMPARED_ROWS))
        return self._find_possible_total([list(row.values()) for row in last.to_pylist()]) is not None

    # ---- the row of totals

    def _find_possible_total(self, rows: list[list[str]]) -> tuple[int, list[list[str]]] | None:
        """Return the index of the last full row if it may have totals, and some rows of data."""
        if rows and totals.is_plainly_data(rows[-1]):
            return None
        index = totals.find_last_full_row(rows)
        if index is None or len(rows[index]) != len(self.columns):
            return None
        others = (
            rows[max(0, index - totals.COMPARED_ROWS) : index] if index > 2 else self._sample[: totals.COMPARED_ROWS]
        )
        above = [
            self._dialect.spell_nulls(row)
            for row in others
            if len(row) == len(self.columns) and row != rows[index] and count_cells(row) > 1
        ]
        return (index, above) if totals.may_be_total(self._dialect.spell_nulls(rows[index]), above) else None

    def _drop_total(self, rows: list[list[str]], chunk: ReadResult) -> list[list[str]]:
        """Return the rows that were just parsed, without the totals if they end the file."""
        if (candidate := self._find_possible_total(rows)) is None:
            return rows
        index, above = candidate
        below = [*rows[index + 1 :], *self.peek_rows()]
        if self._input_file.is_plain and self._rest.size > 0:  # another shard has the rest of the footer
            with contextlib.closing(CsvReader(self._rest, self.options, known_columns=self._known_columns)) as reader:
                below += reader.peek_rows()
        if totals.find_last_full_row(below) is not None:
            return rows

        verdict = totals.judge_total(self._dialect.spell_nulls(rows[index]), above, below, self._read_whole_table())
        has_remarks = any(count_cells(row) and not self._is_comment(row[0]) for row in below)
        if verdict is totals.Verdict.TOTAL and not has_remarks:
            if self._reports_rejects:
                chunk.count_ignored_records(totals.LEFT_OUT)
            self.notes.append(totals.describe_total("skip_footer"))
            return [*rows[:index], *rows[index + 1 :]]
        if verdict is not totals.Verdict.DATA:
            doubt = totals.describe_likely_total("skip_footer", 1 + len(below))
            chunk.doubt = doubt.add_prefix(f"{self._input_file.label}: ")
        return rows

    def _read_whole_table(self) -> Iterator[list[str]]:
        segment = Segment(self._input_file, None, self._input_file.size if self._input_file.is_plain else None)
        with contextlib.closing(CsvReader(segment, self.options, known_columns=self._known_columns)) as reader:
            yield from reader.iter_full_rows()

    def iter_full_rows(self) -> Iterator[list[str]]:
        """Yield the remaining rows that have a field for each column, as texts."""
        while any(parsed := self._parse_rows(PARSE_ROWS)):
            yield from (row for row in self._clean_rows(parsed[0]) if len(row) == len(self.columns))

    # ---- from the first byte to the first record

    def _open_table(self) -> list[list[str]]:
        """Go to the first record, and return a sample of the rows."""
        self.warnings = []
        self._open_text()
        try:
            self._header, self.columns = self._read_header()
            self._encoding_check.check_head()
        except Permanent as error:
            # Name all options at once, so that the user does not meet one problem after the other.
            if error.code == "encoding" and (others := self._suggest_options()):
                raise Permanent(f"{error}; also {others}", code=error.code) from None
            raise
        self._parse_rows(self.options.skip_below_header or 0)
        return self.peek_rows()

    def _open_text(self) -> None:
        """Recognise the dialect and go to the header."""
        encoding = re.sub("(?i)^utf[-_]?8[-_]sig$", "utf-8", self.options.encoding)
        self._stream, self._encoding, head = open_text(self._input_file, self._exit_stack, encoding, "CSV")
        self._whole_file = head if len(head) < HEAD_BYTES else None
        self._encoding_check = EncodingCheck(self._input_file, encoding, head)
        self.line_end = detect_line_end(head)
        source = read_blocks(self._stream, self._name, end=self.line_end, first=head)
        if self.options.skip_footer and not self._input_file.is_plain:
            source = drop_last_lines(source, self.options.skip_footer, self.line_end)

        first = next(source, b"")
        bom_length = len(BOM) if first.startswith(BOM) else 0
        head = first[bom_length:HEAD_BYTES].replace(self.line_end, b"\n")
        head_text = head.decode(self._encoding, "replace")
        self._head_lines = head.rpartition(b"\n")[0]
        self._encoding_problem = ""
        lines = io.StringIO(head_text, newline="\n").readlines()  # `splitlines` also cuts at other characters
        self._dialect = csv_dialect.sniff_dialect(lines, self.options, self._known_columns)
        self._first_lines = lines

        self._start_parsing_at_offset(itertools.chain([first[bom_length:]], source), bom_length)
        self._text.skip_lines(self._dialect.skip, ())
        self._reset_parser()

    def _start_parsing_at_offset(self, blocks: Iterator[bytes], start: int) -> None:
        preprocess = self._dialect.prepare_text if self._dialect.prepares_text else None
        self._text = LineDecoder(blocks, self._encoding, start, self.line_end, preprocess)
        self._reset_parser()

    def _reset_parser(self) -> None:
        lines = self._text.iter_lines()
        self._rows = self._dialect.parse_lines(lines)

    def _read_header(self) -> tuple[list[str], list[str]]:
        """Return the first record if it is a header, and the names of the columns."""
        options = self.options
        if options.header is False and options.columns:
            return [], list(options.columns)

        header = self._read_first_row()
        names = self._dialect.spell_nulls(header)
        if options.header is False:  # the first row is data, and only tells the number of columns
            self._text.rewind()
            self._reset_parser()
            return [], [f"column_{index}" for index in range(1, len(header) + 1)]

        if options.header == "skip":
            if len(header) not in (0, len(options.columns)):
                raise Permanent(
                    f"{self._name}: the header has {format_count(len(header), 'column')} but the option columns names "
                    f"{len(options.columns)}; name each column, in order",
                    code="columns",
                )
            return header, list(options.columns)

        columns = [name or f"column_{index}" for index, name in enumerate(names, 1)]
        if any(map(_UNDECODED.search, columns)):
            raise Permanent(f"{self._name}: the header is {self._explain_undecodable(names)}", code="encoding")
        return header, number_repeated_names(columns)

    def _read_first_row(self) -> list[str]:
        """Read the first record that is neither blank nor a comment."""
        rows: list[list[str]] = [[]]
        self._line = self._dialect.skip
        is_blank = _is_blank if self.options.header is None else operator.not_  # a stated header may have no names
        while rows and (is_blank(rows[0]) or self._is_comment(rows[0][0])):
            rows, error = self._parse_rows(1)
            rows = self._clean_rows(rows)
            self._line += 1
        if error:
            raise Permanent(f"{self._name}: the header is not CSV: {error}", code="source-damaged")
        return rows[0] if rows else []

    def _check_width(self, sample: Sequence[Sequence[str]]) -> None:
        """Add a column for R's row names. Raises Permanent if the header is too short for another reason."""
        lines = self._first_lines[self._dialect.skip :][:2]
        if not self.options.columns and csv_dialect.has_row_names(lines, self._header, sample):
            self.columns = number_repeated_names([*self.columns, ROW_NAME])[-1:] + self.columns
            problem = f"the rows have one field more than the header, so the first is read as {self.columns[0]}"
            self.warnings = [
                *self.warnings,
                as_warning(f"{self._name}: {problem}; if that is wrong, set header = false and skip_lines"),
            ]

        wider = csv_dialect.find_wider_table(len(self.columns), sample) if self._header else None
        if wider is not None:
            raise Permanent(
                f"{self._name}: line {self._line} is taken for the header. It has "
                f"{format_count(len(self.columns), 'column')}, the rows below it {len(sample[wider])}. "
                f"{self._suggest_table_start(self._line + wider, sample[wider])}",
                code="header",
            )

    def peek_rows(self) -> list[list[str]]:
        """Peek at the first rows without consuming them."""
        self._text.set_mark()
        rows: list[list[str]] = []
        size = 0
        with contextlib.suppress(csv.Error):
            for row in itertools.islice(self._rows, SAMPLE_RECORDS):
                rows.append(row)
                size += sum(map(len, row))
                if size > MAX_SAMPLE_CHARS:
                    break
        self._text.rewind()
        self._reset_parser()
        return self._clean_rows(rows)

    def _get_column_values(self, field: str, sample: Sequence[Sequence[str]]) -> list[str]:
        """Return the values of a column in the sample. Raises Permanent if there is no such column."""
        check_field_exists(field, self.columns, self._name)
        index = self.columns.index(field)
        values = self._dialect.spell_nulls([row[index] for row in sample if len(row) > index])
        return [value for value in values if value not in self.options.null]

    def _choose_layout(self, name: str, sample: Sequence[Sequence[str]]) -> ValueLayout:
        values = self._get_column_values(name, sample)
        domain = get_domain(self.options.types[name])
        if domain == ordering.STRING:
            return STANDARD
        layout = choose_layout(name, domain, lambda _: values, self.options.formats)
        if layout is STANDARD and domain == ordering.NUMBER and "." in "".join(values):
            columns = (set(self._get_column_values(other, sample)) - set(NULL_TEXTS) for other in self.columns)
            if find_decimal_marks(columns) == {COMMA} and all(map(compile_layout(COMMA).read, filter(None, values))):
                return compile_layout(COMMA)  # 1.200 is 1200
        return layout

    def _seek_segment(self, segment: Segment) -> None:
        """Go to the start of a segment of a plain file. Raises Permanent if the file has changed since the plan."""
        first = self._text.get_offset()
        self.position = start = max(first, segment.start or 0)  # an earlier run may have seen only part of the header
        self.data_end = find_tail_offset(
            self._stream, self._input_file.size, self.options.skip_footer or 0, self.line_end
        )
        end = self.data_end if segment.end is None else segment.end
        self._start_parsing_at_offset(
            read_blocks_between(self._stream, self._name, start, end, self.line_end, first), start
        )

    def _skip_to_record(self, count: int) -> None:
        """Go to a record of a compressed file: count lines as long as there are no quotes, then parse."""
        special = (self.options.quotechar.encode(), self.options.escape.encode())
        left = self._text.skip_lines(count, special)
        self._reset_parser()
        while left > 0:
            if not (skipped := self.skip_rows(min(left, 10_000))):
                raise build_file_changed_error(self._name, "has fewer rows than before")
            left -= skipped
        self.position = count

    # ---- titles, footers, and the options that the file seems to need

    def _may_have_title(self, sample: Sequence[Sequence[str]]) -> bool:
        """Check cheaply whether the header is left open, and the first row names far fewer columns than there are."""
        has_row_names = len(self.columns) > len(self._header)
        if self.options.header is not None or self.options.skip_lines or has_row_names:
            return False
        names = sum(bool(name.strip()) for name in self._dialect.spell_nulls(self._header))
        return bool(sample) and 3 * names <= 2 * max(map(len, sample))

    def _detect_layout(self) -> "CsvLayout":
        from plugins.files.formats.csv_layout import CsvLayout

        return CsvLayout(self._first_lines, self._dialect, self.options)

    def _skip_title(self) -> list[list[str]]:
        """Open the file again as if the task had set `skip_lines`, and return the new sample."""
        title_lines = self._detect_layout().title_lines
        self.options = msgspec.structs.replace(self.options, skip_lines=title_lines)
        self.notes.append(f"header: line {title_lines + 1} (the lines above it are not copied)")
        self._exit_stack.close()
        self.position = 0
        return self._open_table()

    def _doubt_title(self, sample: Sequence[Sequence[str]]) -> None:
        if not self._may_have_title(sample):
            return
        layout = self._detect_layout()
        if layout.title_lines:
            problem = f"{self._input_file.label}: the table seems to begin in line {layout.title_lines + 1}"
            keep_header = SetOption("source.header", True, "set header = true")
            remedy = f"to begin there, {self._suggest_options()}. If line {self._line} is the header, {keep_header}"
            doubt = UNCLEAR_LAYOUT.attach(problem, remedy)
            # Rows that are too wide become dead letters, so such a run does not pass for complete.
            self.warnings = [as_warning(doubt) if layout.is_too_narrow else doubt]

    def _doubt_missing_header(self, sample: Sequence[list[str]]) -> None:
        spell = self._dialect.spell_nulls
        if self.options.header is None and lacks_header(spell(self._header), list(map(spell, sample))):
            doubt = describe_missing_header("header", as_data=False, as_header=True)
            self.warnings = [doubt.add_prefix(f"{self._input_file.label}: ")]

    def _doubt_units(self, sample: Sequence[Sequence[str]]) -> None:
        if self.warnings or not _lacks_values_in_first_row(sample) or not self._detect_layout().has_units():
            return
        doubt = describe_units(self._suggest_options(), "skip_below_header", 0)
        self.warnings = [doubt.add_prefix(f"{self._input_file.label}: ")]

    def _doubt_later_tables(self) -> None:
        """Look for several tables if the file is short enough to be in memory, and has a blank line inside."""
        self._has_later_tables = False
        if self._whole_file is None:
            return
        padding = f'{self._dialect.file_delimiter}" \r\n'
        are_filled = [bool(line.strip(padding)) for line in self._first_lines[self._dialect.skip :]]
        blocks = sum(is_filled for is_filled, _ in itertools.groupby(are_filled))
        if blocks > 1 and (doubt := self._detect_layout().describe_later_tables()):
            self._has_later_tables = True
            doubt = doubt.add_prefix(f"{self._input_file.label}: ")
            reads_every_line = self.options.header is False  # a later header is then a row like the first one
            self.warnings = [*self.warnings, as_warning(doubt) if reads_every_line else doubt]

    def _suggest_table_start(self, lines_above: int, row: Sequence[str]) -> str:
        """Word the remedy for a header that is too short. `row`: the first one of the usual width."""
        layout = self._detect_layout()
        if layout.title_lines:
            lines_above = layout.title_lines
            settings = {"skip_lines": lines_above} | layout.suggest_header()
        elif layout.suggest_dialect():
            return f"They fit if you {self._suggest_options()}"
        else:
            settings = {"skip_lines": lines_above}
            if self.options.header is None and any(csv_dialect.looks_like_data([value]) for value in row):
                settings["header"] = False  # the header lacks names, and this row must not take its place
        return f"If the table begins in line {lines_above + 1}, {self._suggest_options(**settings)}"

    def _suggest_options(self, **header: object) -> str:
        """Word all options that the file seems to need besides its encoding; "" if there are none.

        `header`: the options for the header, if the caller has found them.
        """
        layout = self._detect_layout()
        settings = (header or layout.suggest_header()) | layout.suggest_dialect()
        if layout.has_units():
            settings["skip_below_header"] = 1
        if footer_lines := layout.count_footer_lines(self._read_tail()):
            settings["skip_footer"] = footer_lines
        return format_settings(settings)

    def _note_footer(self) -> None:
        """Name the option that leaves out remarks at the end. Totals and later tables have notices of their own."""
        tail = self._read_tail()
        count = 0 if self._has_later_tables else self._detect_layout().count_footer_lines(tail)
        if not count:
            return
        first = next(filter(str.strip, tail.splitlines()[-count:]), "")
        is_total = TOTAL_WORD.search(first) and first.count(self._dialect.file_delimiter) + 1 >= len(self.columns)
        if not is_total:
            self.notes.append(describe_footer(count, "line"))

    def _note_amounts(self, sample: Sequence[Sequence[str]]) -> None:
        """Name the types for columns of amounts with commas that are read as text."""
        if not self.options.infer:
            return
        rows = [row for row in sample if len(row) == len(self.columns)]
        columns = zip(self.columns, zip(*rows, strict=True), strict=False)
        converted = {self.columns[index] for index, _ in self._casts}
        if names := [name for name, values in columns if name not in converted and _are_amounts(values)]:
            self.notes.append(describe_amounts(names))

    def _explain_misfit(self, problem: str) -> str:
        """Return the reason for a ragged or malformed row, with the option that would make such rows fit."""
        if self._misfit_remedy is None:
            settings = self._detect_layout().suggest_dialect()
            self._misfit_remedy = f"; such rows fit if you {format_settings(settings)}" if settings else ""
            if not (settings or self.options.skip_lines):
                self._note_footer()
        return problem + self._misfit_remedy

    def _read_tail(self) -> str:
        """Return the last lines of the file; "" if they cannot be reached without reading all others."""
        tail = self._whole_file
        if tail is None:
            if not self._input_file.is_plain or self._input_file.file.unsplittable:
                return ""
            with translate_read_errors(self._name):
                offset = self._stream.tell()
                self._stream.seek(max(self._input_file.size - HEAD_BYTES, 0))
                tail = self._stream.read(HEAD_BYTES).partition(self.line_end)[2]
                self._stream.seek(offset)
        return tail.replace(self.line_end, b"\n").decode(self._encoding, "replace")

    # ---- records

    def _parse_rows(self, count: int) -> tuple[list[list[str]], str]:
        """Parse up to `count` raw rows, and the error in the line after them, or "". A bad line is consumed."""
        self._text.set_mark()
        rows: list[list[str]] = []
        error = ""
        try:
            rows.extend(itertools.islice(self._rows, count))  # keeps the rows before an error
        except csv.Error as raised:
            error = next((text for part, text in _PARSE_ERRORS.items() if part in str(raised)), str(raised))
        self._undecoded = self._text.undecodable
        if self.options.comment:
            error = self._cut_at_comment(rows) or error

        # Go back to the first line of the faulty record, and consume only that line.
        if error:
            self._text.rewind(sum(1 + sum(value.count("\n") for value in row) for row in rows))
            if self._text.reread > MAX_REPARSED_CHARS:
                raise Permanent(
                    f"{self._name}: too many quotes are never closed; if quotes have no meaning in this file, set "
                    'quotechar = ""',
                    code="source-damaged",
                )
            self._bad_line = next(self._text.iter_lines(), "")
            self._reset_parser()

        self.position = (
            # A position is a byte offset in a plain file, and a number of records in any other.
            self._text.get_offset() if self._input_file.is_plain else self.position + len(rows) + bool(error)
        )
        return rows, error

    def _cut_at_comment(self, rows: list[list[str]]) -> str:
        """Cut the rows before a comment with a quote that has swallowed the lines below it."""
        for index, row in enumerate(rows):
            if row and self._is_comment(row[0]) and any("\n" in value for value in row):
                del rows[index:]
                return "a comment"
        return ""

    def _is_comment(self, text: str) -> bool:
        return bool(self.options.comment) and text.startswith(self.options.comment)

    def _reject_line(self, error: str, chunk: ReadResult) -> None:
        line = self._dialect.restore_row([self._bad_line.rstrip("\r\n")])[0]
        if self._is_comment(line):
            chunk.count_ignored_records("a comment")
        elif self._reports_rejects:
            self._add_rejected_row(
                _replace_undecoded_bytes(line), self._explain_misfit(error), "malformed", chunk, row=None
            )

    def _clean_rows(self, rows: list[list[str]]) -> list[list[str]]:
        if not self._dialect.is_plain:
            rows = list(map(self._dialect.restore_row, rows))
        if self.options.trim:
            rows = [[value.strip() for value in row] for row in rows]
        return rows

    def _convert_rows(self, rows: list[list[str]], chunk: ReadResult) -> None:
        """Add the rows that are records of this shard to the chunk. Reject or count the others."""
        good = self._keep_record_rows(rows, chunk)

        selection = self.selection
        if selection is not None and selection.keep is not None:
            keep = selection.keep
            values = self._dialect.spell_nulls(list(map(itemgetter(self._index), good)))
            good = list(itertools.compress(good, map(keep, values)))
            if len(good) < len(values):
                chunk.dropped += selection.count_dropped_records(list(itertools.filterfalse(keep, values)))

        if nulls := self._dialect.nulls:

            def replace_nulls(row: list[Any]) -> list[Any]:
                row[:] = [None if value in nulls else value for value in row]  # `_locate_row` needs the same list
                return row

            good = [row if nulls.isdisjoint(row) else replace_nulls(row) for row in good]

        if self._casts:
            good = self._cast_rows(good, chunk)
        columns = self.columns
        chunk.records += [dict(zip(columns, row)) for row in good]  # noqa: B905 -- a check would cost a fifth more

    def _keep_record_rows(self, rows: list[list[str]], chunk: ReadResult) -> list[list[Any]]:
        """Leave out the rows that do not decode or do not fit the columns, blank rows, comments and repeated headers.

        In a single column, `""` is how programs write a missing value.
        """
        if self._undecoded:
            self._encoding_check.check_around(self._parsed_at)
            rows = [row for row in rows if self._check_row_encoding(row, chunk)]

        if blank := [row for row in rows if row and not row[0].strip(" \t") and _is_blank(row) and row != [""]]:
            if self._reports_rejects:
                chunk.count_ignored_records("an empty row", len(blank))
            rows = [row for row in rows if row == [""] or not _is_blank(row)]

        width = len(self.columns)
        good: list[list[Any]] = [row for row in rows if len(row) == width]
        if len(good) < len(rows) or self.options.comment:
            good = [row for row in map(self._fit_row, rows, itertools.repeat(chunk)) if row]

        if len(self._header) > 1 and self._header in good:  # one column may well hold its own name
            chunk.count_ignored_records("the header again", good.count(self._header))
            good = [row for row in good if row != self._header]
        return good

    def _fit_row(self, row: list[Any], chunk: ReadResult) -> list[Any] | None:
        """Pad or trim a row to the number of columns. Returns None if it is not a record."""
        width = len(self.columns)
        if row and self._is_comment(row[0]):
            chunk.count_ignored_records("a comment")
            return None
        if len(row) == width or not row:  # a blank line stays empty, and the caller leaves it out
            return row
        if len(row) > width and not csv_dialect.has_surplus_values(row, width):
            del row[width:]  # a delimiter at the end of each line
            return row
        if len(row) < width and self.options.null_padding:
            row += [None] * (width - len(row))
            return row

        if self._reports_rejects:
            values = self._dialect.spell_nulls(row)
            raw: Record = dict(zip(self.columns, values, strict=False))
            if len(row) > width:
                raw[EXTRA_FIELD] = values[width:]
            reason = self._explain_misfit(f"{format_count(len(row), 'field')}, but there are {width} columns")
            self._add_rejected_row(raw, reason, "ragged", chunk, row=row)
        return None

    def _check_row_encoding(self, row: list[str], chunk: ReadResult) -> bool:
        if _UNDECODED.search("".join(row)) is None:
            return True
        if self._reports_rejects:
            values = self._dialect.spell_nulls(row)
            raw = dict(zip(self.columns, map(_replace_undecoded_bytes, values), strict=False))
            self._add_rejected_row(raw, self._explain_undecodable(values), "encoding", chunk, row=row)
        return False

    def _explain_undecodable(self, row: list[str]) -> str:
        """Guess the encoding once, from the start of the file and the first faulty row."""
        if not self._encoding_problem:
            faulty = ",".join(row).encode(self._encoding, "surrogateescape")
            self._encoding_problem = explain_undecodable(self._encoding, self._head_lines + b"\n" + faulty)
        return self._encoding_problem

    def _cast_rows(self, rows: list[list[Any]], chunk: ReadResult) -> list[list[Any]]:
        """Cast the rows to the types that the task asks for. A row with a value that does not fit is rejected."""
        results = [(index, *caster.convert_column([row[index] for row in rows])) for index, caster in self._casts]

        failed: dict[int, str] = {}
        for index, values, fits in results:
            if not fits:
                errors = ((number, value) for number, value in enumerate(values) if isinstance(value, ValueError))
                failed |= {number: f"{self.columns[index]}: {error}" for number, error in errors}
        for number, reason in failed.items():
            self._add_rejected_row(
                dict(zip(self.columns, rows[number], strict=True)), reason, "type", chunk, row=rows[number]
            )

        for index, values, _ in results:
            for row, value in zip(rows, values, strict=True):
                row[index] = value
        return [row for number, row in enumerate(rows) if number not in failed] if failed else rows

    def _add_rejected_row(self, raw: Any, reason: str, code: str, chunk: ReadResult, *, row: list[Any] | None) -> None:
        chunk.rejected.append(Rejected(raw, f"{self._name}, {self._locate_row(row)}: {reason}", code))

    def _locate_row(self, row: list[Any] | None) -> str:
        """Name the place of a row that was just parsed. None: the line after those rows."""
        self._row_numbers = self._row_numbers or self._number_rows()
        number = self._row_numbers[id(row)]
        if not self._input_file.is_plain:
            return f"row {self._parsed_at + number}"
        return self._name_line(self._parsed_at, number, self.line_end)

    def _number_rows(self) -> dict[int, int]:
        """Compute `_row_numbers`. The rows must not have been cast yet."""
        raw_rows, rows = self._parsed
        if self._input_file.is_plain:  # lines are counted, and a value may span several
            heights = [1 + sum(value.count("\n") for value in raw if value) for raw in raw_rows]
        else:
            heights = [1] * len(raw_rows)
        return dict(zip(map(id, [*rows, None]), itertools.accumulate(heights, initial=1), strict=True))


def _is_blank(row: Sequence[str]) -> bool:
    return not "".join(row).strip(f" \t{csv_dialect.NULL_SENTINEL}")


def _are_amounts(values: Sequence[str]) -> bool:
    """Check whether the values that are not empty are amounts with the same decimal mark, and some have a comma."""
    amounts = list(filter(None, values))
    if not all(map(_AMOUNT.fullmatch, amounts)):
        return False
    return len({amount[-3] for amount in amounts}) == 1 and "," in "".join(amounts)


def _lacks_values_in_first_row(rows: Sequence[Sequence[str]]) -> bool:
    """Check cheaply whether the second row has a number or a date, and the first has none."""
    has_values = [any(csv_dialect.looks_like_data([cell]) for cell in row) for row in rows[:2]]
    return has_values == [False, True]


def number_repeated_names(names: Sequence[str]) -> list[str]:
    """Make the names of a header unique, as DuckDB does: x, x, x become x, x_1, x_2."""
    taken = set(names)
    if len(taken) == len(names):
        return list(names)
    counts = collections.Counter[str]()
    columns = dict[str, None]()
    for name in names:
        column = name
        while column in columns or (column != name and column in taken):
            counts[name] += 1
            column = f"{name}_{counts[name]}"
        columns[column] = None
    return list(columns)


def _replace_undecoded_bytes(text: str) -> str:
    """Return the text with a replacement character for bytes that did not decode."""
    return _UNDECODED.sub("\ufffd", text)
