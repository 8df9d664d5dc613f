"""Gives a batch to a function as an Arrow table, and finds the types of the table that it returns. It imports pyarrow.

Each column has the Arrow type of its field, also if the source has only text. A row with a value that does not fit is
rejected, as a sink with columns would reject it. A number with a fraction in JSON or CSV is a decimal, as it is for a
function over rows; see `exact_values`.
"""

import contextlib
from collections.abc import Sequence
from decimal import Decimal
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from collect_node._data import arrow, types
from collect_node._data.arrow_values import INFINITE_TIMES, check_unique_names
from collect_node._data.values import (
    build_converter,
    choose_decimal_type,
    has_python_form,
    infer_type,
    widen_for_values,
)
from collect_node._plugin.data import list_batch_fields
from collect_node._plugin.evolution import transpose_records
from collect_node.plugin import Batch, Columns, Field, Record, Rejected, Schema, Type
from plugins.files.reading.inference import SHORT_DECIMAL_DIGITS
from plugins.transforms.exact_values import describe_field, list_typed_values


class ArrowBatch:
    """One batch on its way through a function. `table`: what the function gets. `rejected`: the rows that it lacks."""

    def __init__(self, batch: Batch) -> None:
        self._batch = batch
        self._fields = {name: describe_field(batch.schema, name) for name in list_batch_fields(batch)}
        self._errors: dict[int, str] = {}
        self._values = {} if isinstance(batch.records, Columns) else transpose_records(batch.records)
        self._decimals: dict[str, tuple[Any, Any]] = {}
        """For a decimal without a precision: its column as decimals, and as the texts or floats of the source."""
        columns = {name: self._build_column(field) for name, field in self._fields.items()}
        self.table = pa.table({name: self._parse_numbers(name, column) for name, column in columns.items()})
        self.rejected = [Rejected(batch.records[index], self._errors[index], "type") for index in sorted(self._errors)]
        if self._errors:
            self.table = self.table.filter(pa.array([index not in self._errors for index in range(len(self.table))]))

    def _list_original_values(self, name: str) -> list[Any]:
        records = self._batch.records
        if isinstance(records, Columns) and name in records.table.column_names:
            return records.list_values(name)
        return self._values.get(name) or [None] * len(records)

    def _build_column(self, field: Field) -> pa.Array | pa.ChunkedArray:
        """Return a column in the Arrow type of its field. A value that does not fit is noted in `_errors`."""
        records = self._batch.records
        if isinstance(records, Columns) and field.name in records.table.column_names and field.type != types.NULL:
            column = records.table[field.name]
            if column.type == arrow.to_arrow_type(field.type):
                return column
            is_json_form = column.type == pa.string() and field.type.kind in ("binary", "json")
            if not is_json_form and (cast := arrow.cast_column(column, field.type)) is not None:
                return cast

        # Arrow cannot do it alone, so each value is converted.
        values = list_typed_values(self._list_original_values(field.name), field)
        target = infer_type(values) if field.type == types.NULL else field.type
        converted, misfits = _convert_values(values, target)
        if misfits and field.inferred:  # the type comes from a sample, so it may be too narrow
            target = widen_for_values(target, [values[index] for index in misfits])
            converted, misfits = _convert_values(values, target)

        for index, reason in misfits.items():
            self._errors.setdefault(
                index,
                f"{field.name}: the value does not fit into {target}: {reason}; "
                "cast the field with `types` of the transform `fields`",
            )
        return arrow.build_array(converted, target)

    def _parse_numbers(self, name: str, column: pa.Array | pa.ChunkedArray) -> pa.Array | pa.ChunkedArray:
        """Give a decimal without a precision the digits that this batch needs. With NaN, it stays as it is."""
        field = self._fields[name]
        is_text = field.type.kind == "decimal" and column.type == pa.string()
        is_written_fraction = column.type == pa.float64() and field.inferred and field.native is None
        if not (is_text or is_written_fraction):
            return column
        try:
            numbers = _parse_decimals(column.cast(pa.string()))
        except (ArithmeticError, TypeError, ValueError):
            return column
        if numbers.null_count != column.null_count:
            return column
        self._decimals[name] = numbers, column
        return numbers

    def restore_types(self, table: pa.Table) -> tuple[Sequence[Record], Schema]:
        """Return the records and the schema of a result. Raises ValueError if it has a type that no sink stores."""
        check_unique_names(table.column_names)
        fields = []
        columns = {}
        records = self._batch.records
        for name in table.column_names:
            field, columns[name] = self._restore_column(name, table[name])
            fields.append(field)
            is_whole = isinstance(records, Columns) and name in records.table.column_names and not self._errors
            if isinstance(records, Columns) and is_whole and table[name].equals(self.table[name]):
                columns[name] = records.table[name]  # a CSV file keeps its spelling
        return Columns(pa.table(columns)), Schema(tuple(fields), self._batch.schema.key)

    def _restore_column(self, name: str, column: pa.ChunkedArray) -> tuple[Field, pa.ChunkedArray]:
        """Return the field and the values of a column of the result. Values that were given get their old form back."""
        own = arrow.from_arrow_type(column.type)
        if column.type != arrow.to_arrow_type(own):  # such as the string views of Polars
            column = column.cast(arrow.to_arrow_type(own))

        # The column is new, or has another type.
        given = self._fields.get(name)
        if given is None or column.type != self.table[name].type:
            # The scale of a computed decimal may come from `_parse_numbers`, and then suits only this batch.
            if self._decimals and pa.types.is_decimal(column.type):
                return _infer_decimal_field(name, column)
            return Field(name, own, inferred=own == types.NULL), column

        # It was parsed by `_parse_numbers`.
        if name in self._decimals:
            numbers, originals = self._decimals[name]
            if originals.type == pa.float64():
                given = Field(name, types.FLOAT64, inferred=True)
            if column.equals(pa.chunked_array([numbers])):
                return given, originals
            indexes = pc.index_in(column, numbers)
            return _infer_decimal_field(name, column) if indexes.null_count else (given, originals.take(indexes))

        # An inferred type stays inferred. A declared one, such as varchar(10), holds only if no value is new.
        if given.inferred:
            return Field(name, own, native=given.native, inferred=True), column
        if self._has_given_values(name, column):
            return replace(given, nullable=given.nullable or column.null_count > 0), column
        return Field(name, own), column

    def _has_given_values(self, name: str, column: pa.ChunkedArray) -> bool:
        """Check whether a column has only values that the function got in it, as after a filter."""
        given = self.table[name]
        if column.equals(given):
            return True
        if column.type != pa.string():  # the Arrow type says all about its values
            return True
        return bool(pc.all(pc.is_in(column, given.combine_chunks()), min_count=0).as_py())

    def explain_lost_key(self, table: pa.Table) -> str:
        """Say what the function has done to the primary key; "" if each row has a key of its own that was given."""
        key = self._batch.schema.key
        if dropped := [name for name in key if name not in table.column_names and name in self._fields]:
            return f"drops the column {dropped[0]!r} of the primary key"
        if not self._fields.keys() >= set(key) or all(table[name].equals(self.table[name]) for name in key):
            return ""
        given = _list_keys(self.table, key)
        returned = _list_keys(table, key)
        if not set(given) >= set(returned):
            return f"changes the primary key ({', '.join(key)})"
        is_repeated = len(returned) - len(set(returned)) > len(given) - len(set(given))
        return f"returns several rows with the same primary key ({', '.join(key)})" if is_repeated else ""


def _parse_decimals(texts: pa.Array | pa.ChunkedArray) -> pa.Array:
    """Return the numbers with the scale that they need. Their precision leaves room for a product, if it can."""
    if isinstance(texts, pa.ChunkedArray):
        texts = texts.combine_chunks()
    scale = pc.max(pc.binary_length(pc.replace_substring_regex(texts, r"^[^.]*\.?|[eE].*", ""))).as_py() or 0
    with contextlib.suppress(ValueError):  # an exponent may need a larger scale, and a long number more digits
        if scale <= SHORT_DECIMAL_DIGITS:
            return texts.cast(pa.decimal128(SHORT_DECIMAL_DIGITS, scale))
    numbers = pa.array([None if text is None else Decimal(text) for text in texts.to_pylist()])
    is_short = numbers.type.precision <= SHORT_DECIMAL_DIGITS
    return numbers.cast(pa.decimal128(SHORT_DECIMAL_DIGITS, numbers.type.scale)) if is_short else numbers


def _infer_decimal_field(name: str, column: pa.ChunkedArray) -> tuple[Field, pa.ChunkedArray]:
    """Describe decimals whose scale may be that of this batch only. A sink needs spare digits to raise it later."""
    own = arrow.from_arrow_type(column.type)
    extremes = [value for value in pc.min_max(column).as_py().values() if value]
    digits = max([1, *(value.adjusted() + 1 for value in extremes)]) + column.type.scale
    chosen = choose_decimal_type(digits, column.type.scale)
    if column.type.scale < 0 or not chosen.precision or chosen.precision >= column.type.precision:
        return Field(name, own, inferred=True), column
    return Field(name, chosen, inferred=True), column.cast(arrow.to_arrow_type(chosen))


def _list_keys(table: pa.Table, key: Sequence[str]) -> list[str]:
    return list(map(repr, zip(*(arrow.list_python_values(table[name]) for name in key), strict=True)))


def _require_arrow_value(target: Type, value: Any) -> Any:
    is_infinite = target.kind in ("date", "datetime", "timestamp") and value in INFINITE_TIMES
    is_text = target.kind == "decimal" and arrow.to_arrow_type(target) == pa.string()
    return value if is_infinite or is_text else arrow.require_arrow_value(target, value)


def _convert_values(values: Sequence[Any], target: Type) -> tuple[Sequence[Any], dict[int, str]]:
    """Return values that Arrow can hold, with null in place of each misfit, and the reasons of these by index."""
    if has_python_form(values, target):
        return values, {}
    convert = build_converter(target, _require_arrow_value)
    converted: list[Any] = []
    misfits = {}
    for index, value in enumerate(values):
        try:
            converted.append(None if value is None else convert(value))
        except (ValueError, TypeError, LookupError) as error:
            misfits[index] = str(error)
            converted.append(None)
    return converted, misfits
