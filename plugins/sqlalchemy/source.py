"""Collects tables and views of any database that SQLAlchemy has a dialect for."""

import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import TYPE_CHECKING, Annotated, Any

import msgspec

from collect_node.plugin import (
    Batch,
    CollectContext,
    CollectRequest,
    Permanent,
    PluginContext,
    ShardPlan,
    Source,
    Stream,
    about,
)
from plugins.catalog.capabilities import HandlesFutureTimes, ListsColumns
from plugins.shared.reading.boundary import BoundaryPlan, BoundaryState, find_future_limit, find_restore_doubt
from plugins.shared.reading.overlap import move_cursor_to, run_search, search_late_rows
from plugins.shared.reading.snapshots import hash_columns, require_planned_columns
from plugins.shared.reading.ties import TieCheck
from plugins.shared.tables.names import select_plain_names
from plugins.sqlalchemy.connection import DriverConnection, SqlAlchemyOptions, list_hosts, list_paths

if TYPE_CHECKING:
    import sqlalchemy as sa

    from plugins.sqlalchemy.reading import TableReader


class SqlAlchemySourceOptions(SqlAlchemyOptions, kw_only=True):
    table: Annotated[str, about("The table or view. Without it, all tables of the schema are collected.", "orders")] = (
        ""
    )


class SqlAlchemySource(Source[SqlAlchemySourceOptions], ListsColumns, HandlesFutureTimes):
    """Tables and views of other SQL databases, through SQLAlchemy."""

    declares_fields = True
    modes = frozenset({"full", "incremental"})
    operational_options = frozenset({"allow_hidden_rows", "password", "timeout", "url.user"})
    defining_options = frozenset({"url", "schema", "table"})
    stream_options = ("table",)
    deterministic = False
    reads_tables = True
    deduplicates_overlap = True
    list_hosts = staticmethod(list_hosts)
    list_paths = staticmethod(list_paths)

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._db = DriverConnection(context)
        self.source_state: dict[str, Any] = {}

    @staticmethod
    def has_streams(options: SqlAlchemySourceOptions) -> bool:
        return not options.table

    async def check_connection(self) -> None:
        if self.options.table:
            await self.describe_stream("")
        else:
            await self.list_streams()

    async def list_streams(self) -> list[str]:
        def list_names(db: "sa.Connection") -> list[str]:
            from plugins.sqlalchemy.reading import list_tables, list_views

            tables = list_tables(db, self.options.schema)
            if others := select_plain_names(self.context.internal.named_streams).difference(tables):
                tables += [name for name in list_views(db, self.options.schema) if name in others]
            return tables

        return await self._db.run(list_names)

    async def discover(self) -> list[Stream]:
        return [await self.describe_stream(name) for name in await self.list_streams()]

    async def describe_stream(self, name: str) -> Stream:
        schema = await self._db.run(lambda db: self._open_table(db, name).schema)
        return Stream(name=name or self.options.table, schema=schema)

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        table = await self._db.run(lambda db: self._open_table(db, request.stream))
        self.planned_columns = list(table.schema.index_fields())
        columns = hash_columns(self.planned_columns)
        since = request.since
        if since is None:
            return [ShardPlan(key="0", restarts=True, columns=columns)]

        name = self.options.table or request.stream
        max_time = find_future_limit(self.context.clock())
        last = msgspec.convert(request.source_state.get(name, ()), BoundaryState)

        def plan_window(db: "sa.Connection") -> tuple[Any, BoundaryPlan]:
            self._db.set_row_security(db)
            cursor = table.open_cursor(since)
            highest = cursor.find_highest_value(max_time, self.context.clock)
            self.highest_cursor = highest.report_to_node(since)
            high = highest.find_cursor_limit(since) or highest.present
            search = search_late_rows(
                self.context, request, self.source_state, table=name, key=cursor.key_names, high=high
            )
            start = run_search(search, cursor.read_window)
            check = TieCheck(self.context, request, self.source_state, table=name, high=high)
            skips_ties = check.is_useful and check.compare_ties(cursor.read_ties(check), start)
            return cursor.plan_window(highest, max_time, last, start, skips_ties=skips_ties)

        end, boundary = await self._db.run(plan_window)
        if doubt := find_restore_doubt(since, self.highest_cursor, last, name, self.context.refresh):
            self.context.report(doubt)
        if boundary.state != last:
            self.source_state[name] = msgspec.to_builtins(boundary.state)
        if loss := boundary.describe_loss(name, since.field, self.context.refresh):
            self.context.report(loss)
        return [ShardPlan(key="0", end=end, restarts=True, columns=columns)]

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        table = await self._db.run(lambda db: self._open_table(db, context.request.stream))
        name = self.options.table or context.request.stream
        require_planned_columns(context.shard, name, list(table.schema.index_fields()))
        window = context.shard.end or {}
        request = move_cursor_to(context.request, window.get("start"), skips_ties=window.get("skips_ties", False))
        context = msgspec.structs.replace(context, request=request)
        async with contextlib.aclosing(self._db.iterate(lambda _: table.read_batches(context))) as batches:
            async for batch in batches:
                yield batch

    async def shutdown(self) -> None:
        await self._db.close()

    def _open_table(self, db: "sa.Connection", stream: str) -> "TableReader":
        from plugins.sqlalchemy.reading import TableReader

        name = self.options.table or stream
        if not name:
            raise Permanent("this source cannot combine several tables into one; set table", code="options")
        self._db.set_row_security(db)
        return TableReader(db, self.context, name)
