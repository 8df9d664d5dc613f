"""Gives each value that an expression reads its SQL type, and groups the rows whose types are equal.

    the field has       its values have
    a declared type     that type. A value that does not fit makes its row a dead letter
    an inferred type    that type, as in a sink. A value that does not fit has the type that it would get alone
    no type             each the type of its class, so that the other rows of the batch do not matter

A decimal without a limit, or with more digits than DuckDB has, gets the scale of each value. A CHAR column loses
its padding, which its database ignores too.
"""

import contextlib
import re
from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from decimal import Decimal
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from collect_node._data import arrow, types
from collect_node._data.values import (
    ZERO_DATE,
    build_converter,
    convert_value,
    has_python_form,
    infer_type,
    to_json_value,
)
from collect_node._plugin.duplicate_keys import (
    count_arrow_duplicate_keys,
    count_duplicate_keys,
    has_inner_duplicate_keys,
    iter_json_texts,
    may_hold_json_text,
)
from collect_node.plugin import Field, JsonText, Record, Type
from plugins.files.reading.inference import infer_text_type
from plugins.transforms.expressions.syntax import INNER_KEYS

MAX_DIGITS = 38
"""Of a decimal in DuckDB."""
_MIN_DIGITS = 19
"""Of a decimal whose type follows its value. With 18 or fewer, DuckDB would not widen a result."""
INTERVAL = Type("interval")
Signature = tuple[Type, ...]
"""The types of the inputs of a query, in order."""
_ERRORS = (ValueError, TypeError, OverflowError, RecursionError, pa.ArrowException)
_WIDER_TYPES = {
    **dict.fromkeys(("int8", "int16", "uint8", "uint16"), Type("int32")),
    "uint32": types.INT64,
    "uint64": Type("decimal", 20),
    "text": types.TEXT,
}
"""In DuckDB, a `tinyint` times 100 would overflow, and so would a difference of unsigned numbers."""
_CLASS_TYPES = {type(None): types.NULL, str: types.TEXT, bool: types.BOOLEAN, float: types.FLOAT64}
_PLAIN_KEY = re.compile(r"\w+", re.ASCII)
_ESCAPED_WORD_CHARACTER = r"\\u00(3\d|[4-7])"
_ISO_INTERVAL = re.compile(
    r"P(?:(-?\d+)Y)?(?:(-?\d+)M)?(?:(-?\d+)D)?(?:T(?:(-?\d+)H)?(?:(-?\d+)M)?(?:(-?\d+(?:\.\d+)?)S)?)?"
)


class InputColumn(NamedTuple):
    """The values of one field: a list, or an Arrow column. A ValueError stands for a value that cannot be read."""

    values: Any
    field: Field | None

    @property
    def expected_type(self) -> Type:
        """The type that the schema announces; `null` if it has none."""
        if self.field is None:
            return types.NULL
        own = self.field.type
        if own.children and _has_wide_decimal(own):
            return types.JSON
        return Type("decimal", _MIN_DIGITS) if self.has_open_scale else _WIDER_TYPES.get(own.kind, own)

    @property
    def has_open_scale(self) -> bool:
        own = self.field.type if self.field else types.NULL
        return own.kind == "decimal" and (own.precision is None or own.precision > MAX_DIGITS)

    @property
    def is_declared(self) -> bool:
        return self.field is not None and not self.field.inferred and self.field.type != types.NULL

    @property
    def is_mixed_text(self) -> bool:
        """Whether it is inferred as text from JSON values, which may also be numbers or booleans."""
        field = self.field
        return field is not None and field.inferred and field.type.kind == "text" and not field.null_texts

    def count_duplicate_keys(self, keys: Collection[str]) -> int:
        """Count the JSON texts that repeat a key, perhaps one of these. SQL also reads a text column as JSON."""
        values = self.values
        if not isinstance(values, list):
            if values.type not in (pa.string(), pa.json_()):
                return count_arrow_duplicate_keys(values)
            texts = values.cast(pa.string())
        else:
            is_nested = self.field and self.field.type.children and may_hold_json_text(self.field)
            strings = iter_json_texts(values) if is_nested else (value for value in values if isinstance(value, str))
            texts = pa.array([text.encode(errors="replace") for text in strings], pa.large_binary()).cast(pa.string())
        suspects = _select_suspects(texts, keys).to_pylist()
        return sum(map(has_inner_duplicate_keys, suspects)) if INNER_KEYS in keys else count_duplicate_keys(suspects)


def _select_suspects(texts: Any, keys: Collection[str]) -> Any:
    """Keep the texts that may repeat one of these keys. To parse all would take far longer than the expression."""
    if not all(map(_PLAIN_KEY.fullmatch, keys)):
        return texts.filter(pc.match_substring(texts, "{"))
    patterns = [_ESCAPED_WORD_CHARACTER, *(f'"{key}".*"{key}"' for key in keys)]
    return texts.filter(pc.match_substring_regex(texts, "(?s)" + "|".join(patterns)))


def _has_wide_decimal(source: Type) -> bool:
    return (source.precision or 0) > MAX_DIGITS or any(_has_wide_decimal(child.type) for child in source.children)


class InputRows(NamedTuple):
    """The inputs of a query in the `size` rows of one batch, as lists."""

    columns: Mapping[str, InputColumn]
    size: int

    def describe_types(self) -> Hashable:
        """Return what is equal for the batches that have the same fields, and values of the same types."""
        typed = (_type_column(name, column, {})[0] for name, column in self.columns.items())
        signatures = frozenset(zip(*map(_merge_nulls, typed), strict=True))
        return tuple(column.field for column in self.columns.values()), signatures


def concatenate_rows(batches: Sequence[InputRows]) -> InputRows:
    """Join batches whose inputs have the same fields."""
    columns = {
        name: InputColumn([value for rows in batches for value in rows.columns[name].values], column.field)
        for name, column in batches[0].columns.items()
    }
    return InputRows(columns, sum(rows.size for rows in batches))


class RowGroup(NamedTuple):
    """The `rows` of a batch, by their index, whose values have the same types. `arrays`: these values."""

    signature: Signature
    rows: Sequence[int]
    arrays: list[Any]


def read_table_column(table: pa.Table, declared: Mapping[str, Field], name: str) -> InputColumn | None:
    """Return a column of a table. None: the name leads into an object, so the rows are needed."""
    if name in table.column_names:
        return _strip_padding(InputColumn(table[name], declared.get(name)))
    if any(outer in table.column_names for outer in _list_objects(name)):
        return None
    return InputColumn(pa.chunked_array([pa.nulls(len(table))]), declared.get(name))


def read_record_column(records: Sequence[Record], declared: Mapping[str, Field], name: str) -> InputColumn:
    """Return the values of a field. Dots in its name may lead into objects. A missing value is None."""
    if "." not in name:
        return _strip_padding(InputColumn([record.get(name) for record in records], declared.get(name)))
    return InputColumn([_read_member(record, name) for record in records], _find_member_field(declared, name))


def list_opened_columns(declared: Mapping[str, Field], name: str) -> list[str]:
    """List the JSON columns that `read_record_column` parses to reach a name."""
    outers = {outer: _find_member_field(declared, outer) for outer in _list_objects(name)}
    return [outer for outer, field in outers.items() if field and field.type.kind == "json"]


def _strip_padding(column: InputColumn) -> InputColumn:
    if column.field is None or not column.field.is_padded:
        return column
    if isinstance(column.values, list):
        return column._replace(values=[value.rstrip(" ") if type(value) is str else value for value in column.values])
    return column._replace(values=pc.utf8_rtrim(column.values.cast(pa.string()), " "))


def _list_objects(name: str) -> list[str]:
    """List the fields in which a name could lie: `a` and `a.b` for `a.b.c`."""
    return [name[:index] for index, char in enumerate(name) if char == "."]


def _read_member(value: Any, name: str) -> Any:
    try:
        members = to_json_value(value) if isinstance(value, JsonText) else value
    except (ValueError, RecursionError) as error:
        return ValueError(f"its JSON cannot be read: {error}")
    if not isinstance(members, dict):
        return None
    if name in members:
        return members[name]
    outer = next((outer for outer in _list_objects(name) if outer in members), None)
    return None if outer is None else _read_member(members[outer], name[len(outer) + 1 :])


def _find_member_field(declared: Mapping[str, Field], name: str) -> Field | None:
    if name in declared:
        return declared[name]
    for outer in _list_objects(name):
        if outer in declared and declared[outer].type.kind == "struct":
            children = {child.name: child for child in declared[outer].type.children}
            return _find_member_field(children, name[len(outer) + 1 :])
    return None


def cast_arrow_column(column: InputColumn) -> Any:
    """Return an Arrow column in its `expected_type`. None: its values must be converted one by one."""
    values = column.values
    target = column.expected_type
    if values.null_count == len(values):
        return pa.nulls(len(values), to_arrow_type(target))
    if column.field is None or column.has_open_scale or target in (INTERVAL, types.NULL):
        return None
    if values.type == pa.string() and column.field.null_texts and target != types.TEXT:
        values = arrow.replace_with_nulls(values, column.field.null_texts)
    return arrow.cast_column(values, target)


def to_arrow_type(source: Type) -> pa.DataType:
    return pa.month_day_nano_interval() if source == INTERVAL else arrow.to_arrow_type(source)


def group_rows(
    columns: Mapping[str, InputColumn], count: int, errors: dict[int, str], *, merges_nulls: bool
) -> list[RowGroup]:
    """Group `count` rows by the types of their values. Those that cannot be read are added to `errors` instead.

    `merges_nulls`: a null without a type gets that of the other values of its column, which gives far fewer groups.
    """
    typed = [_type_column(name, column, errors) for name, column in columns.items()]
    if merges_nulls:
        typed = [(_merge_nulls(kinds), values) for kinds, values in typed]

    rows_by_signature: dict[Signature, list[int]] = {}
    if not errors and all(kinds.count(kinds[0]) == count for kinds, _ in typed):  # all rows have the same types
        rows_by_signature[tuple(kinds[0] for kinds, _ in typed)] = list(range(count))
    else:
        for row, signature in enumerate(zip(*(kinds for kinds, _ in typed), strict=True)):
            if row not in errors:
                rows_by_signature.setdefault(signature, []).append(row)

    groups = []
    for signature, rows in rows_by_signature.items():
        arrays = [
            _build_array(name, {row: values[row] for row in rows}, kind, errors)
            for name, (_, values), kind in zip(columns, typed, signature, strict=True)
        ]
        groups.append(RowGroup(signature, rows, arrays))
    return groups


def _merge_nulls(kinds: list[Type]) -> list[Type]:
    known = set(kinds) - {types.NULL}
    return list(known) * len(kinds) if len(known) == 1 else kinds


def _type_column(name: str, column: InputColumn, errors: dict[int, str]) -> tuple[list[Type], Sequence[Any]]:
    """Return the type of each value, and the values in the Python form of these types."""
    expected = column.expected_type
    values = column.values
    # `null_texts`, such as "NA" in a CSV file, mean null unless the column holds text.
    if column.field and column.field.null_texts and expected != types.TEXT:
        values = [None if type(value) is str and value in column.field.null_texts else value for value in values]

    is_open = expected == types.NULL or column.is_mixed_text  # each value has the type of its class
    has_one_type = not (is_open or column.has_open_scale or expected == INTERVAL)
    if has_one_type and has_python_form(values, expected):
        return [expected] * len(values), values

    convert = _type_own_value if is_open else _build_typer(column)
    kinds = []
    converted = []
    for row, value in enumerate(values):
        try:
            if isinstance(value, ValueError):
                raise value
            kind, result = convert(value)
        except _ERRORS as error:
            errors.setdefault(row, f"{name}: {error}")
            kind, result = _type_own_value(None)
        kinds.append(kind)
        converted.append(result)
    return kinds, converted


def _build_typer(column: InputColumn) -> Callable[[Any], tuple[Type, Any]]:
    """Build the function that gives a value of a field with a type its own type and its Python form."""
    expected = column.expected_type
    convert = build_converter(types.DECIMAL if column.has_open_scale else expected, _keep_special_value)

    def type_value(value: Any) -> tuple[Type, Any]:
        try:
            result = None if value is None else convert(value)
            if result is not None and expected == INTERVAL:
                return expected, _parse_interval(result)
        except ValueError as error:
            if column.is_declared:
                raise ValueError(f"{str(value)[:100]!r} does not fit into {expected}: {error}") from None
            return _type_misfit(value)
        return _type_decimal(result) if column.has_open_scale and result is not None else (expected, result)

    return type_value


def _keep_special_value(target: Type, value: Any) -> Any:
    """Convert a special value for SQL. A zero date of MySQL is null, as in a sink."""
    if isinstance(value, str) and ZERO_DATE.fullmatch(value):
        return None
    return value if value in ("infinity", "-infinity") else arrow.require_arrow_value(target, value)


def _type_misfit(value: Any) -> tuple[Type, Any]:
    if type(value) is not str:
        return _type_own_value(value)
    spelled = infer_text_type([value])
    return spelled, convert_value(value, spelled)


def _type_own_value(value: Any) -> tuple[Type, Any]:
    if kind := _CLASS_TYPES.get(type(value)):
        return kind, value
    if type(value) is int and -(2**63) <= value < 2**63:
        return types.INT64, value
    kind = infer_type([value])
    return _type_decimal(Decimal(value)) if kind.kind == "decimal" else (kind, convert_value(value, kind))


def _type_decimal(number: Decimal) -> tuple[Type, Decimal]:
    scale = max(0, -int(number.as_tuple().exponent)) if number.is_finite() else MAX_DIGITS + 1
    if scale > MAX_DIGITS or (number and number.adjusted() + 1 + scale > MAX_DIGITS):
        raise ValueError(f"{str(number)[:100]!r} is not a decimal of at most {MAX_DIGITS} digits")
    whole = _MIN_DIGITS if number.adjusted() < _MIN_DIGITS else MAX_DIGITS
    return Type("decimal", min(whole + scale, MAX_DIGITS), scale), number


def _parse_interval(text: str) -> tuple[int, int, int]:
    """Return the months, days and nanoseconds of an interval in ISO 8601."""
    if (match := _ISO_INTERVAL.fullmatch(text)) is None:
        raise ValueError("it is not written as in ISO 8601")
    years, months, days, hours, minutes, seconds = (Decimal(part or 0) for part in match.groups())
    return int(years * 12 + months), int(days), int((hours * 3600 + minutes * 60 + seconds) * 10**9)


def _build_array(name: str, values: dict[int, Any], kind: Type, errors: dict[int, str]) -> pa.Array:
    """Build a column from values by their row. One that Arrow refuses, such as broken Unicode, becomes an error."""

    def build_values(items: list[Any]) -> pa.Array:
        return pa.array(items, to_arrow_type(kind)) if kind == INTERVAL else arrow.build_array(items, kind)

    with contextlib.suppress(*_ERRORS):
        return build_values(list(values.values()))
    for row, value in values.items():
        try:
            build_values([value])
        except _ERRORS:
            errors.setdefault(row, f"{name}: {str(value)[:100]!r} is not a valid value of the type {kind} in SQL")
    return build_values([None if row in errors else value for row, value in values.items()])
