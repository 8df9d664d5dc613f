"""Collects tables, views and queries of a database.

A full run is cut into ranges of the key, which are read in parallel. They read one snapshot; see `snapshot`.
Without one, the plan fixes the last key, so rows that are added later belong to the next run.

An incremental run also leaves out rows whose field has risen above the highest value at the time of the plan. They
changed while the run was reading, and the next run collects them. Otherwise the cursor could pass rows that changed
after they were read.

Shard keys begin with a number. If several tables are one stream, the table follows: `0003-orders`. Letters after the
number record how the plan ordered the rows (see `Relation.adapt_order`), because all shards must use that same order:
`n` if the key is irregular, and `i` if it follows the directions and collations of its index. `u` says that the
primary key has NULLs, so that the batches declare none.
"""

import contextlib
import functools
import hashlib
import re
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Iterator, Mapping, Sequence
from typing import Annotated, Any

import msgspec

from collect_node._data import ordering
from collect_node._plugin.copies import ALL_ROWS, RowSelection
from collect_node._plugin.notices import as_warning
from collect_node._plugin.options import InvalidOption, OptionProblem, PluginUsage, about, report_ignored
from collect_node._plugin.remedies import Phrase, SetOption
from collect_node._plugin.time_zones import UTC
from collect_node.plugin import (
    Batch,
    CollectContext,
    CollectRequest,
    Permanent,
    PluginContext,
    ReadsByKey,
    Schema,
    ShardPlan,
    Source,
    Stream,
)
from plugins.catalog.capabilities import (
    HandlesFutureTimes,
    HasTimeZone,
    IdentifiesServer,
    ListsColumns,
    ListsKeys,
    OmitsTables,
    ReadsDefinitions,
    ReadsSmallStreams,
    ServerIdentity,
    SmallStream,
)
from plugins.shared.reading.boundary import find_future_limit
from plugins.shared.reading.future import HighestValue
from plugins.shared.reading.row_security import HIDDEN_ROWS
from plugins.shared.reading.snapshots import (
    SnapshotOption,
    hash_columns,
    read_shard,
    require_planned_columns,
    wants_snapshot,
)
from plugins.shared.tables.definitions import Definitions
from plugins.shared.tables.names import ALL_SCHEMAS, matches_name, select_plain_names
from plugins.sql.catalog import read_selected_definitions
from plugins.sql.connection import OPERATIONAL_OPTIONS, SqlTableOptions, connect_database, list_database_files
from plugins.sql.database import (
    ALIAS,
    EVERY_ROW,
    PLACEHOLDER,
    TIME_KINDS,
    Database,
    TableName,
    TableSchema,
    TableSurvey,
)
from plugins.sql.reading import relation, small_tables
from plugins.sql.reading.batches import BatchReader
from plugins.sql.reading.cursor_boundary import find_max_value, find_present_maximum
from plugins.sql.reading.horizon import OpenWriters
from plugins.sql.reading.incremental import IncrementalPlanner
from plugins.sql.reading.key_lookup import count_rows, read_selection, split_integer_key
from plugins.sql.reading.new_columns import find_backfilled_columns
from plugins.sql.reading.overlap_rows import run_searches
from plugins.sql.reading.probing import probe_fields
from plugins.sql.reading.relation import Relation, has_null_key
from plugins.sql.reading.row_filter import is_natively_ordered
from plugins.sql.reading.shards import INDEX_ORDER, IRREGULAR, NULL_KEY, UpperBound, has_irregular_key, plan_shards
from plugins.sql.reading.side_effects import require_harmless_query
from plugins.sql.reading.snapshot import SnapshotPlanner, read_data_version, read_snapshot_batches

_SAFE_NAME = re.compile(r"[A-Za-z0-9._-]{1,50}")


class SqlSourceOptions(SqlTableOptions):
    table: Annotated[str | None, about("A table or view.", "orders")] = None
    schema: Annotated[
        str | None,
        about(
            "The schema of `table` (in MySQL, a database). Without `table`: collect all its tables. `*`: all schemas, "
            "with names such as `sales.notes`. Without `table`, `schema` and `query`, the whole database is collected.",
            "public",
            "*",
        ),
    ] = None
    exclude: Annotated[list[str], about("Tables of `schema` to leave out.", ["audit_*"])] = []
    query: Annotated[str | None, about("A SELECT.", "SELECT id, total FROM orders")] = None
    key: Annotated[
        str | list[str],
        about(
            "The columns that order the rows, ideally unique and indexed. By default the primary key. Without "
            "either, the rows are read in one statement.",
            "id",
            ["tenant", "id"],
        ),
    ] = ""
    stream: Annotated[str, about("A label for the rows. By default the name of the table.", "orders")] = ""
    snapshot: SnapshotOption = "try"

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.query is not None and (self.table is not None or self.schema is not None):
            raise InvalidOption("query", "cannot be used with table or schema", remedy="remove one of them")
        self.check_schema(self.schema)
        if self.is_whole_schema and self.schema is None:
            self.select_all_schemas()
        if PLACEHOLDER in (self.query or "") + (self.table or "") + (self.schema or ""):  # NUL marks the parameters
            raise InvalidOption("query" if self.query else "table", "contains a NUL character", remedy="remove it")

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:
        yield from super().find_ignored(usage)
        if self.exclude and (self.table is not None or self.query is not None):
            yield report_ignored("exclude", "with table or query", "collect a whole schema")

    def excludes_table(self, name: str) -> bool:
        return any(matches_name(pattern, name) for pattern in self.exclude)

    @property
    def key_columns(self) -> list[str]:
        return [self.key] if isinstance(self.key, str) and self.key else list(self.key)

    @property
    def has_query(self) -> bool:
        return self.query is not None

    @property
    def is_whole_schema(self) -> bool:
        return self.query is None and self.table is None


class SqlSource(
    Source[SqlSourceOptions],
    ReadsByKey,
    ReadsSmallStreams,
    ReadsDefinitions,
    OmitsTables,
    ListsColumns,
    ListsKeys,
    IdentifiesServer,
    HandlesFutureTimes,
    HasTimeZone,
):
    """Tables, views and queries of MySQL, MariaDB, PostgreSQL, SQLite and DuckDB."""

    declares_fields = True
    modes = frozenset({"full", "incremental", "range"})
    operational_options = OPERATIONAL_OPTIONS | {"allow_hidden_rows", "snapshot"}
    defining_options = frozenset({"table", "schema", "exclude", "query", "key", "stream", "url", "path", "engine"})
    default_batch_records = 500  # more do not fit into the cache of a core
    columnar = True
    reads_tables = True
    deduplicates_overlap = True
    stream_options = ("stream", "table")
    stream_filters = ("exclude",)
    list_paths = staticmethod(list_database_files)

    @staticmethod
    def has_streams(options: SqlSourceOptions) -> bool:
        return options.is_whole_schema and not options.stream

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._db: Database | None = None
        self._origin: ServerIdentity | None = None
        self._probed: dict[str, Schema] = {}
        self._survey: TableSurvey | None = None
        self._described: dict[str, TableSchema] = {}
        self._is_view: dict[TableName, bool] = {}
        self._snapshots: SnapshotPlanner | None = None
        self.source_state: dict[str, Any] = {}

    async def warm_up(self) -> None:
        """Load the driver, and wake a server that sleeps."""
        await self._ensure_connected()

    async def check_connection(self) -> None:
        """Connect, and look for the tables and columns. Each table of a schema is checked when it is planned."""
        if self.has_streams(self.options):
            await self.list_streams()
        else:
            await self._describe_relations()

    async def identify_server(self) -> ServerIdentity:
        return ServerIdentity(*await (await self._ensure_connected()).catalog.identify_server())

    async def read_time_zone(self) -> str:
        return (await self._ensure_connected()).server_zone

    async def discover(self) -> list[Stream]:
        """List the tables of the schema."""
        db = await self._ensure_connected()
        schema = self.options.schema
        streams = []
        sizes = await self._list_tables_and_views()
        await self.describe_ahead([name for name in sizes if name not in self._described])

        for name, records in sizes.items():
            try:
                table = self._described.get(name) or await db.catalog.describe_table(schema, name)
            except Permanent as error:
                if error.code != HIDDEN_ROWS:
                    raise
                streams.append(Stream(name=name, records=records))
                continue
            if table:
                fields = tuple(column.field for column in table.columns.values())
                key = relation.find_primary_key(table)
                if await has_null_key(db, db.quote_table(schema, name), table.columns, key):
                    key = ()
                streams.append(Stream(name=name, records=records, schema=Schema(fields, key)))
        return streams

    async def list_other_schemas(self) -> list[str]:
        return await (await self._ensure_connected()).catalog.list_other_schemas(self.options.schema or "")

    async def measure_tables(self) -> dict[str, int]:
        return await (await self._ensure_connected()).catalog.measure_tables(self.options.schema)

    async def explain_read_only(self) -> str:
        return await (await self._ensure_connected()).catalog.explain_read_only(self.options.schema)

    async def count_small_table(self, name: str, limit: int) -> int | None:
        """Count the rows of a table. None: it has `limit` rows or more."""
        db = await self._ensure_connected()
        rows = f"SELECT 1 AS one FROM {db.quote_table(self.options.schema, name)} LIMIT {limit}"  # noqa: S608 -- quoted
        [[count]] = await db.fetch_rows(f"SELECT count(*) FROM ({rows}) AS counted")  # noqa: S608 -- as above
        return int(count) if count < limit else None

    async def list_streams(self) -> list[str]:
        options = self.options
        db = await self._ensure_connected()
        names = [name for name in await self._list_tables_and_views() if not options.excludes_table(name)]
        if not names:
            place = "the database" if options.schema in (None, ALL_SCHEMAS) else f"the schema {options.schema!r}"
            unreadable = ", ".join(self._survey.unreadable_schemas) if self._survey else ""
            reason = f" that the user may read; ask for the privilege to read {unreadable}" if unreadable else ""
            hint = Phrase("all-schemas", "") if options.schema == "public" else ""
            raise Permanent(f"{db.label}: {place} has no tables{reason or hint}", code="source-missing")
        return names

    async def _list_tables_and_views(self) -> Mapping[str, int | None]:
        """Add the views that the task names. Do not look each name up: some databases would ignore its case."""
        tables = await self._list_tables()
        others = select_plain_names(self.context.internal.named_streams).difference(tables)
        if not others:
            return tables

        definitions = await (await self._ensure_connected()).catalog.read_definitions(self.options.schema, None)
        views = others.intersection(item.table for item in definitions.objects if item.kind == "view")
        return {**tables, **dict.fromkeys(sorted(views))}

    async def _list_tables(self) -> Mapping[str, int | None]:
        db = await self._ensure_connected()
        if self.options.schema != ALL_SCHEMAS:
            return await db.catalog.list_tables(self.options.schema)
        self._survey = await db.catalog.survey_tables()
        return self._survey.tables

    async def list_all_streams(self) -> list[str]:
        return list(await self._list_tables_and_views())

    async def list_unreadable_tables(self) -> dict[str, str]:
        options = self.options
        if not options.is_whole_schema:
            return {}
        if options.schema == ALL_SCHEMAS:
            reasons: Mapping[str, str] = (await self._survey_tables()).explain_unreadable_tables()
        else:
            reasons = await (await self._ensure_connected()).catalog.list_unreadable_tables(options.schema)
        return {name: reason for name, reason in reasons.items() if not options.excludes_table(name)}

    async def list_extension_tables(self) -> dict[str, str]:
        if not (self.options.is_whole_schema and self.options.schema == ALL_SCHEMAS):
            return {}
        reasons = (await self._survey_tables()).explain_extension_tables()
        return {name: reason for name, reason in reasons.items() if not self.options.excludes_table(name)}

    async def _survey_tables(self) -> TableSurvey:
        self._survey = self._survey or await (await self._ensure_connected()).catalog.survey_tables()
        return self._survey

    async def read_definitions(self) -> Definitions:
        options = self.options
        if options.query is not None:
            (query,) = await self._describe_relations()
            return Definitions({"": list(query.schema.fields)})
        db = await self._ensure_connected()
        return await read_selected_definitions(db, options.schema, options.table, options.excludes_table)

    async def describe_stream(self, name: str) -> Stream:
        if self.options.is_whole_schema and not name:
            return Stream(name=self.options.stream)

        (table,) = await self._recall_relations(name)
        if await has_null_key(await self._ensure_connected(), table.source, table.columns, table.primary_key):
            table = msgspec.structs.replace(table, primary_key=())
        return Stream(name=self.options.stream or table.name, schema=table.schema)

    async def describe_ahead(self, names: Sequence[str]) -> None:
        self._described |= await small_tables.describe_tables(
            await self._ensure_connected(), self.options.schema, names
        )

    async def read_small_streams(
        self, contexts: Mapping[str, CollectContext]
    ) -> AsyncGenerator[dict[str, SmallStream], None]:
        """Read the small tables in groups. Views are left to shards, because nothing tells what it costs to try one.

        Reads nothing if the run requires a snapshot: no table may then be published before all have been read.
        """
        is_full = [wants_snapshot(self.context, context.request) for context in contexts.values()]
        if self.options.snapshot == "require" and any(is_full):
            return

        db = await self._ensure_connected()
        self._snapshots = self._snapshots or SnapshotPlanner(self.context, db)
        async with db.combine_statements():
            rows = await self._list_tables()
            sizes = await db.catalog.measure_tables(self.options.schema)

        partial = self._survey.user_rows if self._survey else {}
        chosen = {name: context for name, context in contexts.items() if name in rows and name not in partial}
        reader = small_tables.SmallTableReader(self.context, db, chosen, self._snapshots, rows, sizes)
        async for group in reader.read_groups():
            yield group

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        relations = await self._enter_time_zone(await self._recall_relations(request.stream))
        combined = self._combines_tables(request)
        db = await self._ensure_connected()
        since = request.since
        if combined:  # they share the room for the rows that a run notes
            request = msgspec.structs.replace(request, hints={**request.hints, "incremental_streams": len(relations)})
        planner = IncrementalPlanner(self.context, db, request, since, self.source_state) if since else None

        if combined:
            _check_multi_table_request(relations, request)
        elif planner:
            self.schema = await planner.probe_fields(relations[0])
        else:
            self.schema = await probe_fields(db, relations[0], is_final=request.mode == "full")
        self.planned_columns = [
            f"{table.name}.{column.name}" if combined else column.name
            for table in relations
            for column in table.columns.values()
        ]
        self.backfilled_columns = await self._find_backfilled_columns(relations, request)

        relations = [await self._choose_values(table, self.schema) for table in relations]
        bound = await self._find_upper_bound(relations, planner) if planner else None

        plans: list[ShardPlan] = []
        for table in relations:
            irregular = await has_irregular_key(db, table)
            index_order = table.key_index is not None
            flags = INDEX_ORDER if index_order else ""
            if await has_null_key(db, table.source, table.columns, table.primary_key):
                flags += NULL_KEY

            adapted = table.adapt_order(irregular=irregular, index_order=index_order)
            if planner and bound:
                await run_searches(db, [planner.search_overlap(adapted, bound)])
                shards: Sequence[ShardPlan] = await planner.plan_shards(adapted, bound)
            else:
                shards = await self._plan_relation(adapted, request, len(relations))

            # The module's docstring explains the keys.
            columns = hash_columns(list(table.columns)) if request.mode == "full" else ""
            label = f"-{_make_table_label(table.name)}" if combined else ""
            for plan in shards:
                key = f"{len(plans):04d}{IRREGULAR if irregular else plan.key}{flags}{label}"
                plans.append(msgspec.structs.replace(plan, key=key, columns=columns))
        return plans

    async def _find_backfilled_columns(self, relations: list[Relation], request: CollectRequest) -> dict[str, bool]:
        db = await self._ensure_connected()
        backfilled = dict[str, bool]()
        for table in relations:
            prefix = f"{table.name}." if self._combines_tables(request) else ""
            with contextlib.suppress(Permanent):  # such as a timeout; without an answer, the run warns
                backfilled |= await find_backfilled_columns(db, table, request, prefix=prefix)
        return backfilled

    async def _plan_relation(self, table: Relation, request: CollectRequest, tables: int) -> Sequence[ShardPlan]:
        db = await self._ensure_connected()
        if wants_snapshot(self.context, request):
            self._snapshots = self._snapshots or SnapshotPlanner(self.context, db)
            return await self._snapshots.plan_table(table, request, max(tables, request.hints["full_streams"]))
        return await plan_shards(db, table, request)

    async def _find_upper_bound(self, relations: list[Relation], planner: IncrementalPlanner) -> UpperBound:
        """Fix the upper bound of an incremental run. All tables share it, because they share the cursor."""
        db = await self._ensure_connected()
        max_time = find_future_limit(self.context.clock())
        values = []
        for table in relations:
            adapted = await _adapt_to_cursor_search(db, table, planner.since.field)
            values.append(await find_max_value(db, adapted, planner.request, max_time, self.context.clock))
        highest = HighestValue(
            functools.reduce(ordering.pick_higher, (maximum.value for maximum in values)),
            functools.reduce(ordering.pick_higher, (maximum.present for maximum in values)),
            max(maximum.now for maximum in values),
        )
        self.highest_cursor = highest.report_to_node(planner.since)

        sources = [table.source for table in relations]
        writers = OpenWriters(db, sources)
        await writers.wait([planner.find_settled_value(highest)])
        return await planner.choose_bound(sources, highest, max_time, writers)

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        flags = context.shard.key.partition("-")[0]
        (table,) = await self._enter_time_zone([await self._describe_shard_relation(context)])
        require_planned_columns(context.shard, table.name, list(table.columns))
        self.unique_keys = table.unique_keys
        table = table.adapt_order(irregular=IRREGULAR in flags, index_order=INDEX_ORDER in flags)
        if NULL_KEY in flags:
            table = msgspec.structs.replace(table, primary_key=())

        db = await self._ensure_connected()
        stream = self.options.stream or table.name
        table = await self._choose_values(table, context.request.schema, typed=context.accepts_columns)
        read = functools.partial(read_snapshot_batches, self.context, BatchReader(db, table, stream, table.schema))
        read_version = functools.partial(read_data_version, db, table)

        try:
            async with contextlib.aclosing(read_shard(self.context, context, read, read_version)) as batches:
                async for batch in batches:
                    yield batch
        except Permanent as error:
            if error.code != "value" or table.table is None:
                raise
            raise Permanent(f"table {table.name}: {error.message}", code=error.code, fault=error.fault) from error

    async def read_rows(
        self, stream: str, selection: RowSelection, context: CollectContext
    ) -> AsyncGenerator[Batch, None]:
        db = await self._ensure_connected()
        async for described in self._enter_relations(stream):
            if described.name not in self._probed:
                self._probed[described.name] = await probe_fields(db, described)
            table = await self._choose_values(described, self._probed[described.name], typed=context.accepts_columns)
            empty = Batch(self.options.stream or table.name, [], None, None, schema=table.schema)
            async with contextlib.aclosing(read_selection(db, table, selection, context, empty)) as batches:
                async for batch in batches:
                    yield batch

    async def read_fields(
        self, stream: str, fields: Collection[str] | None, context: CollectContext
    ) -> AsyncGenerator[Batch, None]:
        db = await self._ensure_connected()
        async for described in self._enter_relations(stream):
            table = described.select_columns(fields or ())
            table = await self._choose_values(table, await probe_fields(db, table), typed=context.accepts_columns)
            empty = Batch(self.options.stream or table.name, [], None, None, schema=Schema(table.schema.fields))
            async with contextlib.aclosing(read_selection(db, table, ALL_ROWS, context, empty)) as batches:
                async for batch in batches:
                    yield batch

    async def find_highest_cursor(self, stream: str, field: str) -> Any:
        db = await self._ensure_connected()
        highest = None
        async for table in self._enter_relations(stream):
            if column := table.columns.get(field):
                adapted = await _adapt_to_cursor_search(db, table, field)
                value = await find_present_maximum(db, adapted, column, EVERY_ROW, self.context.clock())
                highest = ordering.pick_higher(highest, value)
        return highest

    async def identify_origin(self, stream: str) -> ServerIdentity:  # noqa: ARG002 -- all tables have the same
        self._origin = self._origin or await self.identify_server()
        origin = self._origin
        return msgspec.structs.replace(origin, instance=origin.instance and f"{origin.instance} {origin.database}")

    async def split_rows(self, stream: str, count: int) -> list[int]:
        return await split_integer_key(
            await self._ensure_connected(), (await self._describe_relations(stream))[0], count
        )

    async def count_rows(self, stream: str) -> int:
        db = await self._ensure_connected()
        return sum([await count_rows(db, table) async for table in self._enter_relations(stream)])

    async def _enter_relations(self, stream: str) -> AsyncIterator[Relation]:
        """Yield the relations of a stream, each while the connection is in its time zone."""
        for described in await self._describe_relations(stream):
            (table,) = await self._enter_time_zone([described])
            yield table

    async def _enter_time_zone(self, relations: list[Relation]) -> list[Relation]:
        """Give the connection the zone in which the relations are read, and return them as it reads them then.

        The rows of a view or a query may depend on the zone. A table's rows do not, so it is read in UTC.
        """
        db = await self._ensure_connected()
        zone = UTC
        if self.options.dialect.port and any([await self._is_computed(table) for table in relations]):
            zone = await self.context.internal.time_zones.find_source_zone()
            self.context.internal.time_zones.report_use("query")

        instants = [
            column.name for table in relations for column in table.columns.values() if column.kind == "timestamp"
        ]
        if instants and not db.reader.can_keep_instants(zone):
            self.context.report(
                as_warning(
                    f"the query or view is read in UTC, because in {zone} the column {instants[0]} would be inexact in "
                    f"the hour that repeats; cast it to DATETIME, or accept UTC: {SetOption('data_timezone', UTC)}"
                )
            )
            zone = UTC
        await db.reader.use_time_zone(zone)

        return [
            msgspec.structs.replace(table, source=db.reader.keep_instants(table.source, list(table.columns.values())))
            for table in relations
        ]

    async def _is_computed(self, table: Relation) -> bool:
        """Check whether it is a query or a view. Only a relation without an index needs a statement for that."""
        if table.table is None or table.indexes:
            return table.table is None
        if table.table not in self._is_view:
            self._is_view[table.table] = await (await self._ensure_connected()).catalog.is_view(*table.table)
        return self._is_view[table.table]

    async def _choose_values(self, table: Relation, probed: Schema, *, typed: bool = False) -> Relation:
        return table.read_exactly(
            await self._ensure_connected(), probed, self.context.count_changed_values, typed=typed
        )

    async def shutdown(self) -> None:
        if self._db is not None:
            await self._db.close()
            self._db = None

    async def _ensure_connected(self) -> Database:
        if self._db is None:
            self._db = await connect_database(self.context, pooled=self.options.query is None)
            self.context.internal.time_zones.report_source_server(self._db.server_zone)
        return self._db

    def _combines_tables(self, request: CollectRequest) -> bool:
        """Tell whether the run reads all tables of a schema as one stream."""
        return self.options.is_whole_schema and not request.stream

    async def _recall_relations(self, stream: str) -> list[Relation]:
        """Do what `_describe_relations` does, but reuse what `describe_ahead` has read. A shard must look again."""
        described = self._described.get(stream) if self.options.is_whole_schema else None
        if described is None or described.user_rows:
            return await self._describe_relations(stream)
        db = await self._ensure_connected()
        place = (self.options.schema, stream)
        return [relation.build_relation(db, place, described, self.options.key_columns, children=False)]

    async def _describe_relations(self, stream: str = "") -> list[Relation]:
        """Describe the query or the tables that the options name. `stream`: only this table of the schema."""
        options = self.options
        db = await self._ensure_connected()
        if options.query is not None:
            if self.context.internal.read_only:
                await require_harmless_query(db, options.query)
            return [await relation.describe_query(db, options.query, options.key_columns)]
        if options.table is not None:
            return [await relation.describe_table(db, options.schema, options.table, options.key_columns)]
        names = [stream] if stream else await self.list_streams()
        return [await self._describe_schema_table(db, name) for name in names]

    async def _describe_schema_table(self, db: Database, name: str) -> Relation:
        """Describe a table without the rows of its child tables, which are collected on their own."""
        table = await relation.describe_table(db, self.options.schema, name, self.options.key_columns, children=False)
        if self.options.schema != ALL_SCHEMAS or not table.has_user_rows:
            return table
        subquery = (await self._survey_tables()).user_rows.get(name)
        return msgspec.structs.replace(table, source=f"{subquery} AS {ALIAS}") if subquery else table

    async def _describe_shard_relation(self, context: CollectContext) -> Relation:
        """Describe the table or query that a shard reads."""
        db = await self._ensure_connected()
        if not self._combines_tables(context.request):
            return (await self._describe_relations(context.request.stream))[0]
        shard = context.shard.key
        label = shard.partition("-")[2]
        for name in await self._list_tables_and_views():
            if _make_table_label(name) == label:
                return await self._describe_schema_table(db, name)
        raise Permanent(f"{db.label}: the table of shard {shard} is gone", code="source-changed")


def _check_multi_table_request(relations: list[Relation], request: CollectRequest) -> None:
    """Raise Permanent if one cursor or range cannot stand for several tables."""
    if request.range is not None:
        raise Permanent("a range of several tables cannot be recorded; set table, in one task for each", code="range")
    if request.since is None:
        return
    field = request.since.field
    for table in relations:
        if table.get_column(field).kind not in TIME_KINDS:
            raise Permanent(
                f"{table.name}: the field {field!r} is not a time, so one cursor cannot serve several tables; "
                "exclude this table, or set table, in one task for each",
                code="field",
            )


def _make_table_label(table: str) -> str:
    """Return the text that names a table in the key of a shard."""
    return table if _SAFE_NAME.fullmatch(table) else hashlib.blake2b(table.encode(), digest_size=8).hexdigest()


async def _adapt_to_cursor_search(db: Database, table: Relation, field: str) -> Relation:
    paged = not is_natively_ordered(table.get_column(field))  # the search then pages by the key
    return table.adapt_order(irregular=paged and await has_irregular_key(db, table), index_order=True)
