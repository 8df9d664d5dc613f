"""Finds the columns whose values need another type than the declared one. The plan of a run does that for all shards.

MySQL has types that are used in two ways, such as TIME for a time of day and for a duration. The server searches these
columns for values of the rarer use. A column of SQLite may hold anything, so a sample is compared with its declaration.
"""
# ruff: noqa: S608 -- identifiers are quoted

import re
from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from collect_node.plugin import Permanent, Schema, types
from collect_node.plugin.exact_json import from_json
from collect_node.plugin.types import Field, Type
from collect_node.plugin.values import convert_value, infer_type
from plugins.sql.database import Database, SqlCondition, join_or
from plugins.sql.reading.relation import Relation
from plugins.sql.reading.scan import MAX_PAGE_BYTES, has_row

SAMPLE_ROWS = 1000
_ZONE = re.compile(r":.*[Zz+-]")


async def probe_fields(db: Database, relation: Relation) -> Schema:
    """Return the fields that replace declared ones."""
    return Schema((*await _find_fallbacks(db, relation), *await _infer_fields(db, relation)))


async def _find_fallbacks(db: Database, relation: Relation) -> list[Field]:
    fallbacks = [column.fallback for column in relation.columns.values() if column.fallback]
    try:
        if fallbacks and await has_row(db, relation, join_or(SqlCondition(test) for test, _ in fallbacks)):
            return [field for test, field in fallbacks if await has_row(db, relation, SqlCondition(test))]
    except Permanent as error:
        if error.code != "timeout":
            raise
        return [field for _, field in fallbacks]  # these hold the values of both uses
    return []


async def _infer_fields(db: Database, relation: Relation) -> list[Field]:
    columns = [column for column in relation.columns.values() if column.inferred]
    if not columns:
        return []
    statement = f"SELECT {', '.join(column.select for column in columns)} FROM {relation.source} LIMIT {SAMPLE_ROWS}"
    async with db.transaction(read_only=True):
        rows = (await db.fetch_page(statement, (), (), MAX_PAGE_BYTES)).rows
    fields = []
    for index, column in enumerate(columns):
        values = [row[index] for row in rows if row[index] is not None]
        if values and (actual := _choose_type(column.value_type, values)) != column.value_type:
            # A sink takes text in a BLOB column for base64, so a copy gets a column without a type.
            native = column.native and (column.native[0], "") if column.value_type.kind == "binary" else column.native
            fields.append(replace(column.field, type=actual, native=native))
    return fields


def _choose_type(declared: Type, values: Sequence[Any]) -> Type:
    if declared == types.DECIMAL or not all(_fits_type(value, declared) for value in values):
        return infer_type(values)
    return Type("timestamp") if declared.kind == "datetime" and any(map(_ZONE.search, values)) else declared


def _fits_type(value: Any, declared: Type) -> bool:
    if (declared.kind == "binary") != isinstance(value, bytes):
        return False
    try:
        from_json(value) if declared.kind == "json" and isinstance(value, str) else convert_value(value, declared)
    except (ValueError, RecursionError):
        return False
    return True
