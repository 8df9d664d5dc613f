"""Reports what the database still has of a task's runs; see `collect_node.plugin.Sink`.

A restore or a failover takes the state tables back together with the records, so the state tables reveal it. A table
that was dropped, truncated or restored alone leaves them as they are. To notice that, each publish records how many
rows each table has, and the sink lowers that number whenever it deletes rows. Counting stops at `MAX_VERIFIED_ROWS`,
so that it costs the same for any larger table. A scope counts its own rows only. `newest_rows` notices
that a larger table was restored.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import contextlib
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence

import msgspec

from collect_node._plugin.data import MAX_VERIFIED_ROWS
from collect_node.plugin import Permanent, Position, SinkContext
from collect_node.plurals import format_count
from plugins.shared.tables.row_marks import (
    PUBLISHED_MARKS,
    RowCheck,
)
from plugins.sql.database import PLACEHOLDER, Database, SqlCondition
from plugins.sql.writing.newest_rows import (
    MarkedRows,
    find_highest_value,
    look_up_marks,
    match_fields,
    read_marks,
    track_marked_rows,
)
from plugins.sql.writing.schema_manager import SinkPart
from plugins.sql.writing.state import (
    COUNTS,
    POSITIONS,
    SHARD_COLUMN,
    TABLES,
    StoredShard,
    build_count_row,
)


class SqlVerifier(SinkPart):
    """Compares the state tables of one task with the tables that hold its records."""

    async def record_counts(self, names: Sequence[str], created: Collection[str] = ()) -> dict[str, int]:
        """Record and return the present size of the task's tables. Needs a transaction.

        `created`: the tables that this transaction has created, which therefore exist.
        """
        await self.state.select_rows(COUNTS, "name", self.db.for_update)  # wait for an erasure that is deleting rows
        counts = {}
        for name in names:
            counts[name] = await self._count_existing_rows(name) if name in created else await self._count_rows(name)
            await self.state.upsert_row(build_count_row(name, counts[name]))
        return counts

    async def raise_count(self, name: str, limit: int) -> None:
        """Record that a table has grown, counting up to `limit` rows. A loss stays visible. Needs a transaction."""
        recorded = await self.state.select_rows(COUNTS, "min_rows", name=name)
        if not recorded or recorded[0][0] < limit:
            rows = max([await self._count_rows(name, limit), *(count for (count,) in recorded)])
            await self.state.upsert_row(build_count_row(name, rows))

    @contextlib.asynccontextmanager
    async def track_deletions(self, names: Sequence[str]) -> AsyncIterator[None]:
        """Note the rows that the block deletes from these tables, which other tasks may share. Needs a transaction."""
        before = {name: await self._count_rows(name) for name in names}
        async with track_marked_rows(self, self.state.sink_table):
            yield
        for name, rows in before.items():
            await self.state.record_deletions(name, max(0, rows - await self._count_rows(name)))

    async def verify_published(self, *, accept: bool) -> str:
        async with self.db.transaction():
            if accept:
                await self.record_counts(await self.state.list_tables())
                return ""
            # The lock keeps the sink from deleting rows between the two reads.
            counts = await self.state.select_rows(COUNTS, "name, min_rows", self.db.for_update)
            for name, expected in counts:
                if loss := await self._describe_loss(name, await self._count_rows(name), expected):
                    return loss
            return ""

    async def verify_filled_tables(self, was_erased: Callable[[str], bool]) -> str:
        """See `VerifiesFilledTables`. A table with erased rows is not loaded again, so its loss counts."""
        async with self.db.transaction():
            for name, expected in await self.state.select_rows(COUNTS, "name, min_rows", self.db.for_update):
                rows = await self._count_rows(name)
                is_reloaded = not rows and not was_erased(name)
                if not is_reloaded and (loss := await self._describe_loss(name, rows, expected)):
                    return loss
            return ""

    async def check_rows(self, generation: int) -> RowCheck:
        """See `TracksNewestRows.check_rows`. It leaves out who else writes the table."""
        name = self.state.sink_table
        async with self.db.transaction():
            counts = await self.state.select_rows(COUNTS, "min_rows", self.db.for_update, name=name)
            rows = await self._count_rows(name)
            stored = (await read_marks(self.state)).get(PUBLISHED_MARKS, [])
            marks = [mark for mark in stored if mark.generation == generation]
            [states] = await look_up_marks(self.db, [MarkedRows(self.schemas, name, marks, rows < MAX_VERIFIED_ROWS)])

        stored_value = None
        if states[:1] == ["changed"]:
            key = match_fields(self.db, await self.schemas.describe_table(name), marks[0].key)
            assert key is not None
            stored_value = await find_highest_value(self, marks[0].field, time.time(), key)
        return RowCheck(
            loss=await self._describe_loss(name, rows, counts[0][0] if counts else 0),
            has_rows=rows > 0,
            has_added_rows=bool(counts) and rows > counts[0][0],
            is_uncounted=rows >= MAX_VERIFIED_ROWS,
            marks=tuple(states),
            marked_value=marks[0].value if marks else None,
            stored_value=stored_value,
        )

    async def has_other_count(self, name: str) -> bool:
        """Check whether the table has more or fewer rows than at the last publish."""
        return any(
            [await self._count_rows(name) != rows for (rows,) in await self.state.select_rows(COUNTS, "min_rows")]
        )

    async def _describe_loss(self, name: str, rows: int, expected: int) -> str:
        if rows >= expected:
            return ""
        problem = f"has {format_count(rows, 'row')}, but had at least {expected:,}"
        if not await self.schemas.describe_table(name):
            problem = "does not exist"
        return f"table {name!r} of {self.db.label} {problem}"

    async def _count_rows(self, name: str, limit: int = MAX_VERIFIED_ROWS) -> int:
        if await self.schemas.describe_table(name) is None:
            return 0
        return await self._count_existing_rows(name, limit)

    async def _count_existing_rows(self, name: str, limit: int = MAX_VERIFIED_ROWS) -> int:
        own = self.schemas.own_rows
        first_rows = f"SELECT 1 AS one FROM {self.schemas.quote_table(name)} WHERE {own.text} LIMIT {limit}"
        [[count]] = await self.db.fetch_rows(f"SELECT COUNT(*) FROM ({first_rows}) AS first_rows", *own.values)
        return int(count)

    async def verify_shards(
        self, context: SinkContext, shards: Sequence[str], *, discard: bool
    ) -> Mapping[str, Position]:
        """Lock the sink table only to confirm a loss: without the lock, a commit or a publish can look like one."""
        stored = await self._read_shards(context.run, shards, self.db.for_share)  # waits for commits that have begun
        # In an upsert, records with one key share a row, so counts prove nothing.
        is_countable = context.mode != "upsert" and any(shard.has_staged_records for shard in stored)
        damaged: Collection[str] = ()
        if is_countable and not await self._is_staging_intact(context.run, stored):
            async with self.db.transaction():
                await self.state.read_last_published_run()  # locks the sink table
                stored = await self._read_shards(context.run, shards)
                staging = await self._list_written_tables(context.run)
                damaged = await self._find_damaged_shards(stored, staging)
                if discard:
                    for name in sorted(damaged):
                        await self._discard_shard(context.run, name, staging)

        intact = [shard for shard in stored if shard.name not in damaged]
        return {shard.name: msgspec.json.decode(shard.position) for shard in intact if shard.position}

    async def _read_shards(self, run: str, names: Sequence[str], lock: str = "") -> list[StoredShard]:
        """Leave out the shards whose records were discarded."""
        wanted = set(names)
        return [shard for shard in await self.state.read_shards(run, lock) if shard.name in wanted and shard.position]

    async def _is_staging_intact(self, run: str, shards: Sequence[StoredShard]) -> bool:
        """Count the staged rows without asking the catalogue. Call it outside of transactions."""
        staging = [name for (name,) in await self.state.select_rows(TABLES, "staging", run=run) if name]
        try:
            return not await self._find_damaged_shards(shards, staging)
        except Permanent as error:
            if error.code not in ("source-missing", "query"):  # a table was dropped, or was just swapped in
                raise
            return False

    async def restart_emptied_upsert(self, context: SinkContext, *, deletes: bool) -> None:
        """Forget the positions of an upsert whose tables were dropped or truncated since it committed records.

        Call it before each shard, because the next commit fills the table again and hides the loss. A wrong alarm only
        repeats upserts. `deletes`: the run itself may have deleted all rows.
        """
        if context.mode != "upsert" or context.consumed or context.changes:
            return

        run, values = self.state.build_where(run=context.run)
        committed = f"FROM {self.state.quoted_names[POSITIONS]} WHERE {run} AND records > 0 AND position IS NOT NULL"
        if not await self.db.fetch_rows(f"SELECT 1 {committed} LIMIT 1", *values):
            return
        for table in await self._list_written_tables(context.run):
            if deletes or await self.schemas.has_own_rows(table):
                return

        async with self.db.transaction():
            if await self.state.read_last_published_run() != (context.generation, context.run):
                await self.db.execute(f"DELETE {committed}", *values)

    async def _list_written_tables(self, run: str) -> list[str]:
        """Return the names of the existing tables into which the run writes."""
        names = [staging or name for name, staging in await self.state.select_rows(TABLES, "name, staging", run=run)]
        return [name for name in names if await self.schemas.describe_table(name)]

    async def _find_damaged_shards(self, shards: Sequence[StoredShard], staging: Sequence[str]) -> set[str]:
        column = self.db.quote_name(SHARD_COLUMN)
        counts = Counter[str]()
        for table in map(self.schemas.quote_table, staging):
            for shard, count in await self.db.fetch_rows(f"SELECT {column}, COUNT(*) FROM {table} GROUP BY {column}"):
                counts[shard] += count
        return {shard.name for shard in shards if shard.has_staged_records and counts[shard.name] != shard.records}

    async def _discard_shard(self, run: str, shard: str, staging: Sequence[str]) -> None:
        for table in map(self.schemas.quote_table, staging):
            await self.db.execute(
                f"DELETE FROM {table} WHERE {self.db.quote_name(SHARD_COLUMN)} = {PLACEHOLDER}", shard
            )
        await self.state.modify_rows(POSITIONS, "DELETE FROM {table} WHERE 1 = 1", run=run, shard=shard)


async def count_rows(db: Database, schema: str | None, names: Sequence[str]) -> dict[str, int]:
    """Count up to `MAX_VERIFIED_ROWS` rows of each table. Many tables share a statement."""
    first_rows = [f"SELECT 1 AS one FROM {db.quote_table(schema, name)} LIMIT {MAX_VERIFIED_ROWS}" for name in names]
    queries = [SqlCondition(f"SELECT COUNT(*) FROM ({rows}) AS first_rows") for rows in first_rows]
    return dict(zip(names, map(int, await db.fetch_scalars(queries)), strict=True))
