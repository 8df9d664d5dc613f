"""Reads and writes the state of many targets of one task at once, for `plugins.sql.writing.small_tables`.

Only two states of a target are understood here. It is *new* if no task has left any trace of it. It is *settled* if the
task has published its last run there, has begun no other since, and shares the table with nobody. All other targets are
left out, and take the usual steps one by one.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import dataclasses
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import msgspec

from collect_node.plugin import Position, SinkHistory
from collect_node.plugin.state_format import STATE_FORMAT
from plugins.sql.database import PLACEHOLDER, Database, Row, group_rows
from plugins.sql.state_place import StatePlace
from plugins.sql.writing.ownership import Claims, TableClaim
from plugins.sql.writing.state import CLAIMS_TABLE, COUNTS, IDENTITIES, POSITIONS, TABLES, TARGETS


@dataclasses.dataclass
class StoredTarget:
    """A new or settled target. `staging`, `plan`: those of its last run. `min_rows`: see `COUNTS`."""

    history: SinkHistory = dataclasses.field(default_factory=SinkHistory)
    claims: Claims = dataclasses.field(default_factory=dict)
    staging: str = ""
    min_rows: int | None = None
    plan: Position = None

    @property
    def published(self) -> tuple[int, str] | None:
        """The generation and the id of its last run. None if it is new."""
        return (self.history.generation, self.history.run) if self.history.run else None


@dataclasses.dataclass
class StoredTargets:
    """The state tables of one task. A target is the name of one table. All methods need a transaction."""

    db: Database
    place: StatePlace
    task: str

    async def list_targets(self) -> list[str]:
        """List all targets of the task, whatever their state."""
        if not await self.place.has_table(self.db, TARGETS):
            return []
        statement = f"SELECT target FROM {self.place.quote_table(self.db, TARGETS)} WHERE task = {PLACEHOLDER}"
        return [target for (target,) in await self.db.fetch_rows(statement, self.task)]

    async def read_targets(self, names: Sequence[str], *, locks: bool) -> dict[str, StoredTarget]:
        """Return the targets that are new or settled. `locks`: no other run can open a settled one meanwhile."""
        ending = f" ORDER BY target{self.db.for_update}" if locks else ""
        columns = "generation, run, published_generation, published, state_format"
        targets = await self._select_own(TARGETS, "target", columns, names, ending)
        identities = await self._select_own(IDENTITIES, "target", "identity", names)
        runs = await self._select_own(POSITIONS, "target", "run, shard, position", names)
        counts = await self._select_own(COUNTS, "target", "min_rows", names)
        claims = await self._select_own(CLAIMS_TABLE, "name", "claim, field", names)
        listed = f"SELECT name, task, target, run, staging FROM {self.place.quote_table(self.db, TABLES)}"
        writers = group_rows(await self.db.fetch_rows(f"{listed} WHERE name IN ({_list_placeholders(names)})", *names))
        states = {}
        for name in names:
            state = StoredTarget()
            for claim, field in claims[name]:
                state.claims.setdefault((name, claim), set()).add(field)
            if not (targets[name] or identities[name] or runs[name] or writers[name]):
                states[name] = state
            elif self._is_settled(name, targets[name], runs[name], writers[name]) and _is_sole_owner(name, state):
                generation, run, *_ = targets[name][0]
                identity = identities[name][0][0] if identities[name] else ""
                state.history = SinkHistory(identity=identity or "", generation=generation, run=run)
                state.staging = writers[name][0][-1]
                state.min_rows = counts[name][0][0] if counts[name] else None
                plans = [position for _, shard, position in runs[name] if shard == "plan" and position]
                state.plan = msgspec.json.decode(plans[0]) if plans else None
                states[name] = state
        return states

    def _is_settled(self, name: str, targets: list[Row], runs: list[Row], writers: list[Row]) -> bool:
        if not targets:
            return False
        generation, run, *published, state_format = targets[0]
        is_published = bool(run) and published == [generation, run] and state_format == STATE_FORMAT
        is_alone = [row[:3] for row in writers] == [(self.task, name, run)]
        return is_published and is_alone and all(other == run for other, *_ in runs)

    async def _select_own(
        self, table: str, key: str, columns: str, names: Sequence[str], ending: str = ""
    ) -> Mapping[str, list[Row]]:
        statement = (
            f"SELECT {key}, {columns} FROM {self.place.quote_table(self.db, table)} {_match_names(key, names)}{ending}"
        )
        return group_rows(await self.db.fetch_rows(statement, self.task, *names))

    async def insert_rows(self, table: str, rows: Sequence[Mapping[str, Any]], *, key: Sequence[str] = ()) -> None:
        """Insert rows of the task. With a `key`, the primary key without `task`, update those that exist."""
        if rows:
            columns = {"task": [self.task] * len(rows)} | {field: [row[field] for row in rows] for field in rows[0]}
            on_conflict = self.db.writer.build_upsert_clause([*columns], ["task", *key]) if key else ""
            await self.db.writer.insert_rows(self.place.schema, table + self.place.suffix, columns, on_conflict)

    async def forget_runs(self, names: Sequence[str]) -> None:
        """Delete the positions and the tables of the last runs of settled targets."""
        for table in (POSITIONS, TABLES) if names else ():
            statement = f"DELETE FROM {self.place.quote_table(self.db, table)} {_match_names('target', names)}"
            await self.db.execute(statement, self.task, *names)


def _is_sole_owner(name: str, state: StoredTarget) -> bool:
    return (name, TableClaim.PUBLISHED) in state.claims and (name, TableClaim.JOINED) not in state.claims


def _match_names(key: str, names: Collection[str]) -> str:
    return f"WHERE task = {PLACEHOLDER} AND {key} IN ({_list_placeholders(names)})"


def _list_placeholders(names: Collection[str]) -> str:
    return ", ".join(PLACEHOLDER * len(names))
