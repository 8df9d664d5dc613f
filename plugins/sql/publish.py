"""Moves the rows of a finished run from staging tables into the user's tables.

The move is one transaction. The staging tables are dropped afterwards, because MySQL ends a transaction that drops a
table. If that step is missed, the next publish drops them.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

from plugins.api import Permanent, Retryable, RunSummary
from plugins.sql.columns import Fitter, by_name
from plugins.sql.database import VALUE, Database
from plugins.sql.state import HELD, MOVING, POSITIONS, SHARD, SHOWN, TABLES, TARGETS, State, age
from plugins.sql.writer import RUN, Gone, keys_of, marking


class Publisher:
    """One publish of one run."""

    def __init__(self, db: Database, state: State, fitter: Fitter, run: RunSummary, gone: Gone) -> None:
        self._db = db
        self._state = state
        self._fitter = fitter
        self._run = run
        self._gone = gone

    async def publish(self) -> None:
        run, state, mine = self._run, self._state, (self._run.generation, self._run.run)
        tables = await self._extended()
        async with self._db.transaction():
            before = await state.published()
            if before is not None and age(before) > age(mine):
                await self._refuse_late(before)
                return
            await self._check_complete()
            newer = before is not None and before[0] < run.generation
            replaces = (run.replaces or newer) and before != mine
            if replaces and before is not None and not run.complete:
                return
            await state.move(run.run, run.shards, HELD, MOVING)
            for name, staging in tables:
                if replaces:
                    await self._empty(name, first=before is None)
                if staging is not None:
                    await self._move(name, staging)
            if run.replaces and run.complete and run.records and self._gone != "keep":
                await self._sweep()
            await state.move(run.run, run.shards, MOVING, SHOWN)
            await state.put(
                TARGETS, {"published_generation": run.generation, "published": run.run}, "task", "target"
            )
        await self._clean_up()

    async def _extended(self) -> list[tuple[str, str | None]]:
        """The user's tables that have a staging table, each with that table, or None if it was never filled.

        Afterwards they have all columns of their staging tables.
        """
        found: list[tuple[str, str | None]] = []
        for name, staging in await self._state.rows(TABLES, "name, staging", run=self._run.run):
            filled = await self._fitter.table(staging) if staging else None
            if filled is not None:
                await self._fitter.extend(name, filled, SHARD)
            if staging:
                found.append((name, staging if filled else None))
        return found

    async def _empty(self, name: str, *, first: bool) -> None:
        """Delete the rows of earlier runs. Raises Permanent if the table has rows although this task has never
        published a run.
        """
        if await self._fitter.table(name) is None:
            return
        place = self._fitter.place(name)
        if first and await self._db.rows(f"SELECT 1 FROM {place} LIMIT 1"):
            raise Permanent(
                f"table {name!r} of {self._db.where} has rows from elsewhere, which a full run would delete; "
                "choose another table, or empty this one and retry",
                code="table-taken",
            )
        await self._db.run(f"DELETE FROM {place}")

    async def _move(self, name: str, staging: str) -> None:
        source, target = await self._fitter.table(staging), await self._fitter.table(name)
        assert source is not None
        assert target is not None
        known = by_name(self._db, target)
        fields = [column for column in source.columns.values() if column.name != SHARD]
        into = ", ".join(known[self._db.folded(column.name)].quoted for column in fields)
        shards, values = self._state.where(run=self._run.run, published=MOVING)
        await self._db.run(
            f"INSERT INTO {self._fitter.place(name)} ({into}) SELECT {', '.join(column.quoted for column in fields)} "
            f"FROM {self._fitter.place(staging)} WHERE {self._db.quoted(SHARD)} IN "
            f"(SELECT shard FROM {self._state.places[POSITIONS]} WHERE {shards})",
            *values,
        )

    async def _sweep(self) -> None:
        """Delete or mark the rows that earlier runs wrote and this full run has not seen.

        If a newer run has begun, it has written some of these rows, so the sweep is left to that run.
        """
        run = self._run
        [[newest]] = await self._state.rows(TARGETS, "run")
        if newest != run.run:
            return
        for (name,) in await self._state.rows(TABLES, "name", run=run.run, staging=""):
            seen = await self._fitter.table(keys_of(run.task, name))
            if seen is None:
                continue
            place, noted = self._fitter.place(name), self._fitter.place(keys_of(run.task, name))
            same = [
                f"{noted}.{column.quoted} = {place}.{column.quoted}"
                for column in seen.columns.values()
                if column.name != RUN
            ]
            old = f"{self._db.quoted(RUN)} <> {VALUE}"
            where = f"EXISTS (SELECT 1 FROM {noted} WHERE {' AND '.join(same)} AND {old})"
            if self._gone == "delete":
                await self._db.run(f"DELETE FROM {place} WHERE {where}", run.run)
            else:
                await self._db.run(*marking(self._db, place, where), run.run)
            await self._db.run(f"DELETE FROM {noted} WHERE {old}", run.run)

    async def _refuse_late(self, before: tuple[int, str]) -> None:
        """Handle a publish that comes after a newer run was published.

        Raises Permanent if records of this run are thereby missing from the result.
        """
        run = self._run
        if run.replaces or before[0] != run.generation:
            return
        rows = await self._state.rows(POSITIONS, "shard, position, records, published", run=run.run)
        lost = {
            shard
            for shard, position, records, place in rows
            if position is None or (records and place == HELD)
        }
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
        mine = age((0, self._run.run))
        older = set()
        for run, staging in await self._state.rows(TABLES, "run, staging"):
            if age((0, run)) < mine:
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
