"""Reads many tables that have few rows to collect, while their run is planned. See `ReadsSmallStreams`.

A group of tables shares the statements that read the catalogue, the highest cursor values and the open transactions.
Most tables then take one more statement. Those that are copied in full come from the snapshot of the run. Incremental
ones must not, because their upper bounds are newer than that snapshot.

A table is left out if it has too many rows for one statement, if it is locked, or if anything about it needs a
closer look. It is then planned and read by shards, which report any error.
"""
# ruff: noqa: S608 -- identifiers are quoted

import contextlib
import dataclasses
import functools
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from typing import Any, TypeVar

from msgspec.structs import replace

from collect_node._data import ordering
from collect_node.plugin import Batch, CollectContext, Permanent, PluginContext, Retryable, ShardPlan
from plugins.catalog.capabilities import SmallStream
from plugins.shared.reading.boundary import find_future_limit
from plugins.shared.reading.future import HighestValue
from plugins.shared.reading.snapshots import ShardSnapshot, SnapshotLost, assign_snapshot, wants_snapshot
from plugins.sql.database import Database, TableSchema, split_tables
from plugins.sql.reading.batches import BatchReader
from plugins.sql.reading.cursor_boundary import find_max_value, find_native_maxima
from plugins.sql.reading.horizon import OpenWriters
from plugins.sql.reading.incremental import IncrementalPlanner
from plugins.sql.reading.new_columns import find_backfilled_columns
from plugins.sql.reading.overlap_rows import run_searches
from plugins.sql.reading.probing import probe_fields
from plugins.sql.reading.relation import Relation, build_relation, has_null_key
from plugins.sql.reading.row_filter import is_natively_ordered
from plugins.sql.reading.scan import MAX_PAGE_BYTES, MAX_SMALL_ROWS
from plugins.sql.reading.shards import IRREGULAR, UpperBound, has_irregular_key
from plugins.sql.reading.sizing import has_few_rows
from plugins.sql.reading.snapshot import SnapshotPlanner, attach_snapshot, get_holders, pick_version
from plugins.sql.server import ServerDatabase

T = TypeVar("T")

MAX_TABLE_BYTES = MAX_PAGE_BYTES
"""A table that the server estimates to be larger is not tried. It would probably be read in vain."""
MAX_GROUP_BYTES = 4 << 20
"""A group ends after the table with which its records reach this size."""
MAX_SCANNED_ROWS = 100_000
"""A larger table is searched for new rows only if its cursor has an index. Otherwise shards share the scan."""
SHARD_KEY = "all"
"""Differs from the keys that `plan` gives, so that a later plan cannot resume these rows."""


async def describe_tables(db: Database, schema: str | None, names: Sequence[str]) -> dict[str, TableSchema]:
    """Describe tables in groups. Leaves out those that are missing, or that cause an error."""

    async def describe_group(group: Sequence[str]) -> Mapping[str, TableSchema]:
        with db.avoid_lock_waits():
            return await db.catalog.describe_tables(schema, group)

    tables = dict[str, TableSchema]()
    with contextlib.suppress(Retryable):  # each table meets it again
        for group in split_tables(names):
            tables |= await _skip_faulty_tables(describe_group, group)
    return tables


async def _skip_faulty_tables(
    call: Callable[[Sequence[str]], Awaitable[Mapping[str, T]]], names: Sequence[str]
) -> dict[str, T]:
    """Call a function for some tables. After an error, cut them in halves until the table concerned is alone."""
    try:
        return {**await call(names)} if names else {}
    except (Permanent, SnapshotLost):
        half = len(names) // 2
        if not half:
            return {}
        return await _skip_faulty_tables(call, names[:half]) | await _skip_faulty_tables(call, names[half:])


@dataclasses.dataclass
class _Table:
    """A table that is about to be read. `planner`: None in a full run. `changed`: see `SmallStream`."""

    relation: Relation
    context: CollectContext
    planner: IncrementalPlanner | None
    changed: Counter[tuple[str, str]] = dataclasses.field(default_factory=Counter)
    shards: Sequence[ShardPlan] = (ShardPlan(key=""),)
    is_irregular: bool = False
    backfilled_columns: Mapping[str, bool] = dataclasses.field(default_factory=dict)
    highest_cursor: Any = None
    bound: UpperBound | None = None

    def count_changed_values(self, field: str, reason: str, count: int) -> None:
        self.changed[field, reason] += count

    def order_rows(self, flags: str = "") -> Relation:
        return self.relation.adapt_order(irregular=self.is_irregular or IRREGULAR in flags, index_order=True)


@dataclasses.dataclass
class SmallTableReader:
    """The reader of a run's small tables. All mappings are by their names. `rows`, `sizes`: the server's estimates."""

    plugin: PluginContext
    db: Database
    contexts: Mapping[str, CollectContext]
    planner: SnapshotPlanner
    rows: Mapping[str, int | None]
    sizes: Mapping[str, int]

    def __post_init__(self) -> None:
        self._schema: str | None = self.plugin.options.schema
        self._snapshots: dict[str, ShardSnapshot] = {}
        self._untried: dict[str, None] = {}
        self._bytes = 0

    async def read_groups(self) -> AsyncGenerator[dict[str, SmallStream], None]:
        """Yield the small tables, some at a time. No transaction is open in between. Raises Retryable."""
        names = [name for name in self.contexts if self._is_small(name) or self._has_cursor(name)]
        for group in split_tables(names):
            tables = await self._prepare_tables(group)
            self._untried = dict.fromkeys(tables)
            while self._untried:
                if streams := await self._read_group(tables):
                    yield streams

    def _is_small(self, name: str) -> bool:
        return self.sizes.get(name, 0) <= MAX_TABLE_BYTES and (self.rows.get(name) or 0) < MAX_SMALL_ROWS

    def _has_cursor(self, name: str) -> bool:
        since = self.contexts[name].request.since
        return since is not None and since.value is not None

    async def _prepare_tables(self, names: Sequence[str]) -> dict[str, _Table]:
        """Describe the tables after the snapshot was taken, as a shard does, so that no column of it is missed."""
        for name in names:
            if wants_snapshot(self.plugin, self.contexts[name].request):
                self._snapshots[name] = await self.planner.choose_snapshot((self._schema, name))

        tables = {}
        for name, described in (await describe_tables(self.db, self._schema, names)).items():
            with contextlib.suppress(Permanent):
                key = self.plugin.options.key_columns
                relation = build_relation(self.db, (self._schema, name), described, key, children=False)
                if relation.columns and await self._is_worth_trying(relation):
                    tables[name] = await self._probe_table(relation, self.contexts[name])

        incremental = [name for name, table in tables.items() if table.planner]
        planned = await _skip_faulty_tables(functools.partial(self._plan_new_rows, tables), incremental)
        usable = tables.keys() - (set(incremental) - planned.keys())
        return {name: tables[name] for name in names if name in usable}

    async def _is_worth_trying(self, relation: Relation) -> bool:
        if not self.db.typed:  # SQLite has no estimates, and probing reads all rows
            return await has_few_rows(self.db, relation)
        since = self.contexts[relation.name].request.since
        if since is None or self._is_small(relation.name):
            return True
        cursor = relation.get_column(since.field)
        is_quick = relation.has_index_on(cursor) or (self.rows.get(relation.name) or 0) <= MAX_SCANNED_ROWS
        return is_quick and is_natively_ordered(cursor)

    async def _probe_table(self, relation: Relation, context: CollectContext) -> _Table:
        if await has_null_key(self.db, relation.source, relation.columns, relation.primary_key):
            relation = replace(relation, primary_key=())
        since = context.request.since
        planner = IncrementalPlanner(self.plugin, self.db, context.request, since, {}) if since else None
        table = _Table(relation, context, planner)

        if planner:
            probed = await planner.probe_fields(relation)
        else:
            probed = await probe_fields(self.db, relation)
        table.relation = relation.read_exactly(
            self.db,
            probed,
            table.count_changed_values,
            typed=context.accepts_columns,
        )
        table.backfilled_columns = await find_backfilled_columns(self.db, relation, context.request)
        table.is_irregular = since is not None and await has_irregular_key(self.db, relation)
        return table

    async def _plan_new_rows(self, tables: Mapping[str, _Table], names: Sequence[str]) -> Mapping[str, object]:
        """Choose the shards of incremental tables."""
        planners = {name: planner for name in names if (planner := tables[name].planner)}
        max_time = find_future_limit(self.plugin.clock())
        writers = OpenWriters(self.db, [tables[name].relation.source for name in names])
        bounds = {}
        with self.db.avoid_lock_waits():
            highest = await self._find_highest_cursors(tables, planners, max_time)
            await writers.wait([planner.find_settled_value(highest[name]) for name, planner in planners.items()])
            for name, planner in planners.items():
                tables[name].highest_cursor = highest[name].report_to_node(planner.since)
                bounds[name] = tables[name].bound = await planner.choose_bound(
                    [tables[name].relation.source], highest[name], max_time, writers
                )

            async with self.db.combine_statements():
                searches = [
                    planner.search_overlap(tables[name].order_rows(), bounds[name])
                    for name, planner in planners.items()
                ]
                await run_searches(self.db, searches)
                for name, planner in planners.items():
                    tables[name].shards = await planner.plan_shards(
                        tables[name].order_rows(), bounds[name], is_small=True
                    )
        return planners

    async def _find_highest_cursors(
        self, tables: Mapping[str, _Table], planners: Mapping[str, IncrementalPlanner], max_time: str
    ) -> dict[str, HighestValue]:
        clock = self.plugin.clock
        highest = {}
        native = {}
        for name, planner in planners.items():
            relation = tables[name].order_rows()
            column = relation.get_column(planner.since.field)
            if is_natively_ordered(column):
                native[name] = (relation, column)
            else:
                highest[name] = await find_max_value(self.db, relation, planner.request, max_time, clock)
        if native:
            highest |= zip(
                native, await find_native_maxima(self.db, list(native.values()), max_time, clock), strict=True
            )
        return highest

    async def _read_group(self, tables: Mapping[str, _Table]) -> dict[str, SmallStream]:
        """Read the next tables until the group is full. Those with a snapshot have their own transaction."""
        self._bytes = 0
        streams = dict[str, SmallStream]()
        while self._untried and self._bytes < MAX_GROUP_BYTES:
            names = [name for name in self._untried if name in self._snapshots] or list(self._untried)
            streams |= await _skip_faulty_tables(functools.partial(self._read_tables, tables), names)
        return {name: streams[name] for name in tables if name in streams}

    async def _read_tables(self, tables: Mapping[str, _Table], names: Sequence[str]) -> dict[str, SmallStream]:
        """Read tables until the group is full. The others stay for the next group."""
        if len(names) == 1:
            self._untried.pop(names[0], None)  # even if it fails
        streams = {}
        async with self._share_transaction({name: tables[name].relation for name in names}):
            for name in names:
                self._untried.pop(name, None)
                stream = await self._read_table(name, tables[name])
                if stream is None:
                    break  # the transaction may have ended
                streams[name] = stream
                self._bytes += stream.batch.bytes
                if self._bytes >= MAX_GROUP_BYTES:
                    break

        changed = await self._find_changed_tables(list(streams))
        return {name: stream for name, stream in streams.items() if name not in changed}

    @contextlib.asynccontextmanager
    async def _share_transaction(self, tables: Mapping[str, Relation]) -> AsyncGenerator[None, None]:
        """On a server, run the block in one transaction. It has the snapshot of the tables if it can import that."""
        snapshot_id = max(self._snapshots.get(name, ShardSnapshot()).id for name in tables)
        async with contextlib.AsyncExitStack() as stack:
            stack.enter_context(self.db.avoid_lock_waits())
            if snapshot_id and self.db.exports_snapshots:
                union = " UNION ALL ".join(f"SELECT 1 FROM {table.source}" for table in tables.values())
                joined = await self.db.reader.join_snapshot(snapshot_id, f"({union}) AS tables")
                await stack.enter_async_context(joined.guard_page())
            elif not snapshot_id and isinstance(self.db, ServerDatabase):
                await stack.enter_async_context(self.db.transaction(read_only=True))
            yield

    async def _read_table(self, name: str, table: _Table) -> SmallStream | None:
        """Return None if the table has too many rows to collect, or if one cannot be read."""
        table.changed.clear()
        snapshot = self._snapshots.get(name)
        context = table.context
        if len(table.shards) > 1:  # only records can be joined
            context = replace(context, accepts_columns=False, accepts_encoding="")

        batches = []
        for shard in table.shards:
            reader = BatchReader(self.db, table.order_rows(shard.key), name, table.relation.schema)
            # If other connections cannot import the snapshot, the rows must be read through its holder.
            if snapshot and snapshot.id and not self.db.exports_snapshots:
                reader = await attach_snapshot(self.plugin, reader, snapshot, get_holders(self.plugin).get(snapshot.id))
            batch = await reader.read_small_shard(replace(context, shard=shard))
            if batch is None:
                return None
            batches.append(batch)

        whole = ShardPlan(key=SHARD_KEY)
        if snapshot:
            whole = assign_snapshot(self.plugin, [whole], snapshot)[0]
        joined = batches[0]
        if table.planner and len(batches) > 1:
            joined = _join_batches(batches, table.planner.since.field, table.highest_cursor)
        if table.planner and table.bound:
            table.planner.leave_out_known_ties(table.relation, table.bound, joined)
        return SmallStream(
            whole,
            joined,
            table.changed,
            source_state=table.planner.source_state if table.planner else {},
            highest_cursor=table.highest_cursor,
            planned_columns=list(table.relation.columns),
            backfilled_columns=table.backfilled_columns,
            unique_keys=table.relation.unique_keys,
        )

    async def _find_changed_tables(self, names: Sequence[str]) -> set[str]:
        """Find the tables that have no snapshot, unless they are certain to be as they were when the run began."""
        exposed = {name: snapshot for name in names if (snapshot := self._snapshots.get(name)) and snapshot.missing}
        versions = await self.db.reader.read_data_versions(self._schema, None) if exposed else {}
        return {
            name
            for name, snapshot in exposed.items()
            if not snapshot.version or snapshot.version != pick_version(versions, (self._schema, name))
        }


def _join_batches(batches: Sequence[Batch], field: str, highest: Any) -> Batch:
    """Join the records of incremental shards, so that they move the cursor as they would one by one."""
    records = [record for batch in batches for record in batch.records]
    size = sum(batch.bytes for batch in batches)
    joined = replace(batches[0], records=records, end="end" if records else None, bytes=size, max_cursor=None)

    if any(batch.records and batch.max_cursor is not None for batch in batches):
        maximum = ordering.MaxValue()
        for batch in batches:
            values = (record[field] for record in batch.records) if batch.max_cursor is None else [batch.max_cursor]
            # A batch sets `max_cursor` if its records must not decide the cursor; "" means that it must not move it.
            maximum = maximum.include_values(values)
        value = maximum.text if ordering.is_text_cursor(highest) else maximum.best
        joined.max_cursor = "" if value is None else value
    return joined
