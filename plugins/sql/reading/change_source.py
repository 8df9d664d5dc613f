"""What the sources for the logs of SQL databases share: their options, and reading the rows of their tables."""

import contextlib
import itertools
import time
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Sequence
from typing import Annotated, Any, TypeVar

from collect_node._data.values import to_json_value
from collect_node._plugin.changes import CHANGE_FIELDS, SEQUENCE, TABLE
from collect_node._plugin.context import replace_internal
from collect_node._plugin.copies import RowSelection
from collect_node._plugin.faults import NO_PRIMARY_KEY, Fault
from collect_node._plugin.options import Idle, InvalidOption, about
from collect_node.plugin import (
    Batch,
    CollectContext,
    CollectRequest,
    Columns,
    Permanent,
    PluginContext,
    ReadsByKey,
    Record,
    Schema,
    Stream,
)
from plugins.catalog.capabilities import HasTimeZone, OmitsTables, ReadsDefinitions
from plugins.changes.loads import MAX_READERS
from plugins.changes.log import TablePage
from plugins.changes.source import ChangeSource
from plugins.shared.reading.snapshots import SnapshotLost
from plugins.shared.tables.definitions import Definitions
from plugins.shared.tables.names import ALL_SCHEMAS
from plugins.sql.catalog import read_selected_definitions
from plugins.sql.connection import OPERATIONAL_OPTIONS, SqlOptions, connect_database
from plugins.sql.database import PLACEHOLDER, STATE_TABLE_LIST, Database, RowPage, TableSurvey
from plugins.sql.reading import relation, scan
from plugins.sql.reading.batches import estimate_bytes
from plugins.sql.reading.key_lookup import count_rows, read_keyed_rows, read_selection, split_integer_key
from plugins.sql.reading.keyless_scan import SnapshotScan
from plugins.sql.reading.probing import probe_fields
from plugins.sql.reading.relation import Relation
from plugins.sql.reading.scan import KeysetScan
from plugins.sql.reading.shards import has_irregular_key, plan_shards
from plugins.sql.reading.snapshot import Holder
from plugins.sql.state_place import locate_state

SPARE_SECONDS = 5.0
"""How long the connections of a load stay open after it. The targets of a task may share one server."""


class SqlChangesOptions(SqlOptions):
    """What to follow."""

    table: Annotated[str, about("A single table. By default all tables.", "orders")] = ""
    tables: Annotated[
        list[str], about("Only these tables. Wildcards are allowed.", ["orders", "customers", "sales_*"])
    ] = []
    exclude: Annotated[list[str], about("Tables to leave out. Wildcards are allowed.", ["audit_*"])] = []
    schema: Annotated[
        str | None,
        about(
            "The schema of the tables (in MySQL, a database). By default all tables of the database in `url`; "
            "the tables of other schemas than `public` have names such as `sales.notes`.",
            "public",
        ),
    ] = None
    initial_snapshot: Annotated[bool, about("Whether the first run begins with the existing rows.", False)] = True
    idle_timeout: Idle = 5.0
    stream: Annotated[str, about("A label for the rows of `table`. By default its name.", "orders")] = ""

    def __post_init__(self) -> None:
        super().__post_init__()
        self.check_schema(self.schema)
        if self.schema is None and not self.table:
            self.select_all_schemas()

        if self.table:
            for option in ("tables", "exclude"):
                if getattr(self, option):
                    raise InvalidOption(option, "cannot be used with table", remedy="remove one of them")
        if self.stream and not self.table:
            raise InvalidOption("stream", "would give all tables one name", remedy="remove it, or set table")


OptionsT = TypeVar("OptionsT", bound=SqlChangesOptions)


class SqlChangeSource(ChangeSource[OptionsT], ReadsByKey, ReadsDefinitions, OmitsTables, HasTimeZone):
    """Reads the tables of a database whose log a subclass follows."""

    declares_fields = True
    stream_options = ("stream", "table")
    operational_options = OPERATIONAL_OPTIONS | {"idle_timeout"}

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._idle: list[tuple[Database, float]] = []
        """Connections, and the monotonic time of their last use."""
        self._relations: dict[str, Relation] = {}
        """Table -> its description for the current load."""
        self._snapshots: dict[str, AsyncGenerator[TablePage, None]] = {}
        """A table without a key -> its remaining pages."""
        self._holder: Holder | None = None
        self._task = ""

    def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        self._task = context.request.task
        return super().collect(context)

    @property
    def only_table(self) -> str:
        return self.options.table

    @contextlib.asynccontextmanager
    async def borrow_connection(self) -> AsyncIterator[Any]:
        """Yield a connection that nothing else uses during the block."""
        while len(self._idle) > 1 and time.monotonic() - self._idle[0][1] > SPARE_SECONDS:
            await self._idle.pop(0)[0].close()
        db = self._idle.pop()[0] if self._idle else await self.open_connection()
        self.context.internal.time_zones.report_source_server(db.server_zone)
        try:
            yield db
        finally:
            if db.is_reusable:
                self._idle.append((db, time.monotonic()))
            else:
                await db.close()

    async def open_connection(self) -> Database:
        return await connect_database(self.context, pooled=False)

    async def read_time_zone(self) -> str:
        async with self.borrow_connection() as db:
            return str(db.server_zone)

    async def shutdown(self) -> None:
        if self._holder is not None:
            await self._holder.close()
        while self._snapshots:
            await self._snapshots.popitem()[1].aclose()
        while self._idle:
            await self._idle.pop()[0].close()

    async def list_table_names(self, db: Database) -> list[str]:
        """List the tables that the options select, without those that the task's own sink has created beside them."""
        if self.options.table:
            return [self.options.table]
        if self.options.schema == ALL_SCHEMAS:  # the log does not tell the user's rows from those of an extension
            names = list((await db.catalog.survey_tables(with_extensions=False)).tables)
        else:
            names = list(await db.catalog.list_tables(self.options.schema))

        own = set[str]()
        if self._task:
            with contextlib.suppress(Permanent):  # the state tables belong to another user
                own = await self._list_own_tables(db)
        if self.options.schema == ALL_SCHEMAS:
            own = {db.qualify_table(db.default_schema, name) for name in own}
        return [name for name in names if self.selects_table(name) and name not in own]

    async def _list_own_tables(self, db: Database) -> set[str]:
        async with db.combine_statements():
            place = await locate_state(db, self.options.schema)
            if not await place.has_table(db, STATE_TABLE_LIST):
                return set()
            written = f"SELECT name FROM {place.quote_table(db, STATE_TABLE_LIST)} WHERE task = {PLACEHOLDER}"  # noqa: S608
            return {name for (name,) in await db.fetch_rows(written, self._task)}

    async def list_all_streams(self) -> list[str]:
        async with self.borrow_connection() as db:
            return list(await db.catalog.list_tables(self.options.schema))

    async def list_unreadable_tables(self) -> dict[str, str]:
        reasons = (await self._survey_tables()).explain_unreadable_tables()
        return {name: reason for name, reason in reasons.items() if self.selects_table(name)}

    async def list_extension_tables(self) -> dict[str, str]:
        reasons = (await self._survey_tables()).explain_extension_tables()
        return {name: reason for name, reason in reasons.items() if self.selects_table(name)}

    async def _survey_tables(self) -> TableSurvey:
        if self.options.table or self.options.schema != ALL_SCHEMAS:
            return TableSurvey()
        async with self.borrow_connection() as db:
            survey: TableSurvey = await db.catalog.survey_tables(with_extensions=False)
        return survey

    async def read_definitions(self) -> Definitions:
        async with self.borrow_connection() as db:
            table = self.options.table or None
            return await read_selected_definitions(
                db, self.options.schema, table, lambda name: not self.selects_table(name)
            )

    async def require_named_tables(self, db: Database) -> None:
        """Raise Permanent if the options name a table that does not exist."""
        plain = [name for name in self.options.tables if not any(character in name for character in "*?[")]
        for name in [self.options.table] if self.options.table else plain:
            await self.describe_relation(db, name)

    async def discover(self) -> list[Stream]:
        async with self.borrow_connection() as db:
            names = await self.list_table_names(db)
            return [Stream(name=name, schema=(await self.describe_relation(db, name)).schema) for name in names]

    async def describe_relation(self, db: Database, table: str) -> Relation:
        """Describe a table with the columns and the key that its changes have."""
        return await relation.describe_table(db, self.options.schema, table, (), children=False)

    async def prepare_load(self, table: str) -> list[Any]:
        """Cut a table into ranges for its load. A range is the pair of positions between which it lies."""
        self._relations.pop(table, None)
        pages = self._snapshots.pop(table, None)
        if pages is not None:
            await pages.aclose()

        async with self.borrow_connection() as db:
            described = await self._get_relation(db, table)
            await has_irregular_key(db, described)  # refuses a key that cannot be sorted
            plans = await plan_shards(db, described, CollectRequest(task="", run="", hints={"shards": MAX_READERS}))
        return list(map(list, itertools.pairwise([None, *(plan.end for plan in plans[:-1]), None])))

    async def _get_relation(self, db: Database, table: str) -> Relation:
        if table not in self._relations:
            described = _require_free_names(await self.describe_relation(db, table))
            probed = await probe_fields(db, described)
            described = described.read_exactly(db, probed, self.context.count_changed_values, typed=False)
            self._relations[table] = described.adapt_order(irregular=False, index_order=True)
        return self._relations[table]

    async def read_page(self, table: str, part: Any, context: CollectContext) -> TablePage:
        if table not in self._snapshots:
            async with self.borrow_connection() as db:
                described = await self._get_relation(db, table)
                if not context.changes.mirrors:
                    _require_free_names(described, (TABLE, SEQUENCE))
                if not described.keyless:
                    rows = KeysetScan(db, described, described.order)
                    size = context.batch_bytes if context.accepts_columns else 0
                    async with self._join_snapshot(db, table, described):
                        page, following = await rows.read_page(part[0], part[1], context.batch_records, size)
                    rest = None if following is None else [following, part[1]]
                    return self._convert_page(described, rows, page, context)._replace(rest=rest)
            self._snapshots[table] = self._read_snapshot(table, described, context)

        # A table without a key is read in one statement, whose next page this is.
        result = await anext(self._snapshots[table])
        if result.rest is None:
            await self._snapshots.pop(table).aclose()
        return result

    async def read_rows(
        self, stream: str, selection: RowSelection, context: CollectContext
    ) -> AsyncGenerator[Batch, None]:
        async with self.borrow_connection() as db:
            table = await self._get_relation(db, stream)
            label = self.options.stream or stream
            reader = read_selection(db, table, selection, context, Batch(label, [], None, None, schema=table.schema))
            async with contextlib.aclosing(reader) as batches:
                async for batch in batches:
                    yield batch

    async def split_rows(self, stream: str, count: int) -> list[int]:
        async with self.borrow_connection() as db:
            return await split_integer_key(db, await self.describe_relation(db, stream), count)

    async def count_rows(self, stream: str) -> int:
        async with self.borrow_connection() as db:
            return await count_rows(db, await self._get_relation(db, stream))

    async def _read_snapshot(
        self, table: str, described: Relation, context: CollectContext
    ) -> AsyncGenerator[TablePage, None]:
        async with (
            self.borrow_connection() as db,
            self._join_snapshot(db, table, described),
            db.transaction(read_only=True, snapshot=db.exports_snapshots),
        ):
            if table not in self.snapshot_tables:
                await self.begin_snapshot(db, table)
            rows = SnapshotScan(db, described, described.order)
            async with contextlib.aclosing(rows.read_slices(None, None, context.batch_records)) as slices:
                async for page, following in slices:
                    yield self._convert_page(described, rows, page, context)._replace(rest=following)
        yield self._convert_page(described, rows, RowPage([]), context)

    async def hold_snapshot(self, exported: str, tables: Iterable[str]) -> None:
        """Keep a snapshot that the server has exported, until these tables are loaded from it."""

        async def is_needed() -> bool:
            return bool(self.snapshot_tables)

        self.snapshot_tables = frozenset(tables)
        try:
            context = replace_internal(self.context, is_run_reading=is_needed)
            self._holder = await Holder.open(context, exported=exported)
        except SnapshotLost as lost:
            self.snapshot_tables = frozenset()
            self.context.log("the load has no snapshot", reason=str(lost))

    @contextlib.asynccontextmanager
    async def _join_snapshot(self, db: Database, table: str, described: Relation) -> AsyncIterator[None]:
        """Run the block in the snapshot that is held for a table. If that is lost, it reads the present rows."""
        async with contextlib.AsyncExitStack() as stack:
            if self._holder is not None and table in self.snapshot_tables:
                try:
                    snapshot = await db.reader.join_snapshot(self._holder.id, described.source)
                    await stack.enter_async_context(snapshot.guard_page())
                except SnapshotLost as lost:
                    self.snapshot_tables -= {table}
                    self.context.log("a load continues without its snapshot", table=table, reason=str(lost))
            yield

    async def begin_snapshot(self, db: Any, table: str) -> None:  # noqa: ARG002 -- for others
        """Give the open transaction one snapshot, and leave the changes that it contains out of the table's log."""
        raise Permanent(
            f"table {table} has no primary key, so its changes cannot be followed",
            code="key",
            fault=Fault(cause=NO_PRIMARY_KEY),
        )

    def _convert_page(self, described: Relation, rows: KeysetScan, page: RowPage, context: CollectContext) -> TablePage:
        schema = described.schema
        if context.accepts_columns and len(page.rows) > scan.FIRST_ROWS:
            from plugins.sql import arrow_pages

            if (table := arrow_pages.build_table(page.rows, list(rows.columns.values()))) is not None:
                return TablePage(Columns(table), schema, bytes=table.nbytes)
        records, rejected = rows.convert_page(page)
        return TablePage(records, schema, bytes=estimate_bytes(records), rejected=rejected)

    async def read_schema(self, table: str) -> Schema:
        async with self.borrow_connection() as db:
            return _require_free_names(await self.describe_relation(db, table)).schema

    async def fetch_rows(self, table: str, keys: Sequence[Record]) -> Sequence[Record | None]:
        rows: dict[str, Record] = {}
        async with self.borrow_connection() as db:
            described = await self.describe_relation(db, table)
            described = described.read_exactly(db, Schema(), self.context.count_changed_values, typed=False)
            wanted = [[record[column.name] for column in described.key] for record in keys]
            async for records, _ in read_keyed_rows(db, described, wanted):
                rows |= {_format_key([row[column.name] for column in described.key]): row for row in records}
        return [rows.get(_format_key(key)) for key in wanted]


def _require_free_names(described: Relation, names: Sequence[str] = CHANGE_FIELDS) -> Relation:
    """Raise Permanent if a column has the name of a field that describes a change."""
    if taken := [name for name in names if name in described.columns]:
        raise Permanent(
            f"its column {taken[0]} has the name of a field that the task adds to each change; "
            "rename the column, or exclude the table",
            code="column",
        )
    return described


def _format_key(key: Sequence[Any]) -> str:
    return repr(list(map(to_json_value, key)))
