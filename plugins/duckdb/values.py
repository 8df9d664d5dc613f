"""Moves values between DuckDB and Arrow. It imports pyarrow."""

import contextlib
import re
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from decimal import Decimal
from typing import Any

import pyarrow as pa

from collect_node._data import arrow, types
from collect_node._data.arrow_values import INFINITE_TIMES, ColumnConverter
from collect_node._data.types import Type
from plugins.sql.arrow_pages import TableRows
from plugins.sql.database import Row, RowPage

FETCH_ROWS = 1024
"""Rows between two checks of how large a page has become."""
_ISO_DURATION = re.compile(
    r"(-?)P(?=.)(?:(-?\d+)Y)?(?:(-?\d+)M)?(?:(-?\d+)W)?(?:(-?\d+)D)?"
    r"(?:T(?=.)(?:(-?\d+)H)?(?:(-?\d+)M)?(?:(-?\d+(?:\.\d+)?)S)?)?",
    re.ASCII,
)


class ResultRows(TableRows):
    """The rows of a result. One by one, their values have the JSON form."""

    def __iter__(self) -> Iterator[Row]:
        convert = ColumnConverter(parse_json=False).convert_column
        columns = [[value for chunk in column.chunks for value in convert(chunk)] for column in self.table.columns]
        return zip(*columns, strict=True)

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return ResultRows(self.table[index])
        return next(iter(ResultRows(self.table.slice(index % len(self), 1))))


def build_page(table: pa.Table, *, truncated: bool = False) -> RowPage:
    """Return a part of a result, in the Arrow types of `collect_node._data.arrow`."""
    return RowPage(ResultRows(pa.table(list(map(_normalize_column, table.columns)), table.column_names)), truncated)


def _normalize_column(column: pa.ChunkedArray) -> pa.Array | pa.ChunkedArray:
    own = arrow.from_arrow_type(column.type)
    target = arrow.to_arrow_type(own)
    if column.type == target:
        return column
    if own == types.BOOLEAN:
        return column.cast(pa.int8()).cast(target)
    return arrow.build_array(arrow.list_python_values(column), own) if own.children else column.cast(target)


def read_page(reader: pa.RecordBatchReader, max_bytes: int) -> RowPage:
    """Read a result until it exceeds `max_bytes`."""
    batches = list[pa.RecordBatch]()
    size = 0
    for batch in reader:
        if batches and size > max_bytes:
            return build_page(pa.Table.from_batches(batches), truncated=True)
        batches.append(batch)
        size += batch.nbytes
    return build_page(pa.Table.from_batches(batches)) if batches else RowPage([])


def spill_batches(schema: pa.Schema, batches: Iterable[pa.RecordBatch]) -> pa.Table:
    """Write batches to a temporary file, and return a table that is mapped from it."""
    with tempfile.NamedTemporaryFile(prefix="collect-") as file:
        with pa.ipc.new_stream(file.name, schema) as writer:
            for batch in batches:
                writer.write_batch(batch)
        return pa.ipc.open_stream(pa.memory_map(file.name)).read_all()


def build_column(values: Sequence[Any], target: Type) -> pa.Array:
    """Build the column for values in Python form. DuckDB reads its widest integers from text."""
    is_huge = target.kind == "decimal" and (target.precision or 0) > 38
    return arrow.build_array(values, types.DECIMAL if is_huge else target)


def can_store_special(target: Type, value: Any) -> bool:
    if target.kind in ("date", "datetime", "timestamp", "time") and value in (*INFINITE_TIMES, "24:00:00"):
        return True
    with contextlib.suppress(ValueError):
        arrow.require_arrow_value(target, value)
        return True
    return False


def encode_interval(text: str) -> str:
    """Turn a duration of ISO 8601 into a literal of DuckDB. Raises ValueError."""
    match = _ISO_DURATION.fullmatch(text)
    if match is None:
        raise ValueError(f"{text!r:.100} is not a duration as in ISO 8601; give the field the type text")
    sign = -1 if match[1] else 1
    years, months, weeks, days, hours, minutes, seconds = (sign * Decimal(part or 0) for part in match.groups()[1:])
    micros = ((hours * 60 + minutes) * 60 + seconds) * 10**6
    if micros % 1:
        raise ValueError(f"{text} would be rounded to microseconds")
    return f"{int(years * 12 + months)} months {int(weeks * 7 + days)} days {int(micros)} microseconds"
