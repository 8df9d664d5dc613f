"""Stores the types that Spark refuses as text, and restores them. It imports pyarrow, so only workers import it.

`parquet_columns.choose_portable_type` names these types. The metadata of such a column has its exact type.
This module also spells the values of guessed columns that have become text; see `plugins.shared.tables.spelling`.
"""

import contextlib
from collections.abc import Callable, Mapping
from decimal import Decimal
from typing import TypeVar

import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from collect_node._data import arrow, types
from collect_node._data.arrow_values import fits_nanoseconds, has_infinite_times
from collect_node._data.values import build_converter, convert_value
from collect_node.plugin import Batch, Columns, Field, Permanent, Schema, Type
from plugins.files.formats.parquet_columns import choose_portable_type
from plugins.shared.tables.spelling import spell_value

EXACT_TYPE = b"collect.type"
Rows = TypeVar("Rows", pa.Table, pa.RecordBatch)


def drop_unused_nanoseconds(batch: Batch, stored: Schema) -> Batch:
    """Declare timestamps in microseconds until a value is finer, so that those of pandas do not become text."""
    fields = batch.schema.index_fields()
    for name, field in fields.items():
        if field.type.kind in ("datetime", "timestamp") and field.type.unit == "ns" and not field.inferred:
            coarse = replace(field.type, unit="us")
            is_stored_finer = stored.index_fields().get(name, Field(name, coarse)).type.unit == "ns"
            if not is_stored_finer and _is_exact_in(batch, name, coarse):
                fields[name] = replace(field, type=coarse)
    return replace(batch, schema=replace(batch.schema, fields=tuple(fields.values())))


def _is_exact_in(batch: Batch, name: str, target: Type) -> bool:
    """Check that the values of a field are exact in this type, and that it can still be widened to nanoseconds."""
    if not isinstance(records := batch.records, Columns):
        try:
            array = arrow.build_array([convert_value(record.get(name), target) for record in records], target)
        except (ValueError, OverflowError):
            return False
        return fits_nanoseconds(array)
    if name not in records.table.column_names:
        return True
    column = arrow.cast_column(records.table[name], target)
    return column is not None and all(map(fits_nanoseconds, column.chunks))


def spell_numbers(table: pa.Table, batch: Batch, is_guessed: Callable[[str], bool]) -> pa.Table:
    """Spell the numbers in the guessed text columns of the `table` that was built from a batch.

    This cannot wait until the column turns out to be widened, because the number 2.0 then looks like the text "2.0".
    """
    for index, field in enumerate(table.schema):
        if field.type != pa.string() or not is_guessed(field.name):
            continue
        if isinstance(batch.records, Columns):
            is_present = field.name in batch.records.table.column_names
            values = batch.records.list_values(field.name) if is_present else []
        else:
            values = [record.get(field.name) for record in batch.records]

        if any(isinstance(value, float | Decimal) for value in values):
            texts = table[index].to_pylist()
            for row, value in enumerate(values):
                if isinstance(value, float | Decimal):
                    texts[row] = spell_value(value, types.TEXT)
            table = table.set_column(index, field, pa.array(texts, pa.string()))
    return table


def spell_widened_columns(table: pa.Table, widened: Mapping[str, Type]) -> pa.Table:
    """Give the values of the columns that were widened to text their one spelling.

    Args:
        table: Rows from before or after the widening.
        widened: The result of `parquet_columns.find_widened_columns`.

    """
    for index, name in enumerate(table.column_names):
        if name in widened:
            is_json = arrow.from_arrow_type(table[index].type) == types.JSON
            values = arrow.list_json_values(table[index]) if is_json else arrow.list_python_values(table[index])
            texts = [spell_value(value, widened[name]) for value in values]
            table = table.set_column(index, name, pa.array(texts, pa.string()))
    return table


def build_portable_schema(schema: pa.Schema) -> pa.Schema:
    """Return the columns of a file that Spark can read."""
    return pa.schema(map(_build_portable_field, schema))


def _build_portable_field(field: pa.Field) -> pa.Field:
    exact = arrow.from_arrow_type(field.type)
    if (portable := choose_portable_type(exact)) == exact:
        return field
    return field.with_type(arrow.to_arrow_type(portable)).with_metadata({EXACT_TYPE: str(exact)})


def restore_schema(schema: pa.Schema) -> pa.Schema:
    """Return the columns of a file with their exact types."""
    return pa.schema(map(_restore_field, schema))


def _restore_field(field: pa.Field) -> pa.Field:
    """Give a column its exact type, unless another program has changed its type and kept the metadata."""
    if field.metadata and EXACT_TYPE in field.metadata:
        with contextlib.suppress(ValueError):
            exact = types.parse_type(field.metadata[EXACT_TYPE].decode())
            if choose_portable_type(exact) == arrow.from_arrow_type(field.type):
                return pa.field(field.name, arrow.to_arrow_type(exact), field.nullable)
    return field


def restore_rows(rows: Rows, file_name: str) -> Rows:
    """Give the rows of a file their exact types. Raises Permanent if a text is no value of its type."""
    try:
        return convert_rows(rows, restore_schema(rows.schema))
    except ValueError as error:
        raise Permanent(
            f"{file_name}: {error}; write the file again without the column metadata {EXACT_TYPE.decode()}",
            code="source-damaged",
        ) from None


def convert_rows(rows: Rows, schema: pa.Schema) -> Rows:
    """Convert between exact types and those in which they are stored, in either direction. Raises ValueError."""
    for index, (own, field) in enumerate(zip(rows.schema, schema, strict=True)):
        if own.type != field.type:
            target = arrow.from_arrow_type(field.type)
            try:
                column = _convert_column(pa.table(rows.select([index]))[0], target)
            except (ValueError, TypeError, OverflowError, pa.ArrowException) as error:
                raise ValueError(f"the column {field.name!r} is marked as {target}, but has another value") from error
            rows = rows.set_column(index, field, column if isinstance(rows, pa.Table) else column.combine_chunks())
    return rows


def _convert_column(column: pa.ChunkedArray, target: Type) -> pa.ChunkedArray:
    if target == types.TEXT and pa.types.is_temporal(column.type) and not any(map(has_infinite_times, column.chunks)):
        return _format_sortable_times(column)
    if target.kind in ("datetime", "timestamp"):
        with contextlib.suppress(pa.ArrowException):  # infinity
            return column.cast(arrow.to_arrow_type(target))
    if (cast := arrow.cast_column(column, target)) is not None:
        return cast
    convert = build_converter(target)
    values = [None if value is None else convert(value) for value in arrow.list_python_values(column)]
    array = arrow.build_array(values, target)
    array.validate(full=True)  # the time 24:00:00
    return pa.chunked_array([array])


def _format_sortable_times(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Format times as texts that sort as the times do. Unlike `arrow.list_json_values`, this keeps trailing zeros."""
    zone = ""
    if pa.types.is_timestamp(column.type) and column.type.tz:
        # Even for UTC, Arrow needs the system's database of time zones, which Windows and some containers lack.
        column = column.cast(pa.timestamp(column.type.unit))
        zone = "Z"

    texts = pc.replace_substring(column.cast(pa.string()), " ", "T")
    return pc.binary_join_element_wise(texts, zone, "")
