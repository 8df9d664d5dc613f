"""Reads many small tables whole, while their run is planned. See `plugins.capabilities.ReadsSmallStreams`.

Each table takes one statement, and comes from the snapshot of the run. PostgreSQL reads a group of tables in one
transaction. A table is left out if it has more than one page of rows, if it is locked, or if anything about it needs a
closer look. It is then planned and read by shards, which report any error.
"""
# ruff: noqa: S608 -- identifiers are quoted

import contextlib
import dataclasses
import functools
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping, Sequence
from typing import NamedTuple, TypeVar

from msgspec.structs import replace

from collect_node.plugin import CollectContext, Permanent, PluginContext, Retryable, Schema, ShardPlan
from plugins.capabilities import SmallStream
from plugins.reading.snapshots import ShardSnapshot, SnapshotLost, assign_snapshot
from plugins.sql.database import MAX_GROUP_TABLES, Database, TableSchema
from plugins.sql.reading.batches import BatchReader
from plugins.sql.reading.probing import probe_fields
from plugins.sql.reading.relation import Relation, build_relation, has_null_key
from plugins.sql.reading.scan import PAGE_ROWS
from plugins.sql.reading.snapshot import SnapshotPlanner, attach_snapshot, get_holders, pick_version

T = TypeVar("T")

MAX_TABLE_BYTES = 1 << 20
"""A table that the server estimates to be larger is not tried. Its rows cost more than its statements."""
MAX_GROUP_BYTES = 4 << 20
"""A group ends after the table with which its records reach this size."""
SHARD_KEY = "0000"


def choose_small_tables(names: Iterable[str], rows: Mapping[str, int | None], sizes: Mapping[str, int]) -> list[str]:
    """Leave out the tables that are large according to the server's estimates of their `rows` and bytes."""
    return [name for name in names if sizes.get(name, 0) <= MAX_TABLE_BYTES and (rows.get(name) or 0) < PAGE_ROWS]


async def describe_tables(db: Database, schema: str | None, names: Sequence[str]) -> dict[str, TableSchema]:
    """Describe tables in groups. Leaves out those that are missing, or that cause an error."""

    async def describe_group(group: Sequence[str]) -> Mapping[str, TableSchema]:
        with db.avoid_lock_waits():
            return await db.catalog.describe_tables(schema, group)

    tables = dict[str, TableSchema]()
    with contextlib.suppress(Retryable):  # each table meets it again
        for start in range(0, len(names), MAX_GROUP_TABLES):
            tables |= await _skip_faulty_tables(describe_group, names[start : start + MAX_GROUP_TABLES])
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


class _ProbedTable(NamedTuple):
    relation: Relation
    probed: Schema


@dataclasses.dataclass
class SmallTableReader:
    """`contexts`: by the name of the table. `planner`: None if the run takes no snapshot."""

    plugin: PluginContext
    db: Database
    contexts: Mapping[str, CollectContext]
    planner: SnapshotPlanner | None

    def __post_init__(self) -> None:
        self._schema: str | None = self.plugin.options.schema
        self._snapshots: dict[str, ShardSnapshot] = {}
        self._untried: dict[str, None] = {}
        self._bytes = 0

    async def read_groups(self) -> AsyncGenerator[dict[str, SmallStream], None]:
        """Yield the small tables, some at a time. No transaction is open in between. Raises Retryable."""
        names = [*self.contexts]
        for start in range(0, len(names), MAX_GROUP_TABLES):
            tables = await self._prepare_tables(names[start : start + MAX_GROUP_TABLES])
            self._untried = dict.fromkeys(tables)
            while self._untried:
                self._bytes = 0
                if streams := await _skip_faulty_tables(functools.partial(self._read_tables, tables), [*self._untried]):
                    yield streams

    async def _prepare_tables(self, names: Sequence[str]) -> dict[str, _ProbedTable]:
        """Describe the tables after the snapshot was taken, as a shard does, so that no column of it is missed."""
        if self.planner is not None:
            for name in names:
                self._snapshots[name] = await self.planner.choose_snapshot((self._schema, name))
        tables = {}
        for name, described in (await describe_tables(self.db, self._schema, names)).items():
            with contextlib.suppress(Permanent):
                key = self.plugin.options.key_columns
                table = build_relation(self.db, (self._schema, name), described, key, children=False)
                if await has_null_key(self.db, table.source, table.columns, table.primary_key):
                    table = replace(table, primary_key=())
                if table.columns:
                    tables[name] = _ProbedTable(table, await probe_fields(self.db, table))
        return tables

    async def _read_tables(self, tables: Mapping[str, _ProbedTable], names: Sequence[str]) -> dict[str, SmallStream]:
        """Read tables until the group is full. The others stay for the next group."""
        if len(names) == 1:
            self._untried.pop(names[0], None)  # even if it fails
        streams = {}
        async with self._join_snapshot({name: tables[name].relation for name in names}):
            for name in names:
                self._untried.pop(name, None)
                if (stream := await self._read_table(name, tables[name])) is None:
                    break  # the transaction may have ended
                streams[name] = stream
                self._bytes += stream.batch.bytes
                if self._bytes >= MAX_GROUP_BYTES:
                    break
        changed = await self._find_changed_tables([*streams])
        return {name: stream for name, stream in streams.items() if name not in changed}

    @contextlib.asynccontextmanager
    async def _join_snapshot(self, tables: Mapping[str, Relation]) -> AsyncGenerator[None, None]:
        """Run the block in one transaction that has the snapshot, if the database can import it."""
        snapshot_id = max(self._snapshots.get(name, ShardSnapshot()).id for name in tables)
        if not (snapshot_id and self.db.exports_snapshots):
            yield
            return
        union = " UNION ALL ".join(f"SELECT 1 FROM {table.source}" for table in tables.values())
        with self.db.avoid_lock_waits():
            async with (await self.db.reader.join_snapshot(snapshot_id, f"({union}) AS tables")).guard_page():
                yield

    async def _read_table(self, name: str, table: _ProbedTable) -> SmallStream | None:
        """Return None if the table is too large, or if a row cannot be read."""
        changed = Counter[tuple[str, str]]()

        def count_changed_values(field: str, reason: str, count: int) -> None:
            changed[field, reason] += count

        typed = self.contexts[name].accepts_columns
        relation = table.relation.read_exactly(self.db, table.probed, count_changed_values, typed=typed)
        reader = BatchReader(self.db, relation.adapt_order(irregular=False, index_order=True), name, relation.schema)
        shard = ShardPlan(key=SHARD_KEY)
        if (snapshot := self._snapshots.get(name)) is not None:
            (shard,) = assign_snapshot(self.plugin, [shard], snapshot)
            if snapshot.id and not self.db.exports_snapshots:
                reader = await attach_snapshot(self.plugin, reader, snapshot, get_holders(self.plugin).get(snapshot.id))
        batch = await reader.read_small_table(self.contexts[name])
        return None if batch is None else SmallStream(shard, batch, changed)

    async def _find_changed_tables(self, names: Sequence[str]) -> set[str]:
        """Find the tables that have no snapshot, unless they are certain to be as they were when the run began."""
        exposed = {name: snapshot for name in names if (snapshot := self._snapshots.get(name)) and snapshot.missing}
        versions = await self.db.reader.read_data_versions(self._schema, None) if exposed else {}
        return {
            name
            for name, snapshot in exposed.items()
            if not snapshot.version or snapshot.version != pick_version(versions, (self._schema, name))
        }
