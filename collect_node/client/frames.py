"""Cuts DataFrames and Arrow streams into pieces whose columns have the plain Arrow types of the type system.

A column of arbitrary Python objects is not left to Arrow, which would guess its type and change values without a word:
it cuts a `datetime` among dates, and Polars exports the addresses of its objects. Its values are treated like those of
rows. This module imports pyarrow.
"""

import datetime as dt
import sys
from collections.abc import Callable, Iterator, Sequence
from decimal import Decimal
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from collect_node._data import arrow
from collect_node._data.arrow_values import check_unique_names
from collect_node._data.times import format_interval
from collect_node._data.types import Type
from collect_node._data.values import choose_decimal_type
from collect_node.client.errors import InvalidInput

PIECE_BYTES = 4 << 20
PIECE_ROWS = 1 << 16
FIRST_ROWS = 256
"""Rows that are converted first, to learn their size."""
_UNIFORM_TYPES = {str: pa.string(), bytes: pa.binary(), bool: pa.bool_(), dt.date: pa.date32()}
"""Arrow converts a column exactly if all of its objects have one of these classes."""


class TypedColumn(NamedTuple):
    """The `type` of a column, and its values as an `array` of the matching Arrow type."""

    type: Type
    array: pa.Array


class Piece(NamedTuple):
    """Some `rows` of a frame. Each of its `columns` is typed, or is a list of Python objects."""

    rows: int
    columns: dict[str, TypedColumn | list[Any]]


def cut_frame(frame: Any) -> Iterator[Piece]:
    """Yield at least one piece. Raises InvalidInput, and whatever the producer of a stream raises."""
    pandas = sys.modules.get("pandas")
    polars = sys.modules.get("polars")
    if pandas and isinstance(frame, pandas.DataFrame | pandas.Series):
        yield from _cut_pandas_frame(frame.to_frame() if isinstance(frame, pandas.Series) else frame)
    elif polars and isinstance(frame, polars.LazyFrame):
        yield from _cut_polars_frame(frame.clear().collect())
        for part in frame.collect_batches():
            yield from _cut_polars_frame(part)
    elif polars and isinstance(frame, polars.DataFrame | polars.Series):
        yield from _cut_polars_frame(frame.to_frame() if isinstance(frame, polars.Series) else frame)
    else:
        yield from _cut_stream(frame)


def _cut_rows(count: int, build_piece: Callable[[int, int], Piece]) -> Iterator[Piece]:
    """Call `build_piece(start, stop)` for ranges of about `PIECE_BYTES`, judging by the piece before."""
    start = 0
    size = FIRST_ROWS
    while True:
        piece = build_piece(start, min(start + size, count))
        yield piece
        start += piece.rows
        if start >= count:
            return
        used = sum(_estimate_bytes(column) for column in piece.columns.values())
        size = max(1, min(PIECE_ROWS, PIECE_BYTES * piece.rows // max(used, 1)))


def _estimate_bytes(column: TypedColumn | list[Any]) -> int:
    return int(column.array.nbytes) if isinstance(column, TypedColumn) else sum(map(sys.getsizeof, column))


def _check_names(names: Sequence[str]) -> None:
    try:
        check_unique_names(names)
    except ValueError as error:
        raise InvalidInput(f"source: {error}; rename one of them") from None


# ---- Arrow


def _cut_stream(stream: Any) -> Iterator[Piece]:
    try:
        # The C interface would turn the exception of a reader's generator into text.
        reader = stream if isinstance(stream, pa.RecordBatchReader) else pa.RecordBatchReader.from_stream(stream)
    except pa.ArrowInvalid as error:
        raise InvalidInput(f"source: it is not a stream of tables ({error}); pass a table with named columns") from None
    _check_names(reader.schema.names)
    yield Piece(0, {field.name: _convert_array(field.name, pa.nulls(0, field.type)) for field in reader.schema})
    for batch in reader:
        yield from _cut_batch(batch)


def _cut_batch(batch: pa.RecordBatch) -> Iterator[Piece]:
    def build_piece(start: int, stop: int) -> Piece:
        arrays = zip(batch.schema.names, batch.slice(start, stop - start).columns, strict=True)
        return Piece(stop - start, {name: _convert_array(name, array) for name, array in arrays})

    return _cut_rows(batch.num_rows, build_piece)


def _convert_array(name: str, array: pa.Array | pa.ChunkedArray) -> TypedColumn | list[Any]:
    """Return a column in the plain Arrow type of its type. Raises InvalidInput if it has none.

    Dictionaries and views are decoded, because each of their slices would be sent with all of their texts.
    """
    if isinstance(array, pa.ChunkedArray):
        array = array.combine_chunks()
    if pa.types.is_run_end_encoded(array.type):
        return _convert_array(name, pc.run_end_decode(array))
    if pa.types.is_interval(array.type):
        texts = [value and format_interval(*value) for value in array.to_pylist()]
        return TypedColumn(Type("interval"), pa.array(texts, pa.string()))
    try:
        own = arrow.from_arrow_type(array.type)
        return TypedColumn(own, _cast_array(array, own))
    except (ValueError, pa.ArrowException) as error:
        raise InvalidInput(f"source: the column {name!r}: {error}; convert it to another type, or drop it") from None


def _cast_array(array: pa.Array, target: Type) -> pa.Array:
    arrow_type = arrow.to_arrow_type(target)
    if array.type == arrow_type:
        return array
    if pa.types.is_dictionary(array.type):
        return _cast_array(array.dictionary, target).take(array.indices)
    if target.kind == "struct":
        pairs = zip(array.flatten(), target.children, strict=True)
        children = [_cast_array(values, child.type) for values, child in pairs]
        return pa.StructArray.from_arrays(children, fields=list(arrow_type), mask=array.is_null())
    if target.kind == "list":
        ends = pc.cumulative_sum(pc.list_value_length(array).fill_null(0)).cast(pa.int32())
        offsets = pa.concat_arrays([pa.array([0], pa.int32()), ends])
        items = _cast_array(array.flatten(), target.children[0].type)
        return pa.ListArray.from_arrays(offsets, items, arrow_type, mask=array.is_null())
    if isinstance(array, pa.ExtensionArray):
        if target.kind in ("json", "boolean"):
            return array.storage.cast(arrow_type)
        return _cast_array(array.storage, target)
    return array.cast(arrow_type)


# ---- Polars


def _cut_polars_frame(frame: Any) -> Iterator[Piece]:
    def build_piece(start: int, stop: int) -> Piece:
        return Piece(stop - start, {series.name: _convert_polars_series(series) for series in frame[start:stop]})

    return _cut_rows(frame.height, build_piece)


def _convert_polars_series(series: Any) -> TypedColumn | list[Any]:
    """Convert a column of Polars. Objects and integers of 128 bits, which Arrow lacks, become Python values."""
    if str(series.dtype) in ("Object", "Int128", "UInt128"):
        return list(series.to_list())
    return _convert_array(series.name, series.to_arrow())


# ---- pandas


def _cut_pandas_frame(frame: Any) -> Iterator[Piece]:
    names = [_format_label(label) for label in frame.columns]
    levels = _choose_index_levels(frame, names)
    _check_names([*levels.values(), *names])

    def build_piece(start: int, stop: int) -> Piece:
        part = frame.iloc[start:stop]
        columns = {name: part.index.get_level_values(level).to_series() for level, name in levels.items()}
        columns |= {name: part.iloc[:, position] for position, name in enumerate(names)}
        return Piece(stop - start, {name: _convert_pandas_series(name, series) for name, series in columns.items()})

    return _cut_rows(len(frame), build_piece)


def _format_label(label: Any) -> str:
    return "_".join(str(part) for part in label if part != "") if isinstance(label, tuple) else str(label)


def _choose_index_levels(frame: Any, columns: list[str]) -> dict[int, str]:
    """Name the levels of the index that hold data. Row numbers do not, and neither does the copy of a column."""
    levels = {}
    for level, label in enumerate(frame.index.names):
        values = frame.index.get_level_values(level)
        default = "index" if frame.index.nlevels == 1 else f"level_{level}"
        name = default if label is None else _format_label(label)
        is_row_number = label is None and frame.index.nlevels == 1 and (values.dtype.kind in "iu" or values.empty)
        is_copy = name in columns and values.equals(sys.modules["pandas"].Index(frame.iloc[:, columns.index(name)]))
        if not (is_row_number or is_copy):
            levels[level] = name
    return levels


def _convert_pandas_series(name: str, series: Any) -> TypedColumn | list[Any]:
    """Convert a column of pandas. NaN means a missing value there, so it is null. Periods and intervals are text."""
    pandas = sys.modules["pandas"]
    dtype = series.dtype.categories.dtype if isinstance(series.dtype, pandas.CategoricalDtype) else series.dtype
    if isinstance(dtype, pandas.PeriodDtype | pandas.IntervalDtype):
        return _convert_array(name, pa.array([value and str(value) for value in _list_objects(series)], pa.string()))
    try:
        if dtype == "object":
            return _convert_objects(name, series) or _list_objects(series)
        array = pa.array(series, from_pandas=True)
    except (pa.ArrowException, TypeError, ValueError):  # such as sparse data
        return _list_objects(series)
    return _convert_array(name, array)


def _convert_objects(name: str, series: Any) -> TypedColumn | list[Any] | None:
    """Convert a column whose objects all have one common class. Returns None for any other."""
    values = series.tolist()
    classes = set(map(type, values))
    if len(classes) > 1:
        values = _list_objects(series)
        classes = set(map(type, values)) - {type(None)}
    if classes == {Decimal}:
        return _convert_decimals(values)
    if len(classes) == 1 and (arrow_type := _UNIFORM_TYPES.get(classes.pop())) is not None:
        return _convert_array(name, pa.array(values, arrow_type))
    return None if series.notna().any() else _convert_array(name, pa.nulls(len(values)))


def _convert_decimals(values: list[Decimal | None]) -> TypedColumn | None:
    """Parse their texts, which is several times faster than Arrow's conversion. None: one has no plain text."""
    texts = pa.array([None if value is None else str(value) for value in values], pa.string())
    unsigned = pc.ascii_ltrim(texts, "-")
    if not pc.all(pc.ascii_is_decimal(pc.replace_substring(unsigned, ".", ""))).as_py():
        return None

    lengths = pc.binary_length(unsigned)
    points = pc.find_substring(unsigned, ".")
    whole_digits = pc.if_else(pc.less(points, 0), lengths, points)
    scale = max(pc.max(pc.subtract(lengths, whole_digits)).as_py() - 1, 0)
    target = choose_decimal_type(pc.max(whole_digits).as_py() + scale, scale)
    return None if target.precision is None else TypedColumn(target, texts.cast(arrow.to_arrow_type(target)))


def _list_objects(series: Any) -> list[Any]:
    return [None if is_missing else value for value, is_missing in zip(series, series.isna(), strict=True)]
