"""Describes and reads tables. A shard is one SELECT in the order of the primary key, and resumes after the last key.

Some keys do not survive the way through a driver, and some tables have none. A position then holds the number of rows
and their checksum. An interrupted shard reads these rows again. If they have changed, the run restarts.
"""

import contextlib
import hashlib
import itertools
import math
import warnings
from collections.abc import Generator, Iterator, Sequence
from typing import Any

import sqlalchemy as sa

from collect_node.plugin import Batch, CollectContext, Permanent, PluginContext, Record, Schema, Since, ordering
from collect_node.plugin.exact_json import to_json
from collect_node.plugin.values import convert_value, to_json_value
from plugins.boundary import find_future_limit
from plugins.option_decoding import find_nearest_name
from plugins.sqlalchemy.columns import adjust_column, build_loader, describe_column, dump_value, get_system
from plugins.sqlalchemy.connection import INTERNAL_PREFIX

CURSOR_KINDS = ("int64", "decimal", "float64", "date", "datetime", "timestamp")


def list_tables(db: sa.Connection, schema: str | None) -> list[str]:
    return sorted(str(name) for name in sa.inspect(db).get_table_names(schema) if not name.startswith(INTERNAL_PREFIX))


def reflect_table(db: sa.Connection, schema: str | None, name: str) -> sa.Table | None:
    """Read the definition of a table or view. Returns None if there is none."""
    if schema and not getattr(db.dialect, "supports_schemas", True):
        raise Permanent(f"{get_system(db.dialect)} has no schemas; remove `schema`", code="options")
    if not sa.inspect(db).has_table(name, schema):
        return None
    with warnings.catch_warnings(action="ignore", category=sa.exc.SAWarning):  # about indexes and unknown types
        table = sa.Table(name, sa.MetaData(), schema=schema, autoload_with=db, resolve_fks=False)
    for column in table.columns:
        adjust_column(column)
    return table


def describe_table(db: sa.Connection, table: sa.Table) -> Schema:
    fields = tuple(describe_column(column, get_system(db.dialect)) for column in table.columns)
    return Schema(fields, tuple(str(column.name) for column in table.primary_key))


def select_records(db: sa.Connection, query: sa.Select[Any], schema: Schema) -> Generator[Record, None, None]:
    """Yield the rows of a query that selects the fields of the schema, with their values in Python form."""
    loaders = [(field, build_loader(field.type)) for field in schema.fields]
    with db.execute(query, execution_options={"yield_per": 500}) as rows:
        for row in rows:
            record = {}
            for (field, load), value in zip(loaders, row, strict=True):
                try:
                    record[field.name] = load(value)
                except (ValueError, TypeError) as error:
                    problem = f"column {field.name!r} has a value that is not valid {field.type} ({error})"
                    raise Permanent(f"{problem}; read a view that converts it", code="value") from None
            yield record


def split_records(records: Iterator[Record], count: int, max_bytes: int) -> Iterator[tuple[list[Record], int]]:
    """Yield lists of records, and about how many bytes each has."""
    rows, size = [], 0
    for record in records:
        rows.append(record)
        size += sum(len(value) if isinstance(value, str | bytes) else 8 for value in record.values())
        if len(rows) >= count or size >= max_bytes:
            yield rows, size
            rows, size = [], 0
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
        if (table := reflect_table(db, context.options.schema, name)) is None:
            known = list_tables(db, context.options.schema)
            near = find_nearest_name(name, known)
            hint = f"did you mean {near}?" if near else f"it has: {', '.join(known) or 'no tables'}"
            raise Permanent(f"the database has no table {name!r}; {hint}", code="source-missing")
        self._db, self._context, self._table, self._name = db, context, table, name
        self.schema = describe_table(db, table)
        self._fields = self.schema.index_fields()

    def find_max_cursor(self, since: Since) -> Any:
        """Return the value to which a run may move the cursor. Times in the future do not count."""
        if since.field not in self._fields or self._fields[since.field].type.kind not in CURSOR_KINDS:
            usable = ", ".join(name for name, field in self._fields.items() if field.type.kind in CURSOR_KINDS)
            problem = f"table {self._name!r} has no column {since.field!r} with numbers or times"
            raise Permanent(f"{problem}; it has: {usable or 'none'}", code="field")
        column, own = self._table.c[since.field], self._fields[since.field].type
        is_unusable: sa.ColumnElement[bool] = column.is_(None)
        if own.kind in CURSOR_KINDS[3:]:
            is_unusable |= column > self._bind_cursor(since.field, find_future_limit(self._context.clock()))
        top = self._db.scalar(sa.select(sa.func.max(column)).where(~is_unusable))
        if not since.keyed and (count := self._db.scalar(sa.select(sa.func.count()).where(is_unusable))):
            self._context.warn(
                f"{count} rows of {self._name!r} have no value in {since.field!r}, or a time in the future, so a "
                "cursor cannot tell whether they are new; give every sink a key to collect them with each run"
            )
        return to_json_value(build_loader(own)(top))

    def _bind_cursor(self, name: str, value: Any) -> Any:
        own, key = self._fields[name].type, ordering.to_sort_key(value)
        try:
            if key is not None and key[0] == ordering.NUMBER and own.kind == "int64":
                return math.floor(key[1])
            if key is not None and key[0] == ordering.INSTANT and own.kind == "date":
                value = ordering.from_sort_key(key)[:10]
            return convert_value(value, type(own)(own.kind))
        except ValueError as error:
            raise Permanent(f"the cursor {value!r} does not fit column {name!r}: {error}", code="range") from None

    def _select_new_rows(self, since: Since, top: Any) -> sa.ColumnElement[bool]:
        """If the sinks have keys, rows above `top` may be collected now and again with the next run."""
        column, conditions = self._table.c[since.field], list[sa.ColumnElement[bool]]()
        if since.value is not None:
            low = self._bind_cursor(since.field, since.value)
            conditions.append(column >= low if since.inclusive else column > low)
        if not since.keyed:
            conditions.append(sa.false() if top is None else column <= self._bind_cursor(since.field, top))
        is_new = sa.and_(sa.true(), *conditions)
        return is_new | column.is_(None) if since.keyed or since.value is None else is_new

    def _has_exact_key(self) -> bool:
        """Check that a key compares as it sorts, and returns unchanged from the driver. Oracle may sort by language."""
        kinds = {"int64", "decimal", "date"}
        kinds |= {"firebird": {"text", "datetime"}, "mssql": {"text"}}.get(get_system(self._db.dialect), set())
        return bool(self.schema.key) and all(self._fields[name].type.kind in kinds for name in self.schema.key)

    def _select_shard(self, context: CollectContext) -> sa.Select[Any]:
        key, since = [*self._table.primary_key], context.request.since
        query = sa.select(self._table).order_by(*key)
        if since is not None:
            query = query.where(self._select_new_rows(since, context.shard.end["cursor"]))
        if context.resume is not None and "after" in context.resume:
            if [*context.resume["after"]] != sorted(self.schema.key):
                raise self._build_change_error()
            last = [build_loader(self._fields[name].type)(context.resume["after"][name]) for name in self.schema.key]
            query = query.where(select_after(key, last))
            if since is None:
                self._context.warn(f"the reading of {self._name!r} was resumed, so its rows are not of one moment")
        return query

    def read_batches(self, context: CollectContext) -> Generator[Batch, None, None]:
        position, checksum, is_keyed = context.resume, hashlib.blake2b(digest_size=16), self._has_exact_key()
        top = context.shard.end["cursor"] if context.request.since else None
        count = (position or {}).get("rows", 0)
        with contextlib.closing(select_records(self._db, self._select_shard(context), self.schema)) as records:
            for record in itertools.islice(records, count):
                checksum.update(to_json(to_json_value(record)))
            if count and position["checksum"] != checksum.hexdigest():
                raise self._build_change_error()
            for rows, size in split_records(records, context.batch_records, context.batch_bytes):
                start, count = position, count + len(rows)
                if is_keyed:
                    key = sorted(self.schema.key)
                    position = {"after": {name: dump_value(rows[-1][name], self._fields[name].type) for name in key}}
                else:
                    checksum.update(b"".join(to_json(to_json_value(record)) for record in rows))
                    position = {"rows": count, "checksum": checksum.hexdigest()}
                values = rows if context.accepts_columns else [*map(to_json_value, rows)]
                cursor = "" if top is None and context.request.since else top
                yield Batch(self._name, values, start, position, size, max_cursor=cursor, schema=self.schema)
        if position is None:
            yield Batch(self._name, [], None, None, schema=self.schema)

    def _build_change_error(self) -> Permanent:
        return Permanent(f"table {self._name!r} has changed since its reading was interrupted", code="snapshot-lost")
