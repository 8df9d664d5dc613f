"""Moves the rows of a finished run from staging tables into the user's tables.

The move is one transaction. The staging tables are dropped afterwards, because MySQL ends a transaction that drops a
table. If that step is missed, the next publish drops them.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

from collections.abc import Sequence

from collect_node.plugin import Permanent, Retryable, RunSummary
from plugins.runs import Publication, decide_publication, rank_run
from plugins.sql.columns import Fitter
from plugins.sql.database import Condition, Database, Row
from plugins.sql.ownership import Claim, Ownership
from plugins.sql.state import HELD, MOVING, POSITIONS, SHOWN, TABLES, TARGETS, State
from plugins.sql.transfer import Transfer
from plugins.sql.verify import Verifier
from plugins.sql.writer import OnDelete


class Publisher:
    """One publish of one run."""

    def __init__(
        self,
        db: Database,
        state: State,
        fitter: Fitter,
        ownership: Ownership,
        *,
        run: RunSummary,
        on_delete: OnDelete,
    ) -> None:
        self._db = db
        self._state = state
        self._fitter = fitter
        self._ownership = ownership
        self._transfer = Transfer(db, fitter, ownership)
        self._verifier = Verifier(db, state, fitter)
        self._run = run
        self._on_delete = on_delete

    async def publish(self) -> None:
        run, state = self._run, self._state
        tables = await state.rows(TABLES, "name, staging", run=run.run)
        await self._transfer.extend(tables)
        async with self._db.transaction():
            before = await state.published()
            publication = decide_publication(run, before)
            if before is not None and publication is Publication.LATE:
                await self._refuse_late(before)
                return
            await self._check_complete()
            if publication is Publication.DEFER:
                return
            await state.move(run.run, run.shards, HELD, MOVING)
            await self._transfer_rows(tables, replaces=publication is Publication.REPLACE, first=before is None)
            if run.replaces and run.complete and self._on_delete != "keep":
                await self._sweep()
            await state.move(run.run, run.shards, MOVING, SHOWN)
            await self._verifier.record_counts()
            await state.put(TARGETS, {"published_generation": run.generation, "published": run.run}, "task", "target")
        await self._clean_up()

    async def _transfer_rows(self, tables: Sequence[Row], *, replaces: bool, first: bool) -> None:
        """Move the rows of the shards that are being published. `tables`: name and staging table, for this run.

        A complete run that replaces also empties the tables that earlier runs have filled and that got no record now.
        """
        run, names = self._run, {name for name, staging in tables if staging}
        where, values = self._state.where(run=run.run, published=MOVING)
        shards = Condition(f"SELECT shard FROM {self._state.places[POSITIONS]} WHERE {where}", tuple(values))
        if replaces:
            staged = names or await self._db.rows(shards.text, *shards.values)  # a direct upsert replaces nothing
            if staged and run.complete and not first:
                names |= {name for name in await self._list_tables() if self._ownership.has(name, Claim.PUBLISHED)}
            await self._transfer.replace(sorted(names), shards, first=first, key=run.key)
        else:
            await self._transfer.append(shards)
        for name, _ in tables:
            await self._ownership.add(name, Claim.PUBLISHED)

    async def _list_tables(self) -> list[str]:
        return sorted({name for (name,) in await self._state.rows(TABLES, "name")})

    async def _sweep(self) -> None:
        """Delete or mark the rows that earlier runs wrote and this full run has not seen.

        If a newer run has begun, it has written some of these rows, so the sweep is left to that run.
        """
        run = self._run
        if [*map(tuple, await self._state.rows(TARGETS, "run"))] == [(run.run,)]:
            names = await self._list_tables()
            async with self._verifier.noting_deletions(names):
                await self._transfer.sweep(names, task=run.task, run=run.run, on_delete=self._on_delete)

    async def _refuse_late(self, before: tuple[int, str]) -> None:
        """Handle a publish that comes after a newer run was published.

        Raises Permanent if records of this run are thereby missing from the result.
        """
        run = self._run
        if run.replaces or before[0] != run.generation:
            return
        rows = await self._state.rows(POSITIONS, "shard, position, records, published", run=run.run)
        lost = {shard for shard, position, records, place in rows if position is None or (records and place == HELD)}
        if not lost.isdisjoint(run.shards):
            raise Permanent(
                f"{self._db.where}: run {run.run} was superseded by run {before[1]}, which was published first; "
                "its records were discarded: submit the task again",
                code="superseded",
            )

    async def _check_complete(self) -> None:
        """Raises Retryable if committed records are missing, because somebody removed the tables.

        Records count as missing only if a shard has no position and the tables lack records. Either alone is normal:
        some shards have no record, and with several sinks each may refuse other records.
        """
        rows = await self._state.rows(POSITIONS, "shard, records", run=self._run.run)
        found = {shard: records for shard, records in rows}  # noqa: C416 -- mypy sees no pair in a row
        lost = sorted({*self._run.shards} - {*found})
        if lost and sum(found.values()) < self._run.records:
            raise Retryable(
                f"{self._db.where}: records that this run committed are missing (shard {lost[0]}); "
                "restore the database and retry, or submit the task again",
                code="sink-lost",
            )

    async def _clean_up(self) -> None:
        """Drop the staging tables that nobody needs, and forget older runs.

        The positions of shards whose records were never published stay, as NULL. `_refuse_late` needs them. The last
        mention of each table stays too, for erasures.
        """
        mine = rank_run(0, self._run.run)
        older = set()
        for run, staging in await self._state.rows(TABLES, "run, staging"):
            if rank_run(0, run) < mine:
                older.add(run)
            if staging and (run in older or (run == self._run.run and self._run.complete)):
                await self._db.define(f"DROP TABLE IF EXISTS {self._fitter.place(staging)}")
                self._fitter.forget(staging)
        async with self._db.transaction():
            for run in older:
                if not self._run.replaces:
                    where = f"UPDATE {{table}} SET position = NULL WHERE published = {HELD} AND records > 0"
                    await self._state.change(POSITIONS, where, run=run)
                await self._state.change(POSITIONS, "DELETE FROM {table} WHERE position IS NOT NULL", run=run)
                for (name,) in await self._state.rows(TABLES, "name", run=self._run.run):
                    await self._state.change(TABLES, "DELETE FROM {table} WHERE 1 = 1", run=run, name=name)
