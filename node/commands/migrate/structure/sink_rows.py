"""Finds the rows that only a prepared sink has, which the load would remove.

An application seeds its new tables, and each installation gives the same seed row other ids and times. So rows are
matched by their natural key. What an unmatched row means depends on its table:

- The *schema history* describes the sink's own schema, and should stay. Only its names reveal such a table.
- A table with a foreign key from or to it, or with a time of the last update, holds the application's data. Users edit
  and delete its seed rows, and replacing them is the purpose of a migration. That is a note.
- About any other table nothing is known, so the user decides.

The other ids also matter to a foreign key between a loaded table and one that keeps its rows. It may stay valid, and
yet refer to other rows than before.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from collect_node._data.types import INTEGER_RANGES
from collect_node.grouping import chunk_by_count
from collect_node.plurals import format_count
from node.commands.migrate.structure.inventory import choose_schema, quote_table
from node.commands.migrate.structure.plan import Finding, TablePair, format_exclusion
from node.commands.migrate.structure.row_checks import Reference
from plugins.mysql.dialect import Mysql
from plugins.sql.database import EVERY_ROW, PLACEHOLDER, Database, TableSchema
from plugins.sql.writing.verify import count_rows

MAX_SEED_ROWS = 10_000
"""How many rows of a table are searched in the source. One statement has a parameter for each."""
ROWS_PER_FETCH = 2_000
TABLES_PER_COUNT = 100
_HISTORY_TABLE = re.compile(r"migrat|schema(?!s)|version(?!s)|changelog|updatelog|upgrade|(\b|_)patch", re.IGNORECASE)
_HISTORY_COLUMN = re.compile(r"migration|(is_?)?applied(_?at|_?on)?", re.IGNORECASE)
_STEP_COLUMN = re.compile(r"version|migration|name|file|script|checksum|hash", re.IGNORECASE)
"""The columns of a schema history that say what was applied, and not when or by whom."""
_UPDATE_TIME = re.compile(r"updated|modified", re.IGNORECASE)

_Key = tuple[str, ...]


class _Selection(NamedTuple):
    """Some columns of a table."""

    db: Database
    table: str
    columns: Sequence[str]

    def select_texts(self) -> str:
        return f"SELECT {', '.join(_cast_to_text(self.db, self.columns))} FROM {quote_table(self.db, self.table)}"


async def find_sink_rows(
    source: Database, sink: Database, pairs: Sequence[TablePair], tables: Mapping[str, TableSchema]
) -> list[Finding]:
    """Report the rows of the sink's `tables` that have no counterpart in the source."""
    findings = []
    for chunk in chunk_by_count(pairs, TABLES_PER_COUNT):
        counts = await count_rows(sink, choose_schema(sink), [pair.sink for pair in chunk])
        for pair in chunk:
            if rows := counts[pair.sink]:
                findings += await _judge_rows(source, sink, pair, tables[pair.sink], is_single=rows == 1)
    return findings


async def _judge_rows(
    source: Database, sink: Database, pair: TablePair, table: TableSchema, *, is_single: bool
) -> list[Finding]:
    """Report the rows that only the sink has in one table, by the rules of the module. `is_single`: it has one row."""
    is_linked = await _has_foreign_keys(sink, pair.sink)
    is_history = not is_linked and _is_named_like_history(pair.sink, table.columns)
    comparable = _list_comparable_columns(sink, pair, table)
    defaulted = (await sink.catalog.read_write_rules(choose_schema(sink), pair.sink)).defaulted

    # A generated primary key that is no text differs between installations, so it cannot match rows.
    counters = defaulted.intersection(table.primary_key).difference(_select_texts(table, comparable))
    key = _choose_natural_key(table, [name for name in comparable if name not in counters])
    if is_history:
        key += [name for name in comparable if _STEP_COLUMN.search(name) and name not in key]

    missing = await _find_missing_keys(source, sink, pair, key)
    if missing and is_single and not is_history:  # a single row of settings or counters may have been edited
        key_columns = [name for name in table.primary_key or _select_texts(table, key) if name in comparable]
        if not await _find_missing_keys(source, sink, pair, key_columns):
            return []
    if not missing:
        return []

    message = _describe_removal(missing, key if is_history else key[:1])  # a further column may hold a password
    exclusion = format_exclusion(pair.source)
    if is_history:
        message += "; the table seems to record the changes of the sink's own schema"
        remedy = f"check that both databases are of one version of the application, and keep its rows with {exclusion}"
        return [Finding("loss", "schema-history", pair.source, message, remedy)]
    if is_linked or any(map(_UPDATE_TIME.search, table.columns)):
        return [Finding("note", "sink-rows", pair.source, message)]
    remedy = f"if the application needs the sink's rows instead of the source's, keep them with {exclusion}"
    return [Finding("loss", "sink-rows", pair.source, message, remedy)]


async def find_changed_references(
    source: Database, sink: Database, key: Reference, parent: TablePair, child: TablePair | None
) -> list[Finding]:
    """Report a foreign key of the sink whose values mean other rows in the source.

    `child`: that table, if it is loaded and the parent is not. None: only the parent is loaded.
    """
    table = (await sink.catalog.describe_tables(choose_schema(sink), [parent.sink]))[parent.sink]
    comparable = _list_comparable_columns(sink, parent, table)
    if not set(key.referenced) <= set(comparable):
        return []
    if child and not set(key.columns) <= set(child.columns.values()):
        return []

    others = [name for name in comparable if name not in key.referenced]
    natural_key = [] if _select_texts(table, key.referenced) else _choose_natural_key(table, others)
    own, other = _select_from_both(source, sink, parent, [*key.referenced, *natural_key])
    referring = _Selection(sink, key.child, key.columns)
    remedy = f"delete these rows of {key.child} in the sink, and add them with the source's ids afterwards"
    if child:
        own, other = other, own
        _, referring = _select_from_both(source, sink, child, key.columns)
        remedy = f"do not exclude {parent.source}"

    # Find the parent rows that are referred to, and whose id goes with another natural key on the other side.
    used = f"SELECT {own.db.quote_columns(referring.columns)} FROM {quote_table(own.db, referring.table)}"
    is_used = f"({own.db.quote_columns(own.columns[: len(key.referenced)])}) IN ({used})"
    changed = await _subtract_rows(own, other, is_used)
    if not changed:
        return []

    message = (
        f"its rows would refer to other rows of {key.parent} than now, or to none: only one of the two tables is "
        f"loaded, and {key.referenced[0]} = {changed[0][0]:.60} is not the same row in both databases"
    )
    return [Finding("loss", "references", f"{key.child}.{','.join(key.columns)}", message, remedy)]


async def _has_foreign_keys(sink: Database, name: str) -> bool:
    schema, table = sink.locate_table(choose_schema(sink), name)
    outgoing = await sink.catalog.read_foreign_keys(schema, table, incoming=False)
    return bool(outgoing or await sink.catalog.read_foreign_keys(schema, table, incoming=True))


def _is_named_like_history(table: str, columns: Iterable[str]) -> bool:
    return bool(_HISTORY_TABLE.search(table.rpartition(".")[2])) or any(map(_HISTORY_COLUMN.fullmatch, columns))


def _list_comparable_columns(sink: Database, pair: TablePair, table: TableSchema) -> list[str]:
    """List the loaded columns whose values both databases spell alike."""
    kinds = ("text", *INTEGER_RANGES, "binary") if isinstance(sink, Mysql) else ("text", *INTEGER_RANGES)
    return [name for name in pair.columns.values() if table.columns[name].value_type.kind in kinds]


def _select_texts(table: TableSchema, columns: Iterable[str]) -> list[str]:
    return [name for name in columns if table.columns[name].value_type.kind not in INTEGER_RANGES]


def _choose_natural_key(table: TableSchema, columns: Collection[str]) -> list[str]:
    """Choose the texts of a unique key, else a unique key, else all texts, else all `columns`."""
    keys = [list(index.columns) for index in table.indexes if index.unique and set(index.columns) <= set(columns)]
    candidates = [*(_select_texts(table, key) for key in keys), *keys, _select_texts(table, columns)]
    return next(filter(None, candidates), list(columns))


async def _find_missing_keys(source: Database, sink: Database, pair: TablePair, key: Sequence[str]) -> list[_Key]:
    """Return the values of `key` for each row of the sink that no row of the source matches."""
    return await _subtract_rows(*_select_from_both(source, sink, pair, key))


def _select_from_both(
    source: Database, sink: Database, pair: TablePair, columns: Sequence[str]
) -> tuple[_Selection, _Selection]:
    """Return these columns of the sink, and their counterparts in the source."""
    names = {other: name for name, other in pair.columns.items()}
    return _Selection(sink, pair.sink, columns), _Selection(source, pair.source, [names[name] for name in columns])


async def _subtract_rows(own: _Selection, other: _Selection, where: str = EVERY_ROW.text) -> list[_Key]:
    """Return the rows of `own` that meet a condition, and that `other` lacks."""
    seeds = list(map(tuple, await own.db.fetch_rows(f"{own.select_texts()} WHERE {where} LIMIT {MAX_SEED_ROWS}")))
    if not seeds:
        return []
    missing = set(seeds)
    sought = list({seed[0] for seed in seeds})
    first = _cast_to_text(other.db, other.columns)[0]
    statement = f"{other.select_texts()} WHERE {first} IN ({', '.join(PLACEHOLDER for _ in sought)})"
    async with other.db.transaction(read_only=True), other.db.open_cursor(statement, sought) as fetch:
        while rows := (await fetch(ROWS_PER_FETCH)).rows:
            missing.difference_update(map(tuple, rows))
    return sorted(seed for seed in seeds if seed in missing)


def _cast_to_text(db: Database, columns: Sequence[str]) -> list[str]:
    """Return an expression for each column. Without any column, all rows get the same text."""
    text = "char" if isinstance(db, Mysql) else "text"
    return [f"coalesce(CAST({db.quote_name(name)} AS {text}), '')" for name in columns] or ["''"]


def _describe_removal(missing: Sequence[_Key], shown: Sequence[str]) -> str:
    count = format_count(len(missing), "row")
    if len(missing) == MAX_SEED_ROWS:
        count = f"at least {count}"
    example = ", ".join(f"{name} = {value[:60]!r}" for name, value in zip(shown, missing[0], strict=False))
    return f"the load removes {count} that only the sink has" + (f", such as {example}" if example else "")
