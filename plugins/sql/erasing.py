"""Deletes records from the tables of a sink, from its staging tables, and from its lists of keys."""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

from collect_node.plugin import Erasure, Permanent
from plugins.sql.columns import Fitter, by_name
from plugins.sql.constraints import delete_rows
from plugins.sql.database import VALUE, Column, Condition, Database
from plugins.sql.state import HELD, POSITIONS, SHARD, TABLES, State
from plugins.sql.writer import keys_of


async def erase(db: Database, state: State, fitter: Fitter, erasure: Erasure) -> int:
    """Returns the number of rows. A table without the field has none."""
    filled = await state.rows(TABLES, "name, staging")
    keys, total = {keys_of(erasure.task, name) for name, _ in filled}, 0
    for name in sorted(keys | {name for row in filled for name in row if name}):
        table = await fitter.table(name)
        if table is None or (column := by_name(db, table).get(db.folded(erasure.field))) is None:
            continue
        where = _older(db, column, erasure) if erasure.before else _equal(db, column, erasure)
        rows = f"FROM {fitter.place(name)} WHERE {where.text}"
        async with db.transaction():
            [[count]] = await db.rows(f"SELECT COUNT(*) {rows}", *where.values)
            if count and not erasure.plan:
                await _note_erased(db, state, name, Condition(rows, where.values), int(count))
            if count and not erasure.plan and erasure.before:  # retention must not cascade into other tables
                references = await fitter.find_foreign_keys(name, incoming=True)
                await delete_rows(db, fitter.place(name), references, where)
            elif count and not erasure.plan:
                await db.run(f"DELETE {rows}", *where.values)
        total += 0 if name in keys else int(count)
    return total


async def _note_erased(db: Database, state: State, name: str, rows: Condition, count: int) -> None:
    """Lower the counts that `plugins.sql.verify` checks. Otherwise the erased rows would be collected again."""
    await state.note_deleted(name, count)
    for (run,) in await state.rows(TABLES, "run", staging=name):
        column = db.quoted(SHARD)
        for shard, erased in await db.rows(
            f"SELECT {column}, COUNT(*) {rows.text} GROUP BY {column}", *rows.values
        ):
            lower = f"UPDATE {{table}} SET records = records - {erased:d} WHERE published = {HELD}"
            await state.change(POSITIONS, lower, run=run, shard=shard)


def _equal(db: Database, column: Column, erasure: Erasure) -> Condition:
    marks = ", ".join([VALUE] * len(erasure.values))
    return Condition(f"{db.exact_text.format(column.quoted)} IN ({marks})", erasure.values)


def _older(db: Database, column: Column, erasure: Erasure) -> Condition:
    if db.typed and column.kind in ("date", "datetime", "timestamp"):
        mark, value = db.bound(column, erasure.before)
        return Condition(f"{column.quoted} < {mark}", (value,))
    if db.typed and column.kind != "text":
        raise Permanent(f"column {column.name} is {column.type}; name a field with times", code="options")
    text = db.exact_text.format(column.quoted)
    return Condition(f"{text} LIKE {VALUE} AND {text} < {VALUE}", ("____-__-__%", erasure.cutoff_day))
