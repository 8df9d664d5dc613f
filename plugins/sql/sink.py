"""Writes records into tables. Each commit stores records and position in one transaction.

`upsert` writes into the user's table at once. `append` and `replace` write into a staging table, which records the
shard of each row. So do all runs of a new generation, until one of them is published. Publishing moves the rows of
finished shards into the user's table in one transaction. They are added to the rows there or replace them. A run that
was published with some of its shards may be published again with more of them.

Tables are created and changed before the transaction, because MySQL would end it. So two shards may do this at the
same moment; the slower one then checks the table again.
"""

import asyncio
import random
from collections.abc import Mapping
from typing import Annotated, Any

from plugins.api import (
    Batch,
    Effect,
    Permanent,
    PluginContext,
    Position,
    PositionMoved,
    Retryable,
    RunSummary,
    SinkContext,
)
from plugins.erasure import Erasure
from plugins.options import InvalidOption, about
from plugins.sql.columns import Fitter
from plugins.sql.connection import SqlOptions, connected, paths
from plugins.sql.database import Database
from plugins.sql.erasing import erase
from plugins.sql.kinds import KINDS, base
from plugins.sql.publish import Publisher
from plugins.sql.state import HELD, SHOWN, State, Stored, encoded
from plugins.sql.writer import Gone, Pending, Writer

STREAM = "{stream}"
MOST = 20_000
"""The sink asks for a commit at this many records: about 30 MB, and a transaction of less than a second."""
LARGE = 8 << 20
"""The sink also asks for a commit at this many bytes of JSON."""
TRIES = 5
"""Attempts at a commit that conflicts with other transactions."""


class SqlSinkOptions(SqlOptions):
    table: Annotated[
        str,
        about(
            "The table. It is created if it is missing. `{stream}` stands for the name of the stream, which is the "
            "table if the source is a database.",
            "orders",
            "shop_{stream}",
        ),
    ]
    schema: Annotated[str | None, about("The schema of the table (in MySQL, a database).", "public")] = None
    types: Annotated[
        dict[str, str],
        about(
            f"The types of new columns: {', '.join(KINDS)}. By default they follow the source and the values.",
            {"price": "decimal(10,2)", "paid_at": "timestamp"},
        ),
    ] = {}  # noqa: RUF012 -- msgspec copies it

    gone: Annotated[
        Gone,
        about(
            "With `upsert`: what becomes of rows that the source no longer has. `mark` writes the time into the column "
            "`_deleted_at`. A full run finds such rows at its end; a source of changes reports them.",
            "delete",
        ),
    ] = "keep"

    def __post_init__(self) -> None:
        super().__post_init__()
        if (
            not self.table.isprintable()
            or not self.table
            or self.table.lower().startswith(("sqlite_", "_collect_"))
        ):
            raise InvalidOption(
                "table", "is not a valid table name", allowed="a name without the prefix sqlite_ or _collect_"
            )
        for kind in self.types.values():
            if base(kind) not in KINDS:
                raise InvalidOption("types", f"has no type {kind!r}", allowed=KINDS)


class SqlSink:
    """Tables of MySQL, MariaDB, PostgreSQL and SQLite."""

    effect = Effect.EXACTLY_ONCE
    modes = frozenset({"upsert", "append", "replace"})
    Options = SqlSinkOptions
    paths = staticmethod(paths)
    _writer: Writer

    def __init__(self) -> None:
        self.held = 0
        self.high: Any = None
        self._db: Database | None = None
        self._pending: dict[str, Pending] = {}
        self._count = self._size = 0

    @property
    def full(self) -> bool:
        return self._count >= MOST or self._size >= LARGE

    async def initialize(self, context: PluginContext) -> None:
        self._host = context
        self._options: SqlSinkOptions = context.options

    async def open(self, context: SinkContext) -> Position:
        """Raises Permanent if a newer run of the task has already opened the table."""
        if context.mode == "upsert" and not context.key:
            raise Permanent("mode upsert needs key, the fields that identify a record", code="options")
        self._context = context
        db = await self._connected(context.task)
        async with db.transaction():
            published = await self._state.open(context)
            newer = published is not None and context.generation > published[0]
            staged = context.mode != "upsert" or newer
            self._place = HELD if staged else SHOWN
            stored = await self._state.stored(context.run, context.shard)
            if stored is None:
                stored = Stored()
                await self._state.store(context.run, context.shard, stored, self._place)
        self.held, self.high = stored.records, stored.high
        self._writer = Writer(db, self._state, self._fitter, context, staged=staged, gone=self._options.gone)
        if STREAM not in self._options.table:
            await self._writer.destination(self._options.table)
        return stored.position

    async def write(self, batch: Batch) -> None:
        size = self._writer.check(batch.records)
        if STREAM in self._options.table and not batch.stream:
            raise Permanent(
                "the records have no stream to name the table; set `stream` in [source]", code="options"
            )
        pending = self._pending.setdefault(self._options.table.replace(STREAM, batch.stream), Pending())
        pending.records += batch.records
        pending.fields.update(batch.fields)
        self._count += len(batch.records)
        self._size += size

    async def check(self, batch: Batch) -> None:
        self._writer.check(batch.records)

    async def commit(self, expected: Position, to: Position) -> None:
        pending = {name: some for name, some in self._pending.items() if some.records}
        self._pending, self._count, self._size = {}, 0, 0
        if not pending and encoded(to) == encoded(expected):
            return
        check, attempt = False, 0
        while True:
            attempt += 1
            try:
                await self._commit(pending, expected, to, check=check)
            except Retryable as error:
                if error.code != "conflict" or attempt == TRIES:
                    raise
                await asyncio.sleep(random.uniform(0, 0.1 * attempt))
            except Permanent as error:
                if error.code != "value" or check:
                    raise
                check = True  # a column is too narrow for a value: find it, and widen it
            else:
                return

    async def publish(self, run: RunSummary) -> None:
        db = await self._connected(run.task)
        await Publisher(db, self._state, self._fitter, run, self._options.gone).publish()

    async def erase(self, erasure: Erasure) -> int:
        return await erase(await self._connected(erasure.task), self._state, self._fitter, erasure)

    async def shutdown(self) -> None:
        self._pending = {}
        if self._db is not None:
            await self._db.close()
            self._db = None

    async def _connected(self, task: str) -> Database:
        if self._db is None:
            options = self._options
            self._db = await connected(self._host, writes=True)
            self._state = State(self._db, options.schema, task, options.table)
            self._fitter = Fitter(self._db, options.schema, options.types)
            await self._state.prepare()
        return self._db

    async def _commit(
        self, pending: Mapping[str, Pending], expected: Position, to: Position, *, check: bool
    ) -> None:
        context, state = self._context, self._state
        writes = [
            write
            for name, some in pending.items()
            for write in await self._writer.ready(name, some, check=check)
        ]
        async with (await self._connected(context.task)).transaction():
            await state.fence(context)
            found = await state.stored(context.run, context.shard) or Stored()
            if encoded(found.position) != encoded(expected):
                raise PositionMoved(found.position)
            for write in writes:
                await self._writer.write(write)
            held = found.records + sum(len(some.records) for some in pending.values())
            await state.store(context.run, context.shard, Stored(to, held, self.high), self._place)
        self.held = held
