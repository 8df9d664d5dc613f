"""Maps types to the columns of ClickHouse and back, and describes tables.

Where several types share a column type, such as text and binary, the comment of the column names the type.
"""
# ruff: noqa: S608 -- names and texts are quoted

import contextlib
import re
from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from collect_node._data import types
from collect_node._plugin.tables import (
    merge_fields,
)
from collect_node.plugin import Field, Permanent, Schema, Type, parse_type
from plugins.clickhouse.connection import Connection, quote_name, quote_text
from plugins.shared.tables.names import INTERNAL_PREFIX

MARK = "collect-node"
"""The comment of the tables that the sink has created, and the start of its comments on columns."""
_DIGITS = {"s": 0, "ms": 3, "us": 6, "ns": 9}
_NUMBERS = {
    "boolean": "Bool",
    **{kind: kind.capitalize().replace("Uint", "UInt") for kind in (*types.INTEGER_RANGES, *types.FLOAT_KINDS)},
}
_NATIVE = {**_NUMBERS, "date": "Date32", "uuid": "UUID", "text": "String"}
_KINDS = {native: kind for kind, native in _NATIVE.items()} | {"Date": "date"}
_MAX_DECIMAL_DIGITS = 76


class Table(msgspec.Struct, kw_only=True):
    """A table or a view, without the sink's internal columns.

    Attributes:
        rows: How many it stores; None for a view.
        is_made: The sink has created it.
        sorted_by: Its sorting key as SQL. `schema.key` has the columns in it.
        partitioned_by: Its partition key as SQL.
        native: Column -> its type as SQL.
        computed: The columns that take no values.
        defaulted: Column -> its DEFAULT as SQL, if it has one.
        feeds: The materialized views that an insert into it would fill.

    """

    name: str
    engine: str
    rows: int | None
    is_made: bool
    sorted_by: str
    partitioned_by: str = ""
    schema: Schema = Schema()
    native: dict[str, str] = {}
    computed: set[str] = set()
    defaulted: dict[str, str] = {}
    feeds: list[str] = []


async def describe_tables(db: Connection, names: Iterable[str]) -> dict[str, Table]:
    """Describe each of the tables that exists."""
    among = f"IN ({', '.join(map(quote_text, ['', *names]))}) AND database = currentDatabase()"
    listed = (
        "SELECT name, engine, total_rows, comment, sorting_key, partition_key, dependencies_table FROM system.tables"
    )
    tables = {
        name: Table(
            name=name,
            engine=engine,
            rows=_to_count(rows),
            is_made=comment == MARK,
            sorted_by=order,
            partitioned_by=parts,
            feeds=fed,
        )
        for name, engine, rows, comment, order, parts, fed in await db.fetch_rows(f"{listed} WHERE name {among}")
    }
    if not tables:
        return tables

    selected = "table, name, type, comment, is_in_sorting_key, default_kind, default_expression"
    columns = f"SELECT {selected} FROM system.columns WHERE table {among} ORDER BY position"
    for owner, name, native, comment, is_key, default, expression in await db.fetch_rows(columns):
        table = tables.get(owner)
        if table is None or name.startswith(INTERNAL_PREFIX) or default == "EPHEMERAL":
            continue
        key = (*table.schema.key, name) if is_key else table.schema.key
        table.schema = Schema((*table.schema.fields, _parse_column(name, native, comment)), key)
        table.native[name] = native
        if default in ("ALIAS", "MATERIALIZED"):
            table.computed.add(name)
        elif default == "DEFAULT":
            table.defaulted[name] = expression
    return tables


def _parse_column(name: str, native: str, comment: str) -> Field:
    """Return the field for a column. A type that the sink has named in the comment takes precedence."""
    named = comment.removeprefix(f"{MARK}: ")
    own = parse_type(named) if named != comment else parse_native_type(native)
    is_nullable = bool(re.match(r"(LowCardinality\()?Nullable|Variant|Dynamic", native))
    return Field(name, own or types.TEXT, nullable=is_nullable)


async def require_nanosecond_range(db: Connection, table: Table, name: str, remedy: str) -> None:
    """Raise Permanent if a column has a time that the server would change when it casts it to nanoseconds."""
    seconds = f"toUnixTimestamp64Milli(toDateTime64({quote_name(name)}, 3, 'UTC')) / 1000"
    if await db.count_rows(f"{quote_name(table.name)} WHERE abs({seconds}) >= {2**63 // 10**9}"):
        raise Permanent(
            f"column {name!r} needs nanoseconds, but has a time outside the years 1677 to 2262 that they can hold; "
            f"{remedy}",
            code="value",
        )


def _to_count(rows: int | str | None) -> int | None:
    return None if rows is None else int(rows)


def unwrap_type(native: str) -> str:
    while match := re.fullmatch(r"(?:Nullable|LowCardinality)\((.*)\)", native):
        native = match[1]
    return native


def parse_native_type(native: str) -> Type | None:
    """Return the type of a column; None if there is none, so that its values must be read as text."""
    native = unwrap_type(native)
    if native in _KINDS:
        return Type(_KINDS[native])
    if match := re.fullmatch(r"Decimal\((\d+), (\d+)\)", native):
        return Type("decimal", int(match[1]), int(match[2]))

    # The digit is the precision of DateTime64. A plain DateTime, with or without a time zone, has whole seconds.
    if match := re.fullmatch(r"DateTime(?:64\((\d).*|\(.*)?", native):
        unit = next(unit for unit, digits in _DIGITS.items() if digits >= int(match[1] or 0))
        return parse_type(f"timestamp({unit})")
    if match := re.fullmatch(r"Array\((.*)\)|Map\(([^,]*), (.*)\)", native):
        return _parse_nested_type([part for part in match.groups() if part], is_list=bool(match[1]))
    if re.fullmatch(r"U?Int(128|256)", native):
        return types.DECIMAL
    return {"FixedString": Type("binary"), "JSON": types.JSON}.get(native.partition("(")[0])


def _parse_nested_type(parts: list[str], *, is_list: bool) -> Type | None:
    """Return the type of an Array or a Map; None unless it holds only numbers, texts, and further such types."""
    children = [child for child in map(parse_native_type, parts) if child]
    if len(children) != (1 if is_list else 2):
        return None
    if not all(child.children or child.kind in (*_NUMBERS, "text") for child in children):
        return None
    return types.build_list_type(*children) if is_list else types.build_map_type(*children)


def choose_field(field: Field) -> Field:
    """Return the column for a field. Nested values become JSON, because an Array, a Map or a Tuple cannot be null."""
    chosen = field.type
    if chosen.kind in types.NESTED_KINDS:
        chosen = types.JSON
    elif chosen.kind in ("text", "time", "duration", "interval"):
        chosen = types.TEXT
    elif (chosen.precision or 0) > _MAX_DECIMAL_DIGITS:
        chosen = types.DECIMAL
    return Field(field.name, chosen, field.nullable)


def choose_shared_field(field: Field) -> Field:
    """Return the column for a field of a scope. Its type never changes, so it leaves room for those of other scopes."""
    chosen = choose_field(field).type
    if chosen.kind in types.INTEGER_RANGES and chosen.kind != "uint64":
        chosen = types.INT64
    elif chosen.precision:
        chosen = replace(chosen, precision=max(chosen.precision, 38))
    elif chosen.kind in ("datetime", "timestamp") and chosen.unit != "ns":
        chosen = Type(chosen.kind)
    with contextlib.suppress(ValueError):  # all scopes must be able to read the comment of the column
        if chosen == types.NULL or parse_type(str(chosen)) == chosen:
            return Field(field.name, chosen, field.nullable)
    raise Permanent(f"the field {field.name!r} has an unknown type", code="column")


def format_type(own: Type) -> str:
    """Return the column type for a type that `choose_field` has returned."""
    if own.kind in ("datetime", "timestamp"):
        return f"DateTime64({_DIGITS[own.unit]}, 'UTC')"
    return f"Decimal({own.precision}, {own.scale})" if own.precision else _NATIVE.get(own.kind, "String")


def format_column(field: Field) -> str:
    native = format_type(field.type)
    comment = "" if parse_native_type(native) == field.type else f" COMMENT {quote_text(f'{MARK}: {field.type}')}"
    return f"{quote_name(field.name)} {f'Nullable({native})' if field.nullable else native}{comment}"


def merge_columns(first: Iterable[Field], second: Iterable[Field]) -> list[Field]:
    """Apply `merge_fields`, and choose types that ClickHouse has."""
    return list(map(choose_field, merge_fields(first, second)))
