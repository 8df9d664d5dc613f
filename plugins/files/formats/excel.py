"""Workbooks of Excel and LibreOffice as a source. Each sheet is a stream. Positions count the rows below the header.

`excel_process` parses a workbook into a temporary file. The reader goes through that file twice: first to find the
columns and their types from all cells, then to yield the records.
"""

import asyncio
import collections
import contextlib
import dataclasses
import datetime as dt
import functools
import itertools
import json
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path
from typing import IO, Annotated, Any

from msgspec.structs import asdict, replace

from collect_node._data import types
from collect_node._data.values import to_json_value
from collect_node._plugin.notices import NoticeText, as_warning
from collect_node._plugin.options import InvalidOption, require_package
from collect_node._plugin.outcomes import UNCLEAR_LAYOUT, UNCOMPUTED_FORMULAS
from collect_node._plugin.remedies import Phrase
from collect_node._plugin.tree import is_pattern
from collect_node.plugin import (
    Batch,
    CollectContext,
    CollectRequest,
    Field,
    Permanent,
    Schema,
    ShardPlan,
    Stream,
    Type,
    about,
)
from collect_node.plurals import format_count
from plugins.files.formats import excel_process
from plugins.files.formats.csv_reader import number_repeated_names
from plugins.files.formats.json_types import TypedJsonOptions
from plugins.files.formats.sequence import Items, SequenceReader, SequenceSource
from plugins.files.reading import layout, totals
from plugins.files.reading.shards import Segment, spread_evenly
from plugins.files.reading.source import FileOptions, FilterFactory
from plugins.files.stores.compression import detect_codec
from plugins.files.stores.inputs import InputFile, NoMatchingFile
from plugins.shared.text.delimiters import DELIMITERS

PARSE_TIMEOUT = 900.0
"""Seconds. A sheet of the largest size that fits into memory takes about a minute."""
MAX_EXACT_INTEGER = 2**53
_PLAIN_KINDS = ("boolean", "int64", "float64", "null")
_CELL_TYPES: dict[type, Type] = {
    bool: types.BOOLEAN, int: types.INT64, float: types.FLOAT64, str: types.TEXT, dt.date: Type("date"),
    dt.datetime: Type("datetime"), dt.time: Type("time"), dt.timedelta: Type("duration"),
}  # fmt: skip


class ExcelOptions(TypedJsonOptions, kw_only=True):
    sheet: Annotated[
        str,
        about(
            'The name of a sheet. With wildcards, each matching sheet is a table. `""`: the only sheet with cells.',
            "Orders",
        ),
    ] = "*"
    header_row: Annotated[
        int | list[int] | dict[str, int | list[int]] | None,
        about(
            "The number of the row that names the columns, or `[first, last]` for several rows, or a table of these by "
            "sheet. `0`: there is no header. By default detected.",
            3,
        ),
    ] = None
    skip_footer: Annotated[
        int | dict[str, int] | None,
        about(
            "Rows with values at the end of a sheet, such as remarks, or a table of these by sheet. By default only a "
            "row of totals; `0` keeps that.",
            1,
        ),
    ] = None
    null: Annotated[list[str], about("Texts and error values that mean null.", ["#N/A", "-"])] = []

    def __post_init__(self) -> None:
        super().__post_init__()
        require_package("path", "python_calamine", "excel")
        for rows in _list_sheet_values(self.header_row or 0):
            if isinstance(rows, list) and not (len(rows) == 2 and 0 < rows[0] <= rows[1]):
                raise InvalidOption("header_row", "is no range of rows", allowed="the first and last row, as in [2, 3]")
            if isinstance(rows, int) and rows < 0:
                raise InvalidOption("header_row", "is negative", allowed="the number of a row, or 0 for no header")
        if any(count < 0 for count in _list_sheet_values(self.skip_footer or 0)):
            raise InvalidOption("skip_footer", "is negative", allowed="a number of rows")


def _list_sheet_values(option: Any) -> list[Any]:
    return list(option.values()) if isinstance(option, dict) else [option]


def _get_sheet_value(option: Any, sheet: str) -> Any:
    """Return the value of an option that may be a table by sheet; None if that table lacks the sheet."""
    return option.get(sheet) if isinstance(option, dict) else option


class _StreamOptions(ExcelOptions, kw_only=True):
    """The options for one of several streams. A workbook may lack its sheet."""


@contextlib.contextmanager
def parse_workbook(input_file: InputFile, action: str, sheet: str) -> Iterator[IO[bytes]]:
    """Run `excel_process`, and yield the file with its messages. Raises CollectError."""
    with tempfile.TemporaryFile() as workbook, tempfile.TemporaryFile() as output:
        with input_file.open() as stream:
            while block := stream.read(1 << 20):
                if not workbook.tell():
                    _refuse_delimited_text(block, input_file.name)
                workbook.write(block)
                if workbook.tell() > excel_process.MAX_UNPACKED_BYTES:
                    raise _build_workbook_error(input_file.name, excel_process.UNPACKS_TOO_LARGE)

        workbook.seek(0)
        command = [sys.executable, "-P", excel_process.__file__, action, sheet]
        try:
            subprocess.run(  # noqa: S603 -- our own program
                command, stdin=workbook, stdout=output, stderr=subprocess.DEVNULL, timeout=PARSE_TIMEOUT, check=True
            )
        except subprocess.TimeoutExpired:
            reason = f"parsing it takes longer than the limit of {PARSE_TIMEOUT / 60:g} minutes; save the sheet as CSV"
            raise _build_workbook_error(input_file.name, reason) from None
        except subprocess.SubprocessError:
            raise _build_workbook_error(input_file.name, f"it is damaged, or {excel_process.TOO_LARGE}") from None
        yield output


def _refuse_delimited_text(head: bytes, name: str) -> None:
    """Raise Permanent for a text file. Banks often give theirs the suffix .xls, so that Excel opens them."""
    is_text = b"\0" not in head and not head.startswith(b"PK") and b"<" not in head[:16]
    if is_text and any(delimiter in head for delimiter in DELIMITERS.encode()):
        remedy = Phrase("read-as-csv", 'use plugin = "csv"')
        raise Permanent(f"{name}: this is not a workbook, but delimited text; {remedy}", code="format")


def read_messages(output: IO[bytes], name: str) -> Iterator[tuple[str, Any]]:
    """Yield the messages of `excel_process`. Several readers can share the file. Raises Permanent."""
    offset = 0
    end = output.seek(0, 2)
    while output.seek(offset) < end:
        kind, content = json.loads(output.readline(), object_hook=excel_process.decode_temporal)
        if kind == "error":
            raise _build_workbook_error(name, content)
        offset = output.tell()
        yield kind, content


def _build_workbook_error(name: str, reason: str) -> Permanent:
    return Permanent(
        f"{name}: this workbook cannot be read ({reason}); check that it opens in Excel without a password, or leave "
        "it out of path",
        code="source-damaged",
    )


def list_sheets(input_file: InputFile, pattern: str) -> list[str]:
    with parse_workbook(input_file, "names", pattern) as output:
        return [content for kind, content in read_messages(output, input_file.name) if kind == "sheet"]


def merge_types(first: Type, second: Type) -> Type:
    """Return the type of a column with cells of both types. Text holds any cell."""
    if {first, second} == {types.INT64, types.FLOAT64}:
        return types.FLOAT64
    if {first, second} == {types.INT64, types.BOOLEAN}:  # TRUE must not become 1
        return types.TEXT
    return types.widen_type(first, second) or types.TEXT


@dataclasses.dataclass
class _Scan:
    """What the rows below a header show.

    Attributes:
        classes: The index and the class of each cell.
        first_wide_row: The number of the first row with more than two values, counted from the header; 0 for none.
        tail: The last rows.
        filled_rows: The number of rows with values.
        later_tables: The number of the header row of each table below the first -> the rows with values from the
            first table's header to the end of the data above that table.

    """

    classes: set[tuple[int, type]] = dataclasses.field(default_factory=set)
    first_wide_row: int = 0
    filled_rows: int = 0
    later_tables: dict[int, int] = dataclasses.field(default_factory=dict)
    tail: collections.deque[list[Any]] = dataclasses.field(
        default_factory=lambda: collections.deque(maxlen=layout.SAMPLE_ROWS)
    )

    def look_for_table(self, row_number: int) -> None:
        """Record the table that begins with the last two rows, if one does.

        `row_number`: the number of the last row.
        """
        previous_header = next(reversed(self.later_tables), 0)
        rows = list(self.tail)[previous_header - row_number :]
        if table := layout.find_later_table(rows):
            self.later_tables[row_number - 1] = self.filled_rows - _count_filled_rows(rows[table.start :])

    def count_rows_below_tables(self) -> list[int]:
        """Return the `skip_footer` that ends each table but the last."""
        return [self.filled_rows - above for above in self.later_tables.values()]


class ExcelReader(SequenceReader):
    """Reads the selected sheets of one workbook, one after the other."""

    options: ExcelOptions
    warnings: list[NoticeText]

    def _open_segment(self, segment: Segment, make_filter: FilterFactory | None) -> None:
        sheet = self.options.sheet
        self._output = self._exit_stack.enter_context(parse_workbook(self._input_file, "rows", sheet or "*"))
        self._nulls = {"", excel_process.NO_RESULT, *self.options.null}
        self._columns: dict[str, dict[int, str]] = {}
        """Sheet -> index -> name, for the columns that have a name or a value."""
        self._header_ends: dict[str, int] = {}
        """Sheet -> the number of the last row of its header."""
        self._merges: dict[str, list[layout.MergedRange]] = {}
        self._row_counts: dict[str, int] = {}
        self._with_totals = set[str]()
        self._types: dict[str, Type] = {}
        self.warnings = []

        for name, rows in self._read_sheets():
            self._scan_sheet(name, rows)
        # `sheet = ""` stands for the only sheet with cells.
        is_ambiguous = not sheet and len(self._columns) > 1
        may_lack_sheet = is_pattern(sheet or "*") or isinstance(self.options, _StreamOptions)
        if is_ambiguous or not (self._columns or may_lack_sheet):
            problem = f"there is no sheet {sheet!r}" if sheet else "it has several sheets"
            names = ", ".join(list_sheets(self._input_file, "*"))
            remedy = Phrase("choose-sheet", "choose one with the option sheet")
            raise Permanent(f"{self._name}: {problem}; {remedy}: {names}", code="sheet")

        super()._open_segment(segment, make_filter)
        own = {name: Field(name, kind, inferred=True) for name, kind in self._types.items()}
        self.schema = Schema(tuple((own | self.schema.index_fields()).values()))

    def prepare_output(self, context: CollectContext) -> None:
        """Widen the types to those of the other workbooks."""
        planned = context.request.schema.index_fields()
        super().prepare_output(context)
        fields = self.schema.index_fields()
        for name in (name for name in planned if name in self._types and fields[name].inferred):
            self._types[name] = merge_types(self._types[name], planned[name].type)
            fields[name] = replace(fields[name], type=self._types[name])
        self.schema = Schema(tuple(fields.values()))

    def _read_sheets(self) -> Iterator[tuple[str, Iterator[list[Any]]]]:
        """Yield the name and the rows of each sheet."""

        def label_chunks() -> Iterator[tuple[str, list[list[Any]]]]:
            sheet = ""
            for kind, content in read_messages(self._output, self._name):
                if kind == "warning":
                    self.warnings = list(dict.fromkeys([*self.warnings, as_warning(f"{self._name}: {content}")]))
                elif kind == "merges":
                    self._merges[sheet] = list(itertools.starmap(layout.MergedRange, content))
                else:
                    if kind == "sheet":
                        sheet = content
                    yield sheet, content if kind == "rows" else []

        for sheet, chunks in itertools.groupby(label_chunks(), lambda chunk: chunk[0]):
            yield sheet, (row for _, rows in chunks for row in rows)

    def _scan_sheet(self, sheet: str, rows: Iterator[list[Any]]) -> None:
        """Find the header of a sheet, its columns, and their types."""
        stated = _get_sheet_value(self.options.header_row, sheet)
        head = _take_head(rows, max(stated) if isinstance(stated, list) else stated or 0)
        start = next((number for number, row in enumerate(head, 1) if row), 0)
        guess = None
        if stated is None:
            guess = layout.find_header(head, self._merges.get(sheet, ()))
            first = last = start
        else:
            first, last = stated if isinstance(stated, list) else (stated, stated)
            if last and not any(head[first - 1 : last]):
                raise Permanent(f"{self._name}, sheet {sheet}: row {first} is empty; correct header_row", code="header")

        # A single value is never taken for the header of three columns or more, so here a guess changes no result.
        may_be_title = stated is None and start > 0 and _count_values(head[start - 1]) == 1
        if guess and guess.is_certain and may_be_title and max(map(_count_values, head)) > 2:
            first, last = guess.first + 1, guess.last + 1
            self.notes.append(f"header: {_name_rows(guess)} (the rows above are not copied)")
            guess, may_be_title = None, False

        self._header_ends[sheet] = last
        titles = _join_header_rows(head, first, last, self._merges.get(sheet, []))
        footer_rows = _get_sheet_value(self.options.skip_footer, sheet)
        scan = self._scan_rows(sheet, itertools.chain(head[last:], rows), footer_rows or 0)
        has_total = footer_rows is None and not (guess or scan.later_tables) and self._check_total(sheet, scan)
        if has_total and sheet in self._with_totals:
            scan = self._scan_rows(sheet, self._read_sheet_rows(sheet), 1)
        self._add_columns(sheet, titles, scan.classes)
        if guess:  # what is above the likely header is a title, and no table
            scan.later_tables = {row: above for row, above in scan.later_tables.items() if row > guess.last + 1}

        if may_be_title and scan.first_wide_row:
            wide = last + scan.first_wide_row - 1
            guess = guess or layout.Header(wide, wide, is_certain=False)
            raise Permanent(
                f"{self._name}, sheet {sheet}: row {start} is taken for the header, but it has only one value. "
                f"If the header is in {_name_rows(guess)}, {self._suggest_options(sheet, guess, scan)}",
                code="header",
            )
        if guess:
            self.warnings.append(
                UNCLEAR_LAYOUT.attach(
                    f"{self._input_file.label}: the header seems to be in {_name_rows(guess)}",
                    f"to use that, {self._suggest_options(sheet, guess, scan)}. If it is row {start} alone, set "
                    f"{self._name_option('header_row', sheet)} = {start}",
                )
            )
        elif first == last > 0:
            self._doubt_first_rows(sheet, head, last, is_stated=stated is not None)
        if scan.later_tables:
            self._doubt_later_tables(sheet, scan)
        elif not (guess or has_total) and last > start and (count := self._count_footer_rows(sheet, scan)):
            self.notes.append(layout.describe_footer(count, "row", self._name_option("skip_footer", sheet)))

    def _doubt_first_rows(self, sheet: str, head: list[list[Any]], header: int, *, is_stated: bool) -> None:
        """Doubt a header in the row with this number that looks like data, and a row of units below it."""
        option = self._name_option("header_row", sheet)
        table = list(filter(None, head[header - 1 :]))
        if is_stated or not table:
            return
        if layout.lacks_header(table[0], table[1:]):
            doubt = layout.describe_missing_header(option, 0, header)
        elif layout.has_units(table):
            doubt = layout.describe_units(layout.format_settings({option: [header, header + 1]}), option, header)
        else:
            return
        self.warnings.append(doubt.add_prefix(f"{self._input_file.label}: "))

    def _check_total(self, sheet: str, scan: _Scan) -> bool:
        """Check whether the sheet ends with totals. Add it to `_with_totals` if that is certain, or else doubt it."""
        tail = list(scan.tail)
        if (index := totals.find_last_full_row(tail)) is None:
            return False
        above = [row for row in tail[:index] if layout.count_cells(row) > 1][-totals.COMPARED_ROWS :]
        if not totals.may_be_total(tail[index], above):
            return False

        verdict = totals.judge_total(tail[index], above, tail[index + 1 :], filter(None, self._read_sheet_rows(sheet)))
        option = self._name_option("skip_footer", sheet)
        count = _count_filled_rows(tail[index:])
        if verdict is totals.Verdict.TOTAL and count == 1:
            self._with_totals.add(sheet)
            self.notes.append(totals.describe_total(option))
        elif verdict is not totals.Verdict.DATA:
            self.warnings.append(totals.describe_likely_total(option, count).add_prefix(f"{self._input_file.label}: "))
        return verdict is not totals.Verdict.DATA

    def _read_sheet_rows(self, sheet: str) -> Iterator[list[Any]]:
        """Yield the rows below the header of a sheet."""
        for name, rows in self._read_sheets():
            if name == sheet:
                yield from itertools.islice(rows, self._header_ends[sheet], None)
                return

    def _scan_rows(self, sheet: str, rows: Iterator[list[Any]], footer_rows: int) -> _Scan:
        """Go through the rows below the header."""
        scan = _Scan()
        footer = collections.deque[tuple[int, list[Any]]]()  # the last rows with values, held back for `skip_footer`
        count = formulas = last_blank = 0
        for row_number, row in enumerate(rows, 1):
            filled = _count_values(row)
            if filled > 2 and not scan.first_wide_row:
                scan.first_wide_row = row_number
            scan.tail.append(row)
            if filled:
                scan.filled_rows += 1
                footer.append((row_number, row))
            else:
                last_blank = row_number
            if last_blank and 2 <= row_number - last_blank <= layout.MAX_LATER_TITLE_ROWS + 2:
                scan.look_for_table(self._header_ends[sheet] + row_number)
            if len(footer) > footer_rows:
                count, cells = footer.popleft()
                formulas += cells.count(excel_process.NO_RESULT)
                scan.classes.update(enumerate(map(type, self._clean_cells(cells))))

        self._row_counts[sheet] = count
        last_row = self._header_ends[sheet] + count
        scan.later_tables = {row: above for row, above in scan.later_tables.items() if row <= last_row}
        if formulas:
            problem = f"{self._name}, sheet {sheet}: no result is stored for {format_count(formulas, 'formula')}"
            self.warnings.append(UNCOMPUTED_FORMULAS.attach(problem, "open the workbook in Excel and save it"))
        return scan

    def _count_footer_rows(self, sheet: str, scan: _Scan) -> int:
        """Count the rows of totals and remarks at the end of a sheet, unless the task skips some."""
        if _get_sheet_value(self.options.skip_footer, sheet) is not None:
            return 0
        if scan.later_tables:
            return scan.count_rows_below_tables()[0]
        tail = list(scan.tail)
        return _count_filled_rows(tail[layout.find_footer(tail, max(map(layout.count_cells, tail), default=0)) :])

    def _doubt_later_tables(self, sheet: str, scan: _Scan) -> None:
        headers = list(scan.later_tables)
        settings: list[dict[str, int]] = [{}, *({self._name_option("header_row", sheet): row} for row in headers)]
        for options, count in zip(settings, scan.count_rows_below_tables(), strict=False):
            options[self._name_option("skip_footer", sheet)] = count
        doubt = layout.describe_later_tables(f"row {headers[0]}", settings).add_prefix(f"{self._input_file.label}: ")
        reads_every_row = not self._header_ends[sheet]  # a later header is then a row like the first one
        self.warnings.append(as_warning(doubt) if reads_every_row else doubt)

    def _suggest_options(self, sheet: str, header: layout.Header, scan: _Scan) -> str:
        """Word the options that select this header, and leave out the footer."""
        rows = [header.first + 1, header.last + 1]
        settings: dict[str, object] = {self._name_option("header_row", sheet): rows[0] if rows[0] == rows[1] else rows}
        if count := self._count_footer_rows(sheet, scan):
            settings[self._name_option("skip_footer", sheet)] = count
        return layout.format_settings(settings)

    def _name_option(self, option: str, sheet: str) -> str:
        """Return the key that sets an option for this sheet, and leaves the other sheets of the task alone."""
        return layout.format_key(option, sheet) if isinstance(self.options, _StreamOptions) else option

    def _add_columns(self, sheet: str, titles: dict[int, str], classes: set[tuple[int, type]]) -> None:
        """Name and type the columns that have a title or a value. `classes`: the index and the class of each cell."""
        indexes = sorted({*titles, *(index for index, kind in classes if kind is not type(None))})
        names = number_repeated_names([titles.get(index) or f"column_{index + 1}" for index in indexes])
        self._columns[sheet] = dict(zip(indexes, names, strict=True))

        for index, name in self._columns[sheet].items():
            kinds = [kind for cell_class, kind in _CELL_TYPES.items() if (index, cell_class) in classes]
            self._types[name] = functools.reduce(merge_types, kinds, self._types.get(name, types.NULL))

    def _clean_cells(self, row: list[Any]) -> list[Any]:
        """Apply the option `null`, and turn whole numbers into integers. A workbook has only floats."""
        nulls = self._nulls
        cells = [None if cell in nulls else cell for cell in row]
        return [
            int(cell) if type(cell) is float and cell.is_integer() and abs(cell) <= MAX_EXACT_INTEGER else cell
            for cell in cells
        ]

    def _read_items(self, start: int) -> Items:
        for sheet, rows in self._read_sheets():
            header_end = self._header_ends[sheet]
            columns = self._columns[sheet].items()
            count = self._row_counts[sheet]
            timed = [
                (name, self._types[name].kind) for _, name in columns if self._types[name].kind not in _PLAIN_KINDS
            ]

            for row in itertools.islice(rows, header_end + min(start, count), header_end + count):
                if layout.is_blank(row):
                    yield "an empty row", 1
                    continue
                cells = self._clean_cells(row)
                record = {name: cells[index] for index, name in columns}
                for name, kind in timed:
                    is_midnight = kind == "datetime" and type(record[name]) is dt.date
                    record[name] = f"{record[name]}T00:00:00" if is_midnight else to_json_value(record[name])
                yield record, 16 * len(record)
            start = max(start - count, 0)


def _count_values(row: list[Any]) -> int:
    return 0 if layout.is_blank(row) else len(row) - row.count("")


def _count_filled_rows(rows: Sequence[list[Any]]) -> int:
    return sum(_count_values(row) > 0 for row in rows)


def _take_head(rows: Iterator[list[Any]], minimum: int) -> list[list[Any]]:
    """Consume a sample of the first rows, and at least `minimum` rows. An empty row becomes `[]`."""
    head = []
    filled = 0
    for row in rows:
        head.append(row if _count_values(row) else [])
        filled += bool(head[-1])
        if filled >= layout.SAMPLE_ROWS and len(head) >= minimum:
            break
    return head


def _name_rows(header: layout.Header) -> str:
    return f"row {header.first + 1}" if header.first == header.last else f"rows {header.first + 1} to {header.last + 1}"


def _join_header_rows(head: list[list[Any]], first: int, last: int, merges: list[layout.MergedRange]) -> dict[int, str]:
    """Map the index of each column to its title. `first`, `last`: the numbers of the header's rows; 0 for none.

    The title of a group goes before those of its columns, as in "2024 Q1". A group spans its merged cell. In a header
    without merged cells, it spans the columns up to the next title in its row.
    """
    merges = [merge for merge in merges if first <= merge.top + 1 <= last]
    titles: dict[int, str] = {}
    for index in reversed(range(max(first - 1, 0), min(last, len(head)))):
        row = {column: _format_title(cell) for column, cell in enumerate(head[index]) if cell != ""}
        group_ends = {merge.left: merge.right + 1 for merge in merges if merge.top == index}
        if not merges:
            group_ends = dict(itertools.pairwise([*row, len(head[index])]))

        for left, title in row.items():
            grouped = [column for column in range(left + 1, group_ends.get(left, 0)) if column in titles]
            for column in (left, *grouped):
                titles[column] = f"{title.strip()} {titles[column].strip()}" if column in titles else title
    return titles


def _format_title(cell: Any) -> str:
    is_whole = isinstance(cell, float) and cell.is_integer()
    return str(int(cell) if is_whole else to_json_value(cell)).replace(excel_process.NO_RESULT, "")


class ExcelSource(SequenceSource[ExcelOptions]):
    """Sheets of Excel and LibreOffice workbooks."""

    defining_options = SequenceSource.defining_options | {"types", "sheet", "header_row", "skip_footer", "null"}
    Reader = ExcelReader
    suffixes = (".xlsx", ".xlsm", ".xlsb", ".xls", ".ods")
    stream_options = ("stream", "sheet")

    @staticmethod
    def check_file(options: FileOptions, file: Path) -> None:
        if options.compression == "auto":
            with file.open("rb", buffering=0) as stream:
                detect_codec(file.name, stream.read(16), is_workbook=True)

    @staticmethod
    def has_streams(options: ExcelOptions) -> bool:
        return is_pattern(options.sheet)

    async def check_connection(self) -> None:
        await self.list_streams()

    async def list_streams(self) -> list[str]:
        """Name the sheets with cells, in all workbooks."""
        return await asyncio.to_thread(self._list_all_sheets)

    def _list_all_sheets(self) -> list[str]:
        inputs = self._list_inputs()
        return list({name: None for file in inputs for name in list_sheets(file, self.context.options.sheet or "*")})

    async def discover(self) -> list[Stream]:
        return [await self.describe_stream(name) for name in await self.list_streams()]

    async def describe_stream(self, name: str) -> Stream:
        self._select_sheet(name)
        with contextlib.suppress(NoMatchingFile):  # the plan decides whether an inbox may be empty
            return Stream(name=name, schema=await asyncio.to_thread(self._discover_schema))
        return Stream(name=name)

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        self._select_sheet(request.stream)
        return await super().plan(request)

    def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        self._select_sheet(context.request.stream)
        return super().collect(context)

    def _select_sheet(self, stream: str) -> None:
        given = self.context.options
        if stream and self.has_streams(given):
            options: dict[str, Any] = asdict(given) | {"sheet": stream, "stream": stream}
            self.options = _StreamOptions(**options)
        else:
            self.options = given

    def _discover_schema(self) -> Schema:
        return self._infer_schema([Segment(file) for file in self._list_inputs()])

    def _infer_schema(self, segments: Sequence[Segment]) -> Schema:
        """Merge the types of the workbooks. Each knows its own from all its cells."""
        fields: dict[str, Field] = {}
        for segment in spread_evenly(segments):
            with contextlib.closing(ExcelReader(segment, self.options)) as reader:
                for field in reader.schema.fields:
                    known = fields.get(field.name, field)
                    fields[field.name] = replace(field, type=merge_types(known.type, field.type))
        return Schema(tuple(fields.values()))
