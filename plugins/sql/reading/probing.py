"""Finds the columns whose values need another type than the declared one. The plan of a run does that for all shards.

MySQL has types that are used in two ways, such as TIME for a time of day and for a duration. The server searches these
columns for values of the rarer use. A column of SQLite may hold anything. A sample proposes its type, and SQLite then
searches all rows for values that may not fit.
"""
# ruff: noqa: S608 -- identifiers are quoted

import dataclasses
import re
from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from collect_node._data import types
from collect_node._data.exact_json import from_json
from collect_node._data.types import Field, Type
from collect_node._data.values import convert_value, infer_type
from collect_node.plugin import Permanent, Schema
from plugins.sql.database import Column, Database, SqlCondition, join_or
from plugins.sql.reading.relation import Relation
from plugins.sql.reading.scan import MAX_PAGE_BYTES, has_row

SAMPLE_ROWS = 1000
MISFIT_ROWS = 200
"""Rows with doubtful values that are fetched at once."""
_ZONE = re.compile(r":.*[Zz+-]")


@dataclasses.dataclass
class _Evidence:
    """The `type` that a column needs for the `values` that have decided it so far."""

    column: Column
    type: Type
    values: list[Any] = dataclasses.field(default_factory=list)

    def add_values(self, values: Sequence[Any]) -> bool:
        """Consider more values, which may be NULL. Returns whether they change the type."""
        declared = self.column.value_type
        new = [value for value in values if value is not None]
        if not new or _choose_type(declared, new) == self.type:
            return False
        needed = _choose_type(declared, [*self.values, *new])
        if needed == self.type:
            return False
        self.type = needed
        self.values += new
        return True


async def probe_fields(db: Database, relation: Relation, *, is_final: bool = True) -> Schema:
    """Return the fields that replace declared ones.

    `is_final`: no later run adds rows to these. A column without a type and without a value then becomes text.
    """
    return Schema((*await _find_fallbacks(db, relation), *await _infer_fields(db, relation, is_final=is_final)))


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


async def sample_fields(db: Database, relation: Relation) -> Schema:
    """Return the fields that the first rows suggest in place of declared ones. It searches nothing."""
    evidence, _ = await _read_sample(db, relation)
    return Schema(tuple(_list_changed_fields(evidence)))


async def _infer_fields(db: Database, relation: Relation, *, is_final: bool) -> list[Field]:
    evidence, is_whole = await _read_sample(db, relation)
    try:
        while not is_whole and await _find_misfits(db, relation, evidence):
            pass
    except Permanent as error:
        if error.code != "timeout":  # the values that were not seen and do not fit become dead letters
            raise
    for column in evidence:
        if is_final and column.type == types.NULL:
            column.type = types.TEXT
    return _list_changed_fields(evidence)


async def _read_sample(db: Database, relation: Relation) -> tuple[list[_Evidence], bool]:
    """Return what the first rows say about each `inferred` column, and whether there are no other rows."""
    evidence = [_Evidence(column, column.value_type) for column in relation.columns.values() if column.inferred]
    if not evidence:
        return [], True

    listed = ", ".join(entry.column.select for entry in evidence)
    async with db.transaction(read_only=True):
        page = await db.fetch_page(
            f"SELECT {listed} FROM {relation.source} LIMIT {SAMPLE_ROWS}", (), (), MAX_PAGE_BYTES
        )

    for index, entry in enumerate(evidence):
        entry.values = [row[index] for row in page.rows if row[index] is not None]
        if entry.values:
            entry.type = _choose_type(entry.type, entry.values)
    return evidence, len(page.rows) < SAMPLE_ROWS and not page.truncated


async def _find_misfits(db: Database, relation: Relation, evidence: Sequence[_Evidence]) -> bool:
    """Search all rows until a value changes the type of its column. Returns False if none does."""
    tests = [(entry, test) for entry in evidence if (test := db.reader.build_misfit_test(entry.column, entry.type))]
    if not tests:
        return False
    listed = ", ".join(f"CASE WHEN {test} THEN {entry.column.select} END" for entry, test in tests)
    where = " ".join(f"WHEN {test} THEN 1" for _, test in tests)  # SQLite allows no more than 1,000 nested ORs
    statement = f"SELECT {listed} FROM {relation.source} WHERE CASE {where} END"
    async with db.transaction(read_only=True), db.open_cursor(statement, ()) as fetch:
        while rows := (await fetch(MISFIT_ROWS)).rows:
            changed = [entry.add_values([row[index] for row in rows]) for index, (entry, _) in enumerate(tests)]
            if any(changed):
                return True
    return False


def _list_changed_fields(evidence: Sequence[_Evidence]) -> list[Field]:
    fields = []
    for entry in evidence:
        column = entry.column
        if entry.type != column.value_type:
            # A sink takes text in a BLOB column for base64, so a copy gets a column without a type.
            native = column.native
            if native and column.value_type.kind == "binary":
                native = (native[0], "")
            fields.append(replace(column.field, type=entry.type, native=native))
    return fields


def _choose_type(declared: Type, values: Sequence[Any]) -> Type:
    """Return a type that holds all the values: the declared one if it does."""
    if declared in (types.DECIMAL, types.NULL) or not all(_fits_type(value, declared) for value in values):
        classes = set(map(type, values))
        return infer_type(values) if len(classes) == 1 or classes == {int, float} else types.TEXT
    has_zone = declared.kind == "datetime" and any(_ZONE.search(str(value)) for value in values)
    return Type("timestamp") if has_zone else declared


def _fits_type(value: Any, declared: Type) -> bool:
    if (declared.kind == "binary") != isinstance(value, bytes):
        return False
    try:
        if declared.kind == "json" and isinstance(value, str):
            from_json(value)
        else:
            convert_value(value, declared)
    except (ValueError, RecursionError):
        return False
    return True
