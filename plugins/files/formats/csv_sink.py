"""CSV files as a sink.

UTF-8, LF, a header in each part. The columns come from the option `columns`, else from the task, else from the shard's
first batch: the columns of the runs that it adds to, the columns of its schema, and then the others in order of
appearance. They are fixed for the whole shard: a missing field is null, and a record with any other field is refused.
Only in one result of many targets does a later field become a column, which begins a new part. Publishing gives all
files of a run the columns of all its parts. Null is written as the text of the option `null`. Booleans, lists and
objects are written as JSON. A decimal has the scale of its column, and no exponent.
"""

import csv
import functools
import io
import itertools
import shutil
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from decimal import Decimal
from typing import IO, Annotated, Any, Literal, cast

import msgspec

from collect_node._data import types
from collect_node._data.exact_json import FLOAT_DIGITS, to_text
from collect_node._data.formulas import ESCAPE, is_formula, unescape_formula
from collect_node._data.values import convert_value
from collect_node._plugin.copies import CopyContext, RowSelection, StoredCopy
from collect_node._plugin.evolution import MAX_FIELDS
from collect_node._plugin.options import InvalidOption, about
from collect_node.plugin import (
    Batch,
    Checkpoint,
    Columns,
    Erasure,
    Field,
    Record,
    RecordError,
    Schema,
    SinkContext,
    Type,
)
from plugins.files.formats.csv_reader import MAX_FIELD_CHARS
from plugins.files.outputs import is_compressed_output
from plugins.files.stores.store import NewFile
from plugins.files.writing.commits import hash_columns
from plugins.files.writing.escaping import EscapedFile, FormulaEscaper
from plugins.files.writing.parts import PartWriter
from plugins.files.writing.sink import COPY_BYTES, FileSink, FileSinkOptions, split_sink_path

_SCALAR_TYPES = frozenset({str, int, float})
_ESCAPED = "a text that a spreadsheet would run got a leading apostrophe; to keep it as it is, set sink.exact to true"


class CsvSinkOptions(FileSinkOptions, kw_only=True):
    columns: Annotated[
        list[str],
        about(
            "The columns, in order. By default those of the first batch of a shard, or of all targets.",
            ["id", "city"],
        ),
    ] = []
    delimiter: Annotated[str, about("The character between two fields.", ";")] = ","
    null: Annotated[str, about("The text for null and for missing fields.", "NA")] = ""
    exact: Annotated[
        bool,
        about(
            "Write every text as it is. By default, a text that a spreadsheet would run gets a leading apostrophe "
            "in a single uncompressed file and in an export.",
            True,
        ),
    ] = False
    format = "csv"

    def __post_init__(self) -> None:
        super().__post_init__()
        if len(self.delimiter) != 1 or self.delimiter in '\r\n"':
            raise InvalidOption("delimiter", "is not one character", allowed="one character, not a quote or line end")
        if len(set(self.columns)) < len(self.columns):
            raise InvalidOption("columns", "contain a name twice", remedy="give each column its own name")


class CsvSink(FileSink[CsvSinkOptions]):
    """A folder of CSV files, or a single file."""

    defining_options = FileSink.defining_options | {"columns", "delimiter", "null"}
    operational_options = FileSink.operational_options | {"exact"}  # the parts are exact either way
    format = "csv"
    _is_provisional = False
    """The columns are those of an announcement, so the first records may still add some."""
    _decimals: Sequence[Field] = ()
    """The fields that the current batch declares as decimals. Their JSON form may be a float, which has no scale."""

    def __init__(self) -> None:
        super().__init__()
        self._formulas = Counter[str]()
        """For each column, the formulas in the batch that was encoded last."""
        self._checked_names = set[str]()

    @functools.cached_property
    def _escapes_formulas(self) -> bool:
        """Whether the result is a file that people open in a spreadsheet."""
        path = self.options.path
        is_single_file = bool(split_sink_path(path, self.format)[1])
        return is_single_file and not (self.options.exact or is_compressed_output(path))

    @functools.cached_property
    def _escaper(self) -> FormulaEscaper:
        return FormulaEscaper(self.options.delimiter)

    async def open(self, context: SinkContext) -> Checkpoint:
        checkpoint = await super().open(context)
        self.columns = list(self.options.columns) or self.columns
        return checkpoint

    async def write(self, batch: Batch) -> None:
        self._formulas.clear()
        await super().write(batch)
        if self._escapes_formulas:
            self._report_formulas()

    def _report_formulas(self) -> None:
        """Count the formulas of the last batch as changed. The name of a column counts once in a shard."""
        for name, count in self._formulas.items():
            self.context.count_changed_values(name, _ESCAPED, count)
        if count := sum(map(is_formula, set(self.columns) - self._checked_names)):
            self.context.count_changed_values("the header", _ESCAPED, count)
        self._checked_names.update(self.columns)

    def start_group(self, first_batches: Sequence[Batch], is_guessed: Callable[[str], bool]) -> None:  # noqa: ARG002 -- a hook
        self.columns = list(self.options.columns) or self._unify_columns(list(map(self._choose_columns, first_batches)))

    def _announce_stream(self, batch: Batch) -> None:
        if not self.columns:
            self._is_provisional = True
        if self._is_provisional and batch.schema.fields:
            self.columns = self._choose_columns(batch)

    def _encode_batch(self, batch: Batch) -> dict[str, tuple[Any, int]]:
        if self._is_provisional or not self.columns:
            self.columns = self._choose_columns(batch)
            self._is_provisional = False
        elif self.context.internal.joins_targets and not self.options.columns:
            self._add_late_columns(batch)

        declared = (field for field in batch.schema.fields if field.native or not field.inferred)
        self._decimals = [field for field in declared if field.type.kind == "decimal" and field.name in self.columns]
        return super()._encode_batch(batch)

    def _choose_columns(self, batch: Batch) -> list[str]:
        earlier = [] if self._context.replaces else self._read_published_columns()
        known = [*earlier, *(field.name for field in batch.schema.fields)]
        return list(dict.fromkeys(itertools.chain(known, *batch.records)))

    def _add_late_columns(self, batch: Batch) -> None:
        """Give each new field of a batch a column, after the existing ones."""
        columns = list(dict.fromkeys([*self.columns, *self._choose_columns(batch)]))
        # Objects whose keys are data would add columns without end, so their records are refused instead.
        if len(columns) <= MAX_FIELDS:
            self.columns = columns

    def _encode_records(self, records: Sequence[Record]) -> bytes:
        columns = self.columns
        null = self.options.null
        known = frozenset(columns)
        for shape in dict.fromkeys(map(tuple, records)):
            if new := ", ".join(sorted(set(shape) - known)):
                raise RecordError(
                    next(record for record in records if tuple(record) == shape),
                    f"has fields without a column: {new}; list all columns in the sink's option columns",
                    code="column",
                )

        rows = [[record.get(name) for name in columns] for record in records]
        for field in self._decimals:
            index = columns.index(field.name)
            for row in rows:
                row[index] = _format_decimal(row[index], field.type)

        native_types = _SCALAR_TYPES if null else _SCALAR_TYPES | {type(None)}  # Python writes None as ""
        if not native_types.issuperset(map(type, itertools.chain.from_iterable(rows))):
            rows = [[_format_cell(value, null) for value in row] for row in rows]
        encoded = self._encode_rows(rows)
        if self._escapes_formulas:
            self._count_formulas(rows, encoded)
        return encoded

    def _count_formulas(self, rows: list[list[Any]], encoded: bytes) -> None:
        if formulas := set(self._escaper.find_formulas(encoded).values()):
            for row in itertools.filterfalse(formulas.isdisjoint, rows):
                self._formulas.update(name for name, cell in zip(self.columns, row, strict=True) if cell in formulas)

    def _ensure_part(self, folder: str) -> PartWriter:
        part = self._parts.get(folder)
        if part is not None and part.schema_hash != hash_columns(self.columns):  # its header lacks a column
            self._finish_part(folder)
        return super()._ensure_part(folder)

    def _create_part_writer(self, visible: str) -> PartWriter:
        return PartWriter(self._store, visible, self._encode_rows([self.columns]))

    def _join_parts(self, parts: Sequence[str], file: NewFile, columns: list[str]) -> None:
        header = self._encode_rows([columns]) if columns or parts else b""
        null = self.options.null
        file.write(header)
        csv.field_size_limit(MAX_FIELD_CHARS)
        for name in parts:
            with io.BufferedReader(cast("io.RawIOBase", self._store.open_file(name))) as part:
                if part.read(len(header)) == header:
                    shutil.copyfileobj(part, file, COPY_BYTES)
                    continue

                # The part has other columns, so its rows are rewritten.
                part.seek(0)
                with io.TextIOWrapper(part, "utf-8", newline="") as text:
                    reader = csv.DictReader(text, delimiter=self.options.delimiter, restval=null)
                    rows = ([row.get(column, null) for column in columns] for row in reader)
                    while chunk := list(itertools.islice(rows, 2000)):
                        file.write(self._encode_rows(chunk))

    def _join_single_file(self, parts: Sequence[str], file: NewFile, columns: list[str]) -> None:
        if self._escapes_formulas:
            file = EscapedFile(file, self.options.delimiter)
        self._join_parts(parts, file, columns)

    def _filter_erased_records(self, erasure: Erasure, name: str, remainder: PartWriter | None) -> int:
        matched = 0
        csv.field_size_limit(MAX_FIELD_CHARS)
        with self._store.open_file(name) as part, io.TextIOWrapper(part, "utf-8", newline="") as text:
            rows = csv.reader(text, delimiter=self.options.delimiter)
            columns = next(rows, [])
            if erasure.field not in columns:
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

    async def describe_copy(self, copy: CopyContext) -> StoredCopy:
        stored = await super().describe_copy(copy)
        return msgspec.structs.replace(stored, null_text=self.options.null, escapes_formulas=self._escapes_formulas)

    def _read_schema(self, file: IO[bytes]) -> Schema:
        return Schema(tuple(Field(name, Type("text")) for name in next(self._parse_rows(file), [])))

    def _read_file(self, file: IO[bytes], copy: CopyContext, selection: RowSelection) -> Iterator[Batch]:  # noqa: ARG002 -- a hook
        import pyarrow as pa

        rows = self._parse_rows(file)
        count = 16
        names = next(rows, [])
        while chunk := list(itertools.islice(rows, count)):
            if set(map(len, chunk)) != {len(names)}:
                raise ValueError(f"a row does not have {len(names)} fields, as the header does")
            table = pa.table([pa.array(column, pa.string()) for column in zip(*chunk, strict=True)], names=names)
            count = max(1, min(4 * count, COPY_BYTES * len(chunk) // table.nbytes))
            yield Batch(copy.stream, Columns(table), None, None)

    def _parse_rows(self, file: IO[bytes]) -> Iterator[list[str]]:
        csv.field_size_limit(MAX_FIELD_CHARS)
        with io.TextIOWrapper(file, "utf-8", newline="") as text:
            try:
                rows = filter(None, csv.reader(text, delimiter=self.options.delimiter))
                yield from map(_unescape_row, rows) if self._escapes_formulas else rows
            except csv.Error as error:
                raise ValueError(error) from None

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


def _unescape_row(row: list[str]) -> list[str]:
    return list(map(unescape_formula, row)) if ESCAPE in "".join(row) else row


def _format_decimal(value: Any, declared: Type) -> Any:
    """Give a number the scale of its type. A value that does not fit, as SQLite allows, stays as it is."""
    if type(value) is float and len(text := f"{value:.{max(declared.scale, 0)}f}") <= FLOAT_DIGITS:
        return text if float(text) == value else value  # as below, but much faster
    try:
        return convert_value(value, declared)
    except ValueError:
        return value


def _format_cell(value: Any, null: str) -> Any:
    if value is None:
        return null
    if type(value) is Decimal:
        return convert_value(value, types.TEXT)
    return to_text(value) if isinstance(value, bool | list | dict) else value
