"""Describes and reads tables. A shard is one SELECT in the order of the primary key, and resumes after the last key.

Some keys do not survive the way through a driver, and some tables have none. A position then holds the number of rows
and their checksum. An interrupted shard reads these rows again. If they have changed, the run restarts.
"""

import contextlib
import hashlib
import itertools
import warnings
from collections.abc import Generator, Iterator, Sequence
from typing import Any

import sqlalchemy as sa

from collect_node._data.exact_json import to_json
from collect_node._data.values import to_json_value
from collect_node._plugin.duplicate_keys import report_duplicate_keys
from collect_node._plugin.notices import as_note
from collect_node._plugin.outcomes import LOST_DIGITS
from collect_node.plugin import Batch, CollectContext, Permanent, PluginContext, Record, Schema, Since
from plugins.shared.options.decoding import suggest_nearest_name
from plugins.shared.tables.names import INTERNAL_PREFIX
from plugins.sqlalchemy.columns import (
    adjust_column,
    build_loader,
    describe_column,
    dump_value,
    get_system,
    match_lost_digits,
    may_lose_digits,
    select_records,
)
from plugins.sqlalchemy.cursors import TableCursor


def list_tables(db: sa.Connection, schema: str | None) -> list[str]:
    return sorted(str(name) for name in sa.inspect(db).get_table_names(schema) if not name.startswith(INTERNAL_PREFIX))


def list_views(db: sa.Connection, schema: str | None) -> list[str]:
    inspector = sa.inspect(db)
    views = []
    for list_names in (inspector.get_view_names, inspector.get_materialized_view_names):
        with contextlib.suppress(NotImplementedError):
            views += list_names(schema)
    return sorted(map(str, views))


def reflect_table(db: sa.Connection, schema: str | None, name: str) -> sa.Table | None:
    """Read the definition of a table or view. Returns None if there is none."""
    if schema and not getattr(db.dialect, "supports_schemas", True):
        raise Permanent(f"{get_system(db.dialect)} has no schemas; remove `schema`", code="options")
    if not sa.inspect(db).has_table(name, schema):
        return None
    with warnings.catch_warnings(action="ignore", category=sa.exc.SAWarning):  # about indexes and unknown types
        table = sa.Table(name, sa.MetaData(), schema=schema, autoload_with=db, resolve_fks=False)
    for column in table.columns:
        adjust_column(column, db.dialect)
    return table


def describe_table(db: sa.Connection, table: sa.Table) -> Schema:
    fields = tuple(describe_column(column, get_system(db.dialect)) for column in table.columns)
    return Schema(fields, tuple(str(column.name) for column in table.primary_key))


def split_records(records: Iterator[Record], count: int, max_bytes: int) -> Iterator[tuple[list[Record], int]]:
    """Yield lists of records, and about how many bytes each has."""
    rows = []
    size = 0
    for record in records:
        rows.append(record)
        size += sum(len(value) if isinstance(value, str | bytes) else 8 for value in record.values())
        if len(rows) >= count or size >= max_bytes:
            yield rows, size
            rows = []
            size = 0
    if rows:
        yield rows, size


def select_after(key: Sequence[sa.Column[Any]], values: Sequence[Any]) -> sa.ColumnElement[bool]:
    """Select the rows after a key. SQL Server and Oracle cannot compare rows, and an index needs the first test."""
    if len(key) == 1:
        return key[0] > sa.literal(values[0], key[0].type)
    return (key[0] >= sa.literal(values[0], key[0].type)) & (
        select_after(key[:1], values) | select_after(key[1:], values[1:])
    )


class TableReader:
    """Reads a table that must exist."""

    def __init__(self, db: sa.Connection, context: PluginContext, name: str) -> None:
        table = reflect_table(db, context.options.schema, name)
        if table is None:
            known = list_tables(db, context.options.schema)
            hint = suggest_nearest_name(name, known, f"check the name; it has: {', '.join(known) or 'no tables'}")
            raise Permanent(f"the database has no table {name!r}; {hint}", code="source-missing")

        self._db = db
        self._context = context
        self._table = table
        self._name = name
        self.schema = describe_table(db, table)
        self._fields = self.schema.index_fields()

    def _report_lost_digits(self, query: sa.Select[Any]) -> None:
        """Raise Doubt if a selected row has a time that is finer than a microsecond."""
        remedy = "to keep them, read a view that converts this column to text"
        for column in self._table.c:
            if not may_lose_digits(column, self._db.dialect):
                continue
            digits = f"further digits in {column.name!r} of {self._name!r}"
            is_finer = match_lost_digits(column, self._db.dialect)
            if is_finer is None:
                self._context.report(as_note(f"times are read to the microsecond, so any {digits} are lost; {remedy}"))
            elif self._db.execute(query.order_by(None).where(is_finer).limit(1)).first() is not None:
                problem = f"times are read to the microsecond, and the {digits} would be lost"
                self._context.report(LOST_DIGITS.attach(problem, remedy))

    def open_cursor(self, since: Since) -> TableCursor:
        return TableCursor(self._db, self._table, self.schema, since)

    def _has_exact_key(self) -> bool:
        """Check that a key compares as it sorts, and returns unchanged from the driver. Oracle may sort by language."""
        kinds = {"int64", "decimal", "date"}
        kinds |= {"firebird": {"text", "datetime"}, "mssql": {"text"}}.get(get_system(self._db.dialect), set())
        return bool(self.schema.key) and all(self._fields[name].type.kind in kinds for name in self.schema.key)

    def _select_shard(self, context: CollectContext) -> sa.Select[Any]:
        key = list(self._table.primary_key)
        since = context.request.since
        query = sa.select(self._table).order_by(*key)
        if since is not None:
            query = query.where(self.open_cursor(since).select_candidates(context.shard.end))

        if context.resume is not None and "after" in context.resume:
            if list(context.resume["after"]) != sorted(self.schema.key):
                raise self._build_change_error()
            last = [build_loader(self._fields[name].type)(context.resume["after"][name]) for name in self.schema.key]
            query = query.where(select_after(key, last))
            if since is None:
                self._context.report(
                    as_note(f"the reading of {self._name!r} was resumed, so its rows are not of one moment")
                )
        return query

    def read_batches(self, context: CollectContext) -> Generator[Batch, None, None]:
        """Yield the batches of a shard. The module's docstring describes the two kinds of positions."""
        position = context.resume
        checksum = hashlib.blake2b(digest_size=16)
        is_keyed = self._has_exact_key()
        count = (position or {}).get("rows", 0)
        since = context.request.since
        cursor = since and self.open_cursor(since)
        query = self._select_shard(context)
        self._report_lost_digits(query)

        with contextlib.closing(select_records(self._db, query, self.schema)) as selected:
            records = cursor.filter_records(selected, context.shard.end) if cursor else selected

            # Without an exact key, skip the rows that were read before, and check that they are still the same.
            for record in itertools.islice(records, count):
                checksum.update(to_json(to_json_value(record)))
            if count and position["checksum"] != checksum.hexdigest():
                raise self._build_change_error()

            for rows, size in split_records(records, context.batch_records, context.batch_bytes):
                start = position
                count += len(rows)
                if is_keyed:
                    key = sorted(self.schema.key)
                    position = {"after": {name: dump_value(rows[-1][name], self._fields[name].type) for name in key}}
                else:
                    checksum.update(b"".join(to_json(to_json_value(record)) for record in rows))
                    position = {"rows": count, "checksum": checksum.hexdigest()}

                # Unless all transforms and sinks take typed values, the rows become plain JSON. That parses their JSON
                # columns, where an object keeps only one value of a repeated name.
                if not context.accepts_columns:
                    report_duplicate_keys(rows, self.schema.fields, self._context.count_changed_values)
                values = rows if context.accepts_columns else list(map(to_json_value, rows))
                batch = Batch(self._name, values, start, position, size, schema=self.schema)
                # The cursor adds its value at the end of the shard, and may reject rows that have no usable value.
                yield cursor.complete_batch(batch, context.shard.end) if cursor else batch

        if position is None:  # no row: a sink can still create an empty copy
            yield Batch(self._name, [], None, None, schema=self.schema)

    def _build_change_error(self) -> Permanent:
        return Permanent(f"table {self._name!r} has changed since its reading was interrupted", code="snapshot-lost")
