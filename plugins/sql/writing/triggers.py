"""Keeps the triggers of the user's tables from making a copy of a database differ from its source unnoticed.

Triggers always fire. After a full run of several tables, each table is compared with its staged rows. If a trigger has
changed it, the staged rows are written once more, as an ordinary update. What differs even then is reported. A
single table is only compared.

Other writes cannot be compared as a whole. If the code of a trigger appears to skip rows, the stored rows are counted.
If it appears to set a column, an upsert looks its values up. The code alone is no evidence, because a condition may
never hold, so it gives only a warning.
"""

import re
from collections.abc import Collection, Mapping, Sequence

from collect_node._plugin.notices import NoticeText, as_warning
from collect_node._plugin.outcomes import CHANGED_BY_TRIGGER
from plugins.sql.database import Database, Row, SqlCondition, find_assigned_columns
from plugins.sql.writing.moves import RowMover, TableMove
from plugins.sql.writing.schema_manager import SchemaManager

_WRITE = re.compile(
    r"""\b(?:into|update(?:\s+or\s+\w+)?|delete\s+from)\s+(?:only\s+)?(?:(?:"[^"]+"|`[^`]+`|\w+)\.)?"""
    r"""(?:"([^"]+)"|`([^`]+)`|\[([^\]]+)\]|(\w+))""",
    re.IGNORECASE,
)
_REMEDY = "for an exact copy, disable or drop it while the task runs"


def find_written_tables(code: str) -> set[str]:
    """Find the names of the tables that the code of a trigger appears to write, in lower case and without schemas."""
    return {"".join(parts).lower() for parts in _WRITE.findall(code)}


def find_set_columns(code: str, name: str) -> set[str]:
    """Find the columns of the table `name` that the code of its trigger appears to set, in lower case."""
    assigned = find_assigned_columns(code)
    if strip_schema(name) in find_written_tables(code):  # as triggers of SQLite do, which cannot change NEW
        assigned |= set(re.findall(r"""(?:\bset|,)\s*["`]?(\w+)["`]?\s*=""", code.lower()))
    return assigned


def strip_schema(name: str) -> str:
    """Spell the name of a table as `find_written_tables` does."""
    return name.rpartition(".")[2].lower()


async def move_past_triggers(mover: RowMover, moves: Sequence[TableMove]) -> list[NoticeText]:
    """Carry out the moves, and undo what triggers do to the copied values. Returns a gap for each that stays."""
    db = mover.db
    schemas = mover.schemas
    triggers = {move.name: await db.catalog.read_triggers(schemas.schema, move.name) for move in moves}
    writers = _find_trigger_writers(triggers)
    triggered = {name: others for name in writers if (others := set(writers[name]) - {name})}
    await mover.move_rows(moves, triggered)
    if not any(triggers.values()):
        return []

    compared = [move for move in moves if move.replaces and move.staging]
    changed = await _select_changed_tables(db, schemas, compared)
    if changed:
        for move in changed:
            await mover.restore_values(move)
        # These updates fire triggers too, so the tables that triggers write into are filled once more.
        again = [move for move in moves if move.replaces and move.name in triggered]
        await RowMover(db, schemas).move_rows(again, triggered)
        changed = await _select_changed_tables(db, schemas, compared)

    gaps = []
    for move in changed:
        names = {name for table in (move.name, *writers[move.name]) for name, _ in triggers[table]}
        gaps.append(await _explain_difference(db, schemas, move, sorted(names)))
    return gaps


async def move_and_compare(mover: RowMover, moves: Sequence[TableMove]) -> list[NoticeText]:
    """Carry out the moves of one stream. Returns a gap for each table whose triggers have changed or skipped rows."""
    db = mover.db
    schemas = mover.schemas
    triggers = {move: await db.catalog.read_triggers(schemas.schema, move.name) for move in moves if move.staging}
    watched = [move for move in triggers if triggers[move]]
    appends = [move for move in watched if not (move.replaces or move.key)]
    skipping = [move for move in appends if (await schemas.read_write_rules(move.name)).skips_rows]
    before = {move: await _count_rows(db, _select_stored(schemas, move)) for move in skipping}
    await mover.move_rows(moves)

    gaps = []
    for move, earlier in before.items():
        added = await _count_rows(db, _select_stored(schemas, move)) - earlier
        if added < await _count_rows(db, move.staged):
            gaps.append(explain_skipped_rows(move.name))
    for move in watched:
        if await _replaces_all_rows(db, schemas, move) and await _has_changed_values(db, schemas, move, move.columns):
            gaps.append(await _explain_difference(db, schemas, move, sorted(name for name, _ in triggers[move])))
    return gaps


def explain_skipped_rows(name: str) -> NoticeText:
    """Word the gap. It has no count, so that all batches of a run give the same one."""
    problem = f"a trigger of table {name} has skipped new rows"
    return CHANGED_BY_TRIGGER.attach(problem, "to get such rows as dead letters, let the trigger raise an error")


def explain_changed_column(name: str, column: str) -> NoticeText:
    return CHANGED_BY_TRIGGER.attach(f"table {name} differs from its source in {column} because of a trigger", _REMEDY)


async def _replaces_all_rows(db: Database, schemas: SchemaManager, move: TableMove) -> bool:
    """Check whether a table is meant to equal its whole staging table after the move."""
    table = await schemas.describe_table(move.name)
    if not move.replaces or move.partitions or table is None or table.inherited:  # a trigger may fill its children
        return False
    whole = SqlCondition(f"FROM {schemas.quote_table(move.staging)}")
    return await _count_rows(db, whole) == await _count_rows(db, move.staged)


def _select_stored(schemas: SchemaManager, move: TableMove) -> SqlCondition:
    own = schemas.own_rows
    return SqlCondition(f"FROM {schemas.quote_table(move.name)} WHERE {own.text}", own.values)


async def _count_rows(db: Database, rows: SqlCondition) -> int:
    """Count rows. `rows` has FROM and WHERE."""
    [[count]] = await db.fetch_rows(f"SELECT count(*) {rows.text}", *rows.values)
    return int(count)


def _find_trigger_writers(triggers: Mapping[str, Sequence[Row]]) -> dict[str, list[str]]:
    """Map each table to the tables whose triggers appear to write into it. `triggers`: their names and their code."""
    written = {name: find_written_tables("\n".join(code for _, code in rows)) for name, rows in triggers.items()}
    return {name: [other for other in written if strip_schema(name) in written[other]] for name in triggers}


async def _select_changed_tables(db: Database, schemas: SchemaManager, moves: Sequence[TableMove]) -> list[TableMove]:
    return [move for move in moves if await _has_changed_values(db, schemas, move, move.columns)]


async def _explain_difference(
    db: Database, schemas: SchemaManager, move: TableMove, triggers: Sequence[str]
) -> NoticeText:
    columns = [name for name in move.columns if await _has_changed_values(db, schemas, move, [name])]
    culprit = f"the trigger {' or '.join(triggers)}" if triggers else "a trigger of another table"
    problem = f"table {move.name} differs from its source in {', '.join(columns)} because of {culprit}"
    return CHANGED_BY_TRIGGER.attach(problem, _REMEDY)


async def _has_changed_values(db: Database, schemas: SchemaManager, move: TableMove, names: Collection[str]) -> bool:
    """Compare some columns of a table with its staging table. Values of different types cannot be compared."""
    table = await schemas.describe_table(move.name)
    assert table is not None
    comparable = [name for name in names if table.columns[name].value_type == move.columns[name].value_type]
    if not comparable or schemas.scope:
        return False
    only = await schemas.quote_only(move.name)
    stored = await db.reader.digest_table(only, [table.columns[name] for name in comparable])
    staged = await db.reader.digest_table(
        schemas.quote_table(move.staging), [move.columns[name] for name in comparable]
    )
    return stored != staged


async def warn_of_skipped_rows(schemas: SchemaManager, name: str) -> None:
    """Warn if a trigger appears to drop new rows. It is for writes that cannot be compared afterwards."""
    if (await schemas.read_write_rules(name)).skips_rows:
        schemas.context.report(
            as_warning(
                f"a trigger of table {name} may skip new rows, which then count as written although they are not "
                "stored; to get them as dead letters, let the trigger raise an error"
            )
        )


async def warn_of_assignments(db: Database, schemas: SchemaManager, name: str, fields: Collection[str]) -> set[str]:
    """Warn of the fields whose columns a trigger appears to set, and return them."""
    suspects = set[str]()
    for trigger, code in await db.catalog.read_triggers(schemas.schema, name):
        assigned = find_set_columns(code, name)
        if columns := sorted(field for field in fields if field.lower() in assigned):
            suspects.update(columns)
            schemas.context.report(
                as_warning(
                    f"the trigger {trigger} of table {name} sets {', '.join(columns)}, so the copy may differ from its "
                    f"source; {_REMEDY}"
                )
            )
    return suspects
