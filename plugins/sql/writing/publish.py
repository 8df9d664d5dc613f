"""Moves the rows of a finished run from staging tables into the user's tables.

The move is one transaction. The staging tables are dropped afterwards, because MySQL ends a transaction that drops a
table. If that step is missed, the next publish drops them.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import dataclasses
from collections.abc import Awaitable, Callable, Iterable, Sequence

from collect_node.plugin import Retryable, RunSummary
from collect_node.plugin.data import MAX_VERIFIED_ROWS
from collect_node.plugin.remedies import Phrase
from collect_node.plugin.runs import (
    Publication,
    build_superseded_error,
    decide_publication,
    rank_run,
)
from collect_node.plugin.tables import (
    OnDelete,
)
from plugins.sql.database import PLACEHOLDER, Row, SqlCondition
from plugins.sql.writing.moves import TableMove
from plugins.sql.writing.newest_rows import (
    publish_marks,
)
from plugins.sql.writing.ownership import TableClaim, TableOwnership
from plugins.sql.writing.schema_manager import SinkPart
from plugins.sql.writing.sequences import advance_sequences
from plugins.sql.writing.state import MOVING, POSITIONS, PUBLISHED, STAGED, TABLES, TARGETS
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

    async def prepare(self) -> None:
        """Do what must precede the transaction."""
        async with self.db.combine_statements():
            self._tables = await self.state.select_rows(TABLES, "name, staging", run=self.run.run)
            await self.ownership.refresh_claims()
        await self._prepare_tables(self._tables)

    async def plan_moves(self) -> list[TableMove] | None:
        """Begin to publish, within the transaction. Returns None if the run is not to be published now."""
        run = self.run
        last_published = await self.state.read_last_published_run(run.generation)
        publication = decide_publication(run, last_published)
        if last_published is not None and publication is Publication.LATE:
            await self._check_run_superseded(last_published)
            return None
        await self._check_staging_complete()
        if publication is Publication.DEFER:
            return None

        if run.bookmark or (last_published and last_published[0] != run.generation):
            await self.state.store_bookmarks(run)
        await self.state.update_shard_status(run.run, run.shards, STAGED, MOVING)
        return await self._plan_transfer(replaces=publication is Publication.REPLACE, first=last_published is None)

    async def finish(self) -> Sequence[Row]:
        """End the publish after the moves, within the transaction. Returns the result of `record_publication`."""
        run = self.run
        if run.complete:
            await self.transfer.add_missing_keys()

        # A sweep with another `on_delete` no longer counts.
        for name, _ in self._tables:
            for earlier in self.ownership.get_claimed_columns(name, TableClaim.SWEPT) - {self.on_delete}:
                await self.ownership.remove_claims(name, TableClaim.SWEPT, earlier)
        if run.replaces and run.complete and self.on_delete != "keep":
            await self._sweep_missing_rows()

        await self.state.update_shard_status(run.run, run.shards, MOVING, PUBLISHED)
        return await self.record_publication([name for name, _ in self._tables])

    async def _prepare_tables(self, tables: Sequence[Row]) -> None:
        run = self.run
        state = self.state
        last = await state.read_last_published_run(run.generation) if any(staging for _, staging in tables) else None
        starts_over = last is not None and last[0] != run.generation
        starts_over = starts_over and decide_publication(run, last) is Publication.REPLACE
        await self.transfer.prepare_tables(tables, starts_over=starts_over)
        if starts_over:
            await self._check_staging_complete()
            listed = SqlCondition(", ".join(PLACEHOLDER * len(run.shards)) or "NULL", tuple(run.shards))
            await self.transfer.rebuild_tables(listed)

    async def record_publication(self, names: Iterable[str]) -> Sequence[Row]:
        """Record that the rows of the run are in these tables of the user. Needs a transaction.

        Returns the run, the name and the staging table of each table that the task has filled, for `drop_leftovers`.
        """
        for name in names:
            await self.ownership.add_claim(name, TableClaim.PUBLISHED)
            await advance_sequences(self.db, self.schemas, name)
        counts = await self.verifier.record_counts()
        await publish_marks(self, self.run.generation, is_small=counts.get(self.state.target, 0) < MAX_VERIFIED_ROWS)
        await self.state.upsert_row(TARGETS, {"published_generation": self.run.generation, "published": self.run.run})
        return await self.state.select_rows(TABLES, "run, name, staging")

    async def _plan_transfer(self, *, replaces: bool, first: bool) -> list[TableMove]:
        """Swap tables, or else plan to move the rows of the shards that are being published.

        A complete run that replaces also empties the tables that earlier runs have filled and that got no record now.
        """
        run = self.run
        names = {name for name, staging in self._tables if staging}
        where, values = self.state.build_where(run=run.run, published=MOVING)
        shards = SqlCondition(f"SELECT shard FROM {self.state.quoted_names[POSITIONS]} WHERE {where}", tuple(values))

        # A staging table can only be swapped in if this publish takes all its rows, and is the first to take any.
        left = await self.state.select_rows(POSITIONS, "records", run=run.run, published=STAGED) if names else ()
        whole = run.complete and not any(records for (records,) in left)  # `left`: the shards that stay staged
        if whole and names:
            whole = not await self.state.select_rows(POSITIONS, "1", run=run.run, published=PUBLISHED)
        swapped = await self.transfer.swap_tables(replaces=replaces, whole=whole)

        if replaces:
            staged = names or await self.db.fetch_rows(shards.text, *shards.values)  # a direct upsert replaces nothing
            if staged and run.complete and not first:
                earlier = await self.state.list_tables()
                names |= {name for name in earlier if self.ownership.has_claim(name, TableClaim.PUBLISHED)}
            keys = dict.fromkeys(names, run.key)
            return await self.transfer.plan_replacements(sorted(names - swapped), shards, first=first, keys=keys)

        if field := self.schemas.context.options.replace_by:
            has_rows = await self.state.select_rows(POSITIONS, "1", " AND records > 0", run=run.run, published=MOVING)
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

    async def _check_run_superseded(self, last_published: tuple[int, str]) -> None:
        """Handle a publish that comes after a newer run was published.

        Raises Permanent if records of this run are thereby missing from the result.
        """
        run = self.run
        if run.replaces or last_published[0] != run.generation:
            return

        rows = await self.state.select_rows(POSITIONS, "shard, position, records, published", run=run.run)
        lost = set()
        for shard, position, records, status in rows:
            was_discarded = position is None
            if was_discarded or (records and status == STAGED):
                lost.add(shard)
        if not lost.isdisjoint(run.shards):
            raise build_superseded_error(run.run, last_published[1])

    async def _check_staging_complete(self) -> None:
        """Raise Retryable if committed records are missing, because somebody removed the tables.

        Records count as missing only if a shard has no position and the tables lack records. Either alone is normal:
        some shards have no record, and with several sinks each may refuse other records.
        """
        rows = await self.state.select_rows(POSITIONS, "shard, records", run=self.run.run)
        lost = sorted(set(self.run.shards) - {shard for shard, _ in rows})
        if lost and sum(records for _, records in rows) < self.run.records:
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
            if staging and (run in older or (run == self.run.run and self.run.complete)):
                await self.ownership.drop_staging_table(name, staging)
        if not older:
            return

        async with self.db.transaction():
            for run in older:
                if not self.run.replaces:  # after a replacement, the unpublished records of older runs are no loss
                    where = f"UPDATE {{table}} SET position = NULL WHERE published = {STAGED} AND records > 0"
                    await self.state.modify_rows(POSITIONS, where, run=run)
                await self.state.modify_rows(POSITIONS, "DELETE FROM {table} WHERE position IS NOT NULL", run=run)
                for (name,) in await self.state.select_rows(TABLES, "name", run=self.run.run):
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
