"""Chooses the column types of Parquet files, and spells them for the commit records. It does not import pyarrow.

Every column is optional, so that a file never contradicts the other files of its folder.

A decimal without a precision, such as PostgreSQL's `numeric`, has no counterpart in Parquet. Its column starts as
`DEFAULT_DECIMAL` and gains digits when a value needs them.

A guessed column that has become text is listed twice: first with its earlier type, which decides how its values are
spelled, and then as text.
"""

import contextlib
from collections.abc import Collection, Iterable, Sequence
from itertools import chain
from typing import Any, NamedTuple

from msgspec.structs import replace

from collect_node._data import types
from collect_node._data.values import convert_value
from collect_node._plugin.evolution import SPELLED_KINDS
from collect_node.plugin import Field, Permanent, Schema, Type
from plugins.shared.tables.spelling import PARSED_KINDS

DEFAULT_DECIMAL = Type("decimal", 27, 9)
"""It can grow to the 20 decimal places of a quotient in PostgreSQL within `types.MAX_COMMON_PRECISION`."""
MAX_DIGITS = 76
"""The highest precision that Arrow can write."""
_LARGE = "int64 large"
_KINDS_WITH_TEXT_FORM = frozenset({"text", "json", *SPELLED_KINDS})


class StoredColumns(NamedTuple):
    """The `schema` of Parquet files. `large`: the int64 columns with a value that float64 cannot hold."""

    schema: Schema
    large: frozenset[str] = frozenset()


def parse_columns(columns: Sequence[str]) -> StoredColumns:
    """Parse the columns of a commit record. Each is a type and a name, with a tab in between."""
    words = {name: word for word, _, name in (column.partition("\t") for column in columns)}
    fields = (
        Field(name, types.parse_type("int64" if word == _LARGE else word), inferred=True)
        for name, word in words.items()
    )
    return StoredColumns(Schema(tuple(fields)), frozenset(name for name, word in words.items() if word == _LARGE))


def format_columns(
    fields: Iterable[Field], large: Collection[str], versions: Iterable[Sequence[str]] = ()
) -> list[str]:
    """Spell columns for a commit record.

    Args:
        fields: The columns.
        large: See `StoredColumns`.
        versions: Earlier results of this function, from which a column that has become text gets its earlier type.

    """
    earlier = _choose_non_text_types(chain.from_iterable(versions))
    columns = []
    for field in fields:
        if field.type == types.TEXT and field.name in earlier:
            columns.append(f"{earlier[field.name]}\t{field.name}")
        is_large = field.name in large and field.type == types.INT64
        columns.append(f"{_LARGE if is_large else field.type}\t{field.name}")
    return columns


def find_widened_columns(columns: Sequence[str]) -> dict[str, Type]:
    """Return the earlier type of each column of a commit record that was widened to text."""
    current = parse_columns(columns).schema.index_fields()
    return {name: kind for name, kind in _choose_non_text_types(columns).items() if current[name].type == types.TEXT}


def has_other_type(columns: Sequence[str], name: str, wanted: Type) -> bool:
    """Check whether the columns of a commit record store the values of a field in another type than `wanted`."""
    field = parse_columns(columns).schema.index_fields().get(name)
    return field is not None and field.type not in (types.NULL, wanted)


def _choose_non_text_types(columns: Iterable[str]) -> dict[str, Type]:
    """Choose a type other than text for each name. A time is preferred, because it has the most spellings."""
    chosen: dict[str, Type] = {}
    for column in dict.fromkeys(columns):
        [field] = parse_columns([column]).schema.fields
        has_parsed_kind = chosen.get(field.name, types.NULL).kind in PARSED_KINDS
        if field.type not in (types.NULL, types.TEXT) and not has_parsed_kind:
            chosen[field.name] = field.type
    return chosen


def choose_field(field: Field, large: Collection[str]) -> Field:
    """Return the column for a field. All columns count as inferred, since the files do not say which are.

    `large`: see `StoredColumns`.
    """
    if field.inferred and field.type == types.FLOAT64 and field.name in large:
        return replace(field, type=types.INT64)
    return Field(field.name, choose_type(field.type), inferred=True)


def choose_type(source: Type) -> Type:
    """Return the type in which Parquet stores the values of a type."""
    if source.kind in ("text", "interval"):
        return types.TEXT
    if source.kind == "struct" and not source.children:
        return types.JSON
    if _is_unsized(source):
        return DEFAULT_DECIMAL
    children = tuple(Field(child.name, choose_type(child.type)) for child in source.children)
    return replace(
        source, unit="ms" if source.unit == "s" and source.kind != "duration" else source.unit, children=children
    )


def choose_portable_type(exact: Type) -> Type:
    """Return a type with text in place of the parts that Spark refuses in a Parquet file."""
    has_nanoseconds = exact.kind in ("datetime", "timestamp") and exact.unit == "ns"
    if exact.kind in ("uuid", "time") or has_nanoseconds or (exact.precision or 0) > types.MAX_COMMON_PRECISION:
        return types.TEXT
    children = tuple(replace(child, type=choose_portable_type(child.type)) for child in exact.children)
    return replace(exact, children=children)


def _is_unsized(source: Type) -> bool:
    return source.kind == "decimal" and (source.precision is None or source.precision > MAX_DIGITS)


def has_unsized_decimal(source: Type) -> bool:
    """Check whether a type is or contains a decimal whose precision Parquet cannot declare."""
    return _is_unsized(source) or any(has_unsized_decimal(child.type) for child in source.children)


def size_decimals(source: Type, column: Type, values: Sequence[Any]) -> Type:
    """Return `source` with a precision for each unsized decimal that holds the values, as far as Parquet allows it.

    `column`: the type that the field has in the files so far; null if it is new.
    """
    if _is_unsized(source):
        return _size_decimal(column, values)
    if not has_unsized_decimal(source):
        return source

    members: dict[str, list[Any]] = {child.name: [] for child in source.children}
    for value in _convert_valid_values(values, source):
        # Collect the values of each child type. A struct is one row, a map has a row for each pair of key and value,
        # and a list has a row with one member for each item.
        rows = [value.values()] if source.kind == "struct" else value
        for row in zip(rows) if source.kind == "list" else rows:
            for items, item in zip(members.values(), row, strict=True):
                items.append(item)

    stored = {child.name: child.type for child in column.children}
    children = (
        Field(child.name, size_decimals(child.type, stored.get(child.name, types.NULL), members[child.name]))
        for child in source.children
    )
    return replace(source, children=tuple(children))


def _convert_valid_values(values: Sequence[Any], target: Type) -> list[Any]:
    converted = []
    for value in values:
        with contextlib.suppress(ValueError, TypeError, LookupError):  # it is refused later
            converted.append(convert_value(value, target))
    return [value for value in converted if value is not None]


def _size_decimal(column: Type, values: Sequence[Any]) -> Type:
    """Widen a decimal column for these values. Those that would exceed `MAX_DIGITS` are ignored."""
    numbers = (number for number in _convert_valid_values(values, types.DECIMAL) if number.is_finite())
    parts = (f"{number.copy_abs():f}".partition(".") for number in numbers)
    sizes = {(len(whole.lstrip("0")), len(fraction.rstrip("0"))) for whole, _, fraction in parts}

    is_new = column.kind != "decimal" or column.precision is None
    digits, scale = (1, 0) if is_new else ((column.precision or 0) - column.scale, column.scale)
    for whole, fraction in sorted(sizes, key=lambda size: (sum(size), size)):
        if max(digits, whole) + max(scale, fraction) <= MAX_DIGITS:
            digits = max(digits, whole)
            scale = max(scale, fraction)

    if is_new:  # leave room for later values
        limit = types.MAX_COMMON_PRECISION if digits + scale <= types.MAX_COMMON_PRECISION else MAX_DIGITS
        scale = max(scale, min(DEFAULT_DECIMAL.scale, limit - digits))
        digits = max(digits, min((DEFAULT_DECIMAL.precision or 0) - DEFAULT_DECIMAL.scale, limit - scale))
    return Type("decimal", digits + scale, scale)


def unify_columns(versions: Sequence[Sequence[str]], *, are_guessed: bool = False) -> list[str]:
    """Return the columns that hold the values of all these versions exactly.

    Args:
        versions: Lists of columns, as `format_columns` spells them.
        are_guessed: Whether the types were guessed from a few values. A column then becomes text if its versions have
            no other common type. So does a column that one of the versions has widened already.

    Raises:
        Permanent: If no type holds all values of a column.

    """
    parsed = [parse_columns(columns) for columns in versions]
    large = frozenset[str]().union(*(version.large for version in parsed))
    widened = {name for columns in versions for name in find_widened_columns(columns)}
    unified: dict[str, Type] = {}
    for field in (field for version in parsed for field in version.schema.fields):
        earlier = unified.get(field.name, types.NULL)
        wider = types.widen_type(earlier, field.type)
        # `widen_type` never turns int64 into a float. Here `large` tells whether a float holds all values exactly.
        if {earlier, field.type} == {types.INT64, types.FLOAT64} and field.name not in large:
            wider = types.FLOAT64
        may_become_text = are_guessed or field.name in widened
        kinds = {earlier.kind, field.type.kind}
        makes_boolean_a_number = "boolean" in kinds and wider != types.BOOLEAN
        if may_become_text and kinds <= _KINDS_WITH_TEXT_FORM and (wider is None or makes_boolean_a_number):
            wider = types.TEXT
        if wider is None or has_unsized_decimal(wider):
            raise build_conflict_error(field.name, f"it is {earlier} in some rows and {field.type} in others")
        unified[field.name] = wider
    return format_columns([Field(name, kind) for name, kind in unified.items()], large, versions)


def build_conflict_error(name: str, reason: str) -> Permanent:
    """Build the error for a field whose values have no common type."""
    return Permanent(
        f"no Parquet column can hold all values of the field {name!r} exactly: {reason}. Name its type in the sink, "
        f'for example types = {{ {name} = "text" }}',
        code="schema-changed",
    )
