"""Makes the records of a shard fit the tables, and writes them there.

An upsert that deletes or marks vanished rows also notes which run wrote each key last, in a table of its
own. So the publish of a full run finds the rows that the run did not see, and leaves rows from elsewhere alone.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import contextlib
import hashlib
import operator
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Literal

import msgspec

from plugins.api import Record, RecordError, SinkContext
from plugins.sql.columns import Fitter, Values, by_name, columnar
from plugins.sql.database import Column, Database, Table, matching
from plugins.sql.state import SHARD, TABLES, State

Gone = Literal["keep", "delete", "mark"]
RUN, DELETED_AT = "_collect_run", "_deleted_at"
"""Column names: the run, in the table of keys; the time of deletion, in the user's table."""
CHANGE, DELETE = "_change", "delete"
"""The field in which sources of changes name the change, and its value for a deleted record."""
PORTION = 500
"""Rows that one statement names."""


class Pending(msgspec.Struct):
    """Records for one table that wait for the commit. `fields`: their types, as far as the source names them."""

    records: list[Record] = []
    fields: dict[str, str] = {}


class Write(msgspec.Struct):
    """What a commit does to a table: it inserts `columns`, and deletes or marks the rows with the keys `gone`."""

    table: str
    columns: Mapping[str, Sequence[Any]]
    key: Sequence[Column] = ()
    gone: Sequence[Sequence[Any]] = ()


class Writer:
    """Writes for one shard. `staged`: into staging tables."""

    def __init__(
        self, db: Database, state: State, fitter: Fitter, context: SinkContext, *, staged: bool, gone: Gone
    ) -> None:
        self._db = db
        self._state = state
        self._fitter = fitter
        self._context = context
        self._staged = staged
        self._gone = gone
        self._key = context.key if context.mode == "upsert" else ()
        self._filled: dict[str, str] = {}
        """A table of the user -> the table that this run fills: a staging table or itself."""

    def check(self, records: Sequence[Record]) -> int:
        """The size of the records as JSON. Raises RecordError if no table can hold one."""
        try:
            text = msgspec.json.encode(records)
        except (TypeError, ValueError, OverflowError):
            text = b""
        names = set[str]().union(*records)
        keys = {type(record.get(field)) for field in self._context.key for record in records}
        wrong = keys & {list, dict, type(None)} or not all(map(_is_name, names))
        if not text or wrong or self._db.may_refuse(records, text):
            for record in records:
                self._check(record)
        return len(text)

    def _check(self, record: Record) -> None:
        for field in self._context.key:
            if isinstance(record.get(field), list | dict | None):
                reason = f"the key field {field!r} is missing, null, a list or an object"
                raise RecordError(record, reason, code="key")
        for name, value in record.items():
            if not _is_name(name):
                raise RecordError(record, f"{name!r} is not a valid column name", code="column")
            try:
                reason = self._db.refusal(value, msgspec.json.encode(value))
            except (TypeError, ValueError, OverflowError) as error:
                reason = f"cannot be stored: {error}"
            if reason:
                raise RecordError(record, f"the value in {name!r} {reason}", code="value")

    async def destination(self, name: str) -> str:
        """The table that this run fills for a table of the user. Raises Permanent if it belongs to another task."""
        if name not in self._filled:
            task, run = self._context.task, self._context.run
            digest = hashlib.blake2b(f"{task}\0{run}\0{name}".encode(), digest_size=8).hexdigest()
            staging = f"_collect_{digest}" if self._staged else ""
            async with self._db.transaction():
                if not self._key:
                    await self._state.claim(name)
                row = {"run": run, "name": name, "staging": staging}
                await self._state.put(TABLES, row, "task", "target", "run", "name")
            self._filled[name] = staging or name
        return self._filled[name]

    async def ready(self, name: str, pending: Pending, *, check: bool) -> list[Write]:
        """Make the tables fit the records, and the records fit the tables. `check`: see `Fitter.fit`."""
        values, hints, place = columnar(pending.records), dict(pending.fields), await self.destination(name)
        gone: list[tuple[Any, ...]] = []
        notes = self._key and self._gone != "keep" and CHANGE not in values
        if self._key:
            values = _last_of_each(values, self._key)
        if self._key and self._gone != "keep":
            values, gone = self._without_deleted(values)
        if self._gone == "mark":
            values[DELETED_AT] = [None] * _count(values)
            hints[DELETED_AT] = "timestamp"
        if self._staged:
            values[SHARD] = [self._context.shard] * _count(values)
            known = await self._fitter.table(name)
            hints |= {} if known is None else {field: column.kind for field, column in known.columns.items()}
        table = await self._fitter.fit(place, values, hints, self._key, check=check)
        writes = [self._fitted(place, table, values, gone)]
        if notes:
            keys = {field: values[field] for field in self._key}
            seen = keys_of(self._context.task, name)
            table = await self._fitter.keys(seen, place, self._key, RUN)
            writes.append(self._fitted(seen, table, {**keys, RUN: [self._context.run] * _count(values)}))
        return writes

    def _fitted(self, place: str, table: Table, values: Values, gone: Sequence[Sequence[Any]] = ()) -> Write:
        columns = by_name(self._db, table)
        found = {
            column.name: self._db.encode(column, values[field])
            for field in values
            if (column := columns.get(self._db.folded(field))) is not None
        }
        return Write(place, found, [columns[self._db.folded(field)] for field in self._key], gone)

    async def write(self, write: Write) -> None:
        """Needs a transaction."""
        place = self._fitter.place(write.table)
        for start in range(0, len(write.gone), PORTION):
            where = matching(self._db, write.key, write.gone[start : start + PORTION])
            if self._gone == "delete":
                await self._db.run(f"DELETE FROM {place} WHERE {where.text}", *where.values)
            else:
                await self._db.run(*marking(self._db, place, where.text), *where.values)
        if _count(write.columns):
            await self._db.insert(self._fitter.schema, write.table, write.columns, self._key)

    def _without_deleted(self, values: Values) -> tuple[dict[str, Sequence[Any]], list[tuple[Any, ...]]]:
        """The records that are still in the source, and the keys of the others."""
        changes = values.get(CHANGE, ())
        gone = [place for place, change in enumerate(changes) if change == DELETE]
        if not gone:
            return dict(values), []
        rest = sorted({*range(len(changes))} - {*gone})
        keys = [tuple(values[field][place] for field in self._key) for place in gone]
        return {field: [column[place] for place in rest] for field, column in values.items()}, keys


def keys_of(task: str, table: str) -> str:
    """The table that notes which run wrote each key last."""
    digest = hashlib.blake2b(f"{task}\0{table}".encode(), digest_size=8).hexdigest()
    return f"_collect_{digest}"


def marking(db: Database, place: str, where: str) -> tuple[str, Any]:
    """The statement that marks rows as deleted, and its first value."""
    column = Column(
        name=DELETED_AT, quoted=db.quoted(DELETED_AT), select="", kind="timestamp", type="timestamptz"
    )
    mark, now = db.bound(column, datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ"))
    return f"UPDATE {place} SET {column.quoted} = {mark} WHERE {column.quoted} IS NULL AND ({where})", now


def _is_name(name: str) -> bool:
    return bool(name) and name.isprintable() and not name.lower().startswith("_collect_")


def _count(values: Values) -> int:
    return len(next(iter(values.values()), ()))


def _last_of_each(values: Values, key: Sequence[str]) -> dict[str, Sequence[Any]]:
    """The last record of each key. They are sorted, so two shards lock rows in the same order."""
    first = values[key[0]]
    with contextlib.suppress(TypeError):
        if all(map(operator.lt, first, first[1:])):  # as most sources give them
            return dict(values)
    last = {found: place for place, found in enumerate(zip(*(values[field] for field in key), strict=True))}
    try:
        places = [last[found] for found in sorted(last)]
    except TypeError:  # values of different types
        places = [last[found] for found in sorted(last, key=repr)]
    if places == list(range(_count(values))):
        return dict(values)
    return {field: [column[place] for place in places] for field, column in values.items()}
