"""Collects tables, views and queries of a database.

A full run is cut into ranges of the key, which are read in parallel. The plan fixes the last key, so rows that are
added later belong to the next run.

An incremental run also leaves out rows whose field has risen above the highest value at the time of the plan. They
changed while the run was reading, and the next run collects them. Otherwise the cursor could pass rows that changed
after they were read.

Shard keys begin with a number. If the run reads several tables, the table follows: `0003-orders`.
"""

import fnmatch
import hashlib
import re
from collections.abc import AsyncIterator, Sequence
from datetime import UTC, datetime, timedelta
from typing import Annotated, Any

import msgspec

from plugins.api import (
    Batch,
    CollectContext,
    CollectRequest,
    Permanent,
    PluginContext,
    Record,
    ShardPlan,
    Stream,
)
from plugins.files.source import BATCH
from plugins.options import InvalidOption, about
from plugins.sql import relation
from plugins.sql.choice import INSTANTS
from plugins.sql.connection import HARMLESS, SqlOptions, connected, paths
from plugins.sql.database import VALUE, Database
from plugins.sql.relation import Relation
from plugins.sql.shards import planned, scan

AHEAD = timedelta(days=2)
"""A cursor is never further in the future than this. Otherwise a single date like 9999-12-31 would end an incremental
task. Local times without a zone are up to 14 hours ahead.
"""
SAMPLED = 20
"""Records sampled to estimate the size of a batch."""
_PLAIN = re.compile(r"[A-Za-z0-9._-]{1,50}")


class SqlSourceOptions(SqlOptions):
    table: Annotated[str | None, about("A table or view.", "orders")] = None
    schema: Annotated[
        str | None,
        about(
            "The schema of `table` (in MySQL, a database). Without `table`: collect all its tables.", "public"
        ),
    ] = None
    exclude: Annotated[list[str], about("Tables of `schema` to leave out.", ["audit_*"])] = []  # noqa: RUF012 -- msgspec copies it
    query: Annotated[
        str | None, about("A SELECT that returns the columns of `key`.", "SELECT id, total FROM orders")
    ] = None
    key: Annotated[
        str | list[str],
        about(
            "The columns that order the rows: without nulls, ideally indexed. By default the primary key. Required for "
            "queries, and for tables and views without a primary key.",
            "id",
            ["tenant", "id"],
        ),
    ] = ""
    stream: Annotated[str, about("A label for the records. By default the name of the table.", "orders")] = ""

    def __post_init__(self) -> None:
        super().__post_init__()
        if (self.query is None) == (self.table is None and self.schema is None):
            raise InvalidOption(
                "table", "needs exactly one of table, schema and query", remedy="give one of them"
            )
        if self.query is not None and not self.key:
            raise InvalidOption("key", "is missing", remedy="name a column of the query that orders its rows")
        if VALUE in (self.query or "") + (self.table or "") + (self.schema or ""):
            raise InvalidOption(
                "query" if self.query else "table", "contains a NUL character", remedy="remove it"
            )

    @property
    def keys(self) -> list[str]:
        return [self.key] if isinstance(self.key, str) and self.key else [*self.key]

    @property
    def several(self) -> bool:
        return self.query is None and self.table is None


class SqlCollector:
    """Tables, views and queries of MySQL, MariaDB, PostgreSQL and SQLite."""

    modes = frozenset({"full", "incremental", "range"})
    harmless = HARMLESS
    Options = SqlSourceOptions
    paths = staticmethod(paths)

    async def initialize(self, context: PluginContext) -> None:
        self._context = context
        self._options: SqlSourceOptions = context.options
        self._db: Database | None = None
        self.notes: dict[str, Any] = {}

    async def warm(self) -> None:
        """Load the driver, and wake a server that sleeps."""
        await self._connected()

    async def check(self) -> None:
        """Connect, and look for the tables and columns."""
        await self._relations()

    async def discover(self) -> list[Stream]:
        """The tables of the schema."""
        db, schema = await self._connected(), self._options.schema
        streams = []
        for name, records in (await db.tables(schema)).items():
            found = await db.table(schema, name)
            if found is not None:
                fields = {column.name: column.kind or "any" for column in found.columns.values()}
                streams.append(Stream(name=name, fields=fields, key=found.key, records=records))
        return streams

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        relations = await self._relations()
        if self._options.several:
            _check_several(relations, request)
        latest = datetime.fromtimestamp(self._context.clock(), UTC) + AHEAD
        plans: list[ShardPlan] = []
        for one in relations:
            found, note = await planned(await self._connected(), one, request, f"{latest:%Y-%m-%d}")
            if note is not None:
                self.notes[one.name] = msgspec.to_builtins(note)
            for plan in found:
                mark = f"-{_mark(one.name)}" if self._options.several else ""
                plans.append(msgspec.structs.replace(plan, key=f"{len(plans):04d}{mark}"))
        return plans

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        """If the shard selects rows, a batch may have no records and only move the position."""
        one = await self._relation_of(context.shard.key)
        rows, end, sift = scan(await self._connected(), one, context)
        fields = {name: column.kind for name, column in one.columns.items() if column.kind}
        position = context.resume
        low = context.shard.start if position is None else position
        async for portion in rows.portions(low, end, min(context.batch_records, BATCH)):
            sifted = sift(portion.records)
            yield Batch(
                stream=self._options.stream or one.name,
                records=sifted.records,
                start=position,
                end=portion.end,
                bytes=_size(portion.records),
                rejected=[*portion.rejected, *sifted.rejected],
                dropped=sifted.dropped,
                high=sifted.high,
                fields=fields,
            )
            position = portion.end
        if position is None and context.shard.start is None:  # no row: a sink can still create an empty copy
            fields = {name: column.kind for name, column in one.columns.items()}
            yield Batch(self._options.stream or one.name, [], None, None, fields=fields)

    async def shutdown(self) -> None:
        if self._db is not None:
            await self._db.close()
            self._db = None

    async def _connected(self) -> Database:
        if self._db is None:
            self._db = await connected(self._context)
        return self._db

    async def _relations(self) -> list[Relation]:
        """Everything that the options name."""
        options, db = self._options, await self._connected()
        if options.query is not None:
            return [await relation.query(db, options.query, options.keys)]
        if options.table is not None:
            return [await relation.table(db, options.schema, options.table, options.keys)]
        names = [name for name in await db.tables(options.schema) if not _excluded(name, options.exclude)]
        if not names:
            raise Permanent(f"{db.where}: the schema {options.schema!r} has no tables", code="source-missing")
        return [await relation.table(db, options.schema, name, options.keys) for name in names]

    async def _relation_of(self, shard: str) -> Relation:
        """What the shard with this key reads."""
        options, db = self._options, await self._connected()
        if not options.several:
            return (await self._relations())[0]
        mark = shard.partition("-")[2]
        for name in await db.tables(options.schema):
            if _mark(name) == mark:
                return await relation.table(db, options.schema, name, options.keys)
        raise Permanent(f"{db.where}: the table of shard {shard} is gone", code="source-changed")


def _check_several(relations: list[Relation], request: CollectRequest) -> None:
    """Raises Permanent if one cursor or range cannot stand for several tables."""
    if request.range is not None:
        raise Permanent(
            "a range of several tables cannot be recorded; set table, in one task for each", code="range"
        )
    if request.since is None:
        return
    field = request.since.field
    for one in relations:
        if one.column(field).kind not in INSTANTS:
            raise Permanent(
                f"{one.name}: the field {field!r} is not a time, so one cursor cannot serve several tables; "
                "exclude this table, or set table, in one task for each",
                code="field",
            )


def _excluded(name: str, patterns: Sequence[str]) -> bool:
    return any(fnmatch.fnmatchcase(name, pattern) for pattern in patterns)


def _mark(table: str) -> str:
    """Names a table in the key of a shard."""
    return table if _PLAIN.fullmatch(table) else hashlib.blake2b(table.encode(), digest_size=8).hexdigest()


def _size(records: list[Record]) -> int:
    """About how many bytes the records have, from a few of them."""
    if not records:
        return 0
    some = records[:: -(-len(records) // SAMPLED)]
    return len(msgspec.json.encode(some)) * len(records) // len(some)
