"""Moves the rows of a finished run from staging tables into the user's tables.

The move is one transaction. The staging tables are dropped afterwards, because MySQL ends a transaction that drops a
table. If that step is missed, the next publish drops them.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import dataclasses
from collections.abc import Awaitable, Callable, Collection, Sequence

from collect_node._plugin.data import MAX_VERIFIED_ROWS
from collect_node._plugin.remedies import Phrase
from collect_node._plugin.runs import (
    Publication,
    build_superseded_error,
    decide_publication,
    rank_run,
)
from collect_node._plugin.tables import (
    OnDelete,
)
from collect_node.plugin import Retryable, RunSummary, SinkHistory
from plugins.sql.database import PLACEHOLDER, Row, SqlCondition
from plugins.sql.writing.moves import TableMove
from plugins.sql.writing.newest_rows import (
    publish_marks,
)
from plugins.sql.writing.ownership import TableClaim, TableOwnership
from plugins.sql.writing.schema_manager import SinkPart
from plugins.sql.writing.sequences import advance_sequences
from plugins.sql.writing.state import (
    MOVING,
    POSITIONS,
    PUBLISHED,
    STAGED,
    TABLES,
    TARGETS,
    StoredRun,
    StoredShard,
    build_fence_row,
)
from plugins.sql.writing.transfer import RowTransfer
from plugins.sql.writing.verify import SqlVerifier


@dataclasses.dataclass(eq=False)
class SqlPublisher(SinkPart):
    """Publishes one run, once."""

    ownership: TableOwnership
    verifier: SqlVerifier
    transfer: RowTransfer
    run: RunSummary
    on_delete: OnDelete
    _tables: Sequence[Row] = ()
    """The name and the staging table of each table that the run fills."""
    _stored: StoredRun = dataclasses.field(default_factory=StoredRun)
    """The state of the run when the transaction locked the sink table."""
    _moving: Sequence[str] = ()
    """The shards whose staged rows this publish takes."""
    _swapped: Collection[str] = ()
    """The tables whose place a staging table has taken."""

    async def prepare(self) -> None:
        """Do what must precede the transaction."""
        async with self.db.combine_statements():
            self._tables = await self.state.select_rows(TABLES, "name, staging", run=self.run.run)
            history = await self.ownership.load_state()

        starts_over = await self._starts_over(history)
        await self.transfer.prepare_tables(self._tables, starts_over=starts_over)
        if self.transfer.redefines_tables and not self.db.transactional_ddl:
            self._check_staging_complete(await self.state.read_shards(self.run.run))
            listed = SqlCondition(", ".join(PLACEHOLDER * len(self.run.shards)) or "NULL", tuple(self.run.shards))
            await self.transfer.rebuild_tables(listed)

    async def plan_moves(self) -> list[TableMove] | None:
        """Begin to publish, within the transaction. Returns None if the run is not to be published now."""
        run = self.run
        last_published = await self.state.read_last_published_run(run.generation)
        self._stored = await self.state.read_run(run.run)
        publication = decide_publication(run, last_published)
        if last_published is not None and publication is Publication.LATE:
            self._check_run_superseded(last_published)
            return None
        self._check_staging_complete(self._stored.shards)
        if publication is Publication.DEFER:
            return None

        if run.bookmark or (last_published and last_published[0] != run.generation):
            await self.state.store_bookmarks(run, self._stored.bookmarks)
        staged = {shard.name for shard in self._stored.shards if shard.status == STAGED}
        self._moving = sorted(staged.intersection(run.shards))
        await self.state.update_shard_status(run.run, self._moving, STAGED, MOVING)
        return await self._plan_transfer(replaces=publication is Publication.REPLACE, first=last_published is None)

    async def finish(self) -> Sequence[Row]:
        """End the publish after the moves, within the transaction. Returns the result of `_record_publication`."""
        run = self.run
        if run.complete:
            await self.transfer.add_missing_keys()

        # A sweep with another `on_delete` no longer counts.
        for name, _ in self._tables:
            for earlier in self.ownership.get_claimed_columns(name, TableClaim.SWEPT) - {self.on_delete}:
                await self.ownership.remove_claims(name, TableClaim.SWEPT, earlier)
        if run.replaces and run.complete and self.on_delete != "keep":
            await self._sweep_missing_rows()

        await self.state.update_shard_status(run.run, self._moving, MOVING, PUBLISHED)
        return await self._record_publication()

    async def _starts_over(self, history: SinkHistory) -> bool:
        """Check whether the staged rows replace those of another generation."""
        run = self.run
        if not any(staging for _, staging in self._tables):
            return False
        last = (history.generation, history.run) if history.run else await self.state.find_predecessor(run.generation)
        return last is not None and last[0] != run.generation and decide_publication(run, last) is Publication.REPLACE

    async def _record_publication(self) -> Sequence[Row]:
        """Record that the rows of the run are in the tables of the user.

        Returns the run, the name and the staging table of each table that the task has filled, for `drop_leftovers`.
        """
        for name, _ in self._tables:
            await self.ownership.add_claim(name, TableClaim.PUBLISHED)
            if name not in self._swapped:  # the sink creates no sequences
                await advance_sequences(self.db, self.schemas, name)

        filled = await self.state.select_rows(TABLES, "run, name, staging")
        counts = await self.verifier.record_counts(sorted({name for _, name, _ in filled}), self._swapped)
        if self._stored.has_marks:
            is_small = counts.get(self.state.sink_table, 0) < MAX_VERIFIED_ROWS
            await publish_marks(self, self.run.generation, is_small=is_small)
        await self.state.upsert_row(build_fence_row(published=(self.run.generation, self.run.run)))
        return filled

    async def _plan_transfer(self, *, replaces: bool, first: bool) -> list[TableMove]:
        """Swap tables, or else plan to move the rows of the shards that are being published.

        A complete run that replaces also empties the tables that earlier runs have filled and that got no record now.
        """
        run = self.run
        names = {name for name, staging in self._tables if staging}
        where, values = self.state.build_where(run=run.run, published=MOVING)
        shards = SqlCondition(f"SELECT shard FROM {self.state.quoted_names[POSITIONS]} WHERE {where}", tuple(values))

        # A staging table can only be swapped in if this publish takes all its rows, and is the first to take any.
        filled = {shard.name for shard in self._stored.shards if shard.has_staged_records}
        is_repeated = any(shard.status == PUBLISHED for shard in self._stored.shards)
        whole = run.complete and filled.issubset(self._moving) and not is_repeated
        self._swapped = await self.transfer.swap_tables(replaces=replaces, whole=whole)

        if replaces:
            staged = names or self._moving  # a direct upsert replaces nothing
            has_all_tables = self.state.sink_table in names  # only a pattern stands for several
            if staged and run.complete and not (first or has_all_tables):
                earlier = await self.state.list_tables()
                names |= {name for name in earlier if self.ownership.has_claim(name, TableClaim.PUBLISHED)}
            keys = dict.fromkeys(names, run.key)
            moved = sorted(names.difference(self._swapped))
            return await self.transfer.plan_replacements(moved, shards, first=first, keys=keys)

        if field := self.schemas.context.options.replace_by:
            has_rows = not filled.isdisjoint(self._moving)
            return await self.transfer.plan_partitions(shards, field) if has_rows else []
        return await self.transfer.plan_appends(shards)

    async def _sweep_missing_rows(self) -> None:
        """Delete or mark the rows that earlier runs wrote and this full run has not seen.

        If a newer run has begun, it has written some of these rows, so the sweep is left to that run.
        """
        run = self.run
        if list(map(tuple, await self.state.select_rows(TARGETS, "run"))) == [(run.run,)]:
            names = await self.state.list_tables()
            async with self.verifier.track_deletions(names):
                await self.transfer.sweep_missing_rows(names, run, self.on_delete)
            for name in names:
                is_new = self.on_delete not in self.ownership.get_claimed_columns(name, TableClaim.SWEPT)
                if is_new and run.key and self.ownership.has_claim(name, TableClaim.PUBLISHED):
                    await self.transfer.report_missed_deletes(name, run, self.on_delete)
                await self.ownership.add_claim(name, TableClaim.SWEPT, [self.on_delete])

    def _check_run_superseded(self, last_published: tuple[int, str]) -> None:
        """Handle a publish that comes after a newer run was published.

        Raises Permanent if records of this run are thereby missing from the result.
        """
        run = self.run
        if run.replaces or last_published[0] != run.generation:
            return

        lost = {shard.name for shard in self._stored.shards if shard.position is None or shard.has_staged_records}
        if not lost.isdisjoint(run.shards):
            raise build_superseded_error(run.run, last_published[1])

    def _check_staging_complete(self, stored: Sequence[StoredShard]) -> None:
        """Raise Retryable if committed records are missing, because somebody removed the tables.

        Records count as missing only if a shard has no position and the tables lack records. Either alone is normal:
        some shards have no record, and with several sinks each may refuse other records.
        """
        lost = sorted(set(self.run.shards) - {shard.name for shard in stored})
        if lost and sum(shard.records for shard in stored) < self.run.records:
            raise Retryable(
                f"{self.db.label}: rows that this run committed are missing (shard {lost[0]}); "
                f"restore the database and retry, or {Phrase('resubmit')}",
                code="sink-lost",
            )

    async def drop_leftovers(self, tables: Sequence[Row]) -> None:
        """Drop the staging tables that nobody needs, and forget older runs.

        The positions of shards whose records were never published stay, as NULL. `_check_run_superseded` needs them.
        The last mention of each table stays too, for erasures.
        """
        this_rank = rank_run(0, self.run.run)
        older = set()
        for run, name, staging in tables:
            if rank_run(0, run) < this_rank:
                older.add(run)
            if run == self.run.run and name in self._swapped:
                await self.ownership.forget_staging_table(name, staging)
            elif staging and (run in older or (run == self.run.run and self.run.complete)):
                await self.ownership.drop_staging_table(name, staging)
        if not older:
            return

        # These need no transaction: a run leaves `TABLES` last, so the next publish completes what a crash has left.
        async with self.db.combine_statements():
            for run in older:
                if not self.run.replaces:  # after a replacement, the unpublished records of older runs are no loss
                    where = f"UPDATE {{table}} SET position = NULL WHERE published = {STAGED} AND records > 0"
                    await self.state.modify_rows(POSITIONS, where, run=run)
                await self.state.modify_rows(POSITIONS, "DELETE FROM {table} WHERE position IS NOT NULL", run=run)
                for name, _ in self._tables:
                    await self.state.modify_rows(TABLES, "DELETE FROM {table} WHERE 1 = 1", run=run, name=name)


async def publish_runs(
    publishers: Sequence[SqlPublisher], move_rows: Callable[[Sequence[TableMove]], Awaitable[None]]
) -> None:
    """Publish runs in one transaction. The publishers share a connection, and parents precede their children."""
    for publisher in publishers:
        await publisher.prepare()
    async with publishers[0].db.transaction():
        plans = {publisher: moves for publisher in publishers if (moves := await publisher.plan_moves()) is not None}
        await move_rows([move for moves in plans.values() for move in moves])
        leftovers = {publisher: await publisher.finish() for publisher in reversed(plans)}
    for publisher, tables in leftovers.items():
        await publisher.drop_leftovers(tables)
