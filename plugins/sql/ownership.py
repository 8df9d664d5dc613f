"""Records which parts of a table belong to a task, so that the sink leaves the rest alone.

The table `_collect_owned` holds one row for each claim. Claims are only ever added, and each is stored before the
change that it describes. So shards that work on the same table at the same time agree about it.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import enum
from collections.abc import Collection, Iterable

from plugins.sql.columns import Fitter, by_name
from plugins.sql.database import VALUE, Database
from plugins.sql.kinds import has_limit
from plugins.sql.state import SHARD, TABLES, TARGETS, State

OWNED = "_collect_owned"
_FIELDS = ("task", "name", "claim", "field")


class Claim(enum.StrEnum):
    """What a task has done to a table."""

    OPENED = "opened"
    """It has named the table as a destination. Version 1.0.0 stored no claims, so its tables lack this one."""
    JOINED = "joined"
    """It has begun to upsert into a table that already had rows."""
    PUBLISHED = "published"
    """It has published a run into the table, so a later full run may replace the rows."""
    WROTE = "wrote"
    """It has written a column. If a record lacks the field, the column becomes NULL."""
    CREATED = "created"
    """It has created a column, so the sink may widen the column's type."""


class Ownership:
    """The claims of one task. Call `load` first."""

    def __init__(self, db: Database, state: State, fitter: Fitter, task: str) -> None:
        self._db = db
        self._state = state
        self._fitter = fitter
        self._task = task
        self._claims: dict[tuple[str, str], set[str]] = {}

    async def load(self) -> None:
        """Read the claims, and adopt the tables that version 1.0.0 has written. Call it outside of transactions."""
        await self._fitter.fit(OWNED, {field: [] for field in _FIELDS}, dict.fromkeys(_FIELDS, "text"), _FIELDS)
        filled = await self._state.rows(TABLES, "name, staging")  # first, because `OPENED` is stored before these
        await self.refresh()
        if unclaimed := [row for row in filled if not self.has(row[0], Claim.OPENED)]:
            async with self._db.transaction():
                for name, staging in unclaimed:
                    await self._adopt(name, staging)
            await self.refresh()

    async def refresh(self) -> None:
        """Read the claims that were stored since the last call."""
        statement = f"SELECT name, claim, field FROM {self._fitter.place(OWNED)} WHERE task = {VALUE}"
        for name, claim, field in await self._db.rows(statement, self._task):
            self._claims.setdefault((name, claim), set()).add(field)

    def has(self, name: str, claim: Claim) -> bool:
        return (name, claim) in self._claims

    def get_columns(self, name: str, claim: Claim) -> set[str]:
        """Return the columns of a table that have this claim, as `Database.folded` spells them."""
        return self._claims.get((name, claim), set())

    async def add(self, name: str, claim: Claim, columns: Iterable[str] = ("",)) -> None:
        """Store a claim on a table, or on some of its columns. Needs a transaction."""
        for column in sorted({*map(self._db.folded, columns)} - self.get_columns(name, claim)):
            await self._db.run(
                f"INSERT INTO {self._fitter.place(OWNED)} ({', '.join(_FIELDS)}) VALUES ({', '.join(VALUE * 4)}) "
                f"{self._db.on_conflict(_FIELDS, _FIELDS)}",
                *(self._task, name, claim.value, column),
            )

    async def note_existing_rows(self, name: str) -> None:
        """Store whether the table has rows before the task's first upsert. Call it outside of transactions."""
        if self.has(name, Claim.OPENED) or await self._fitter.table(name) is None:
            return
        if await self._db.rows(f"SELECT 1 FROM {self._fitter.place(name)} LIMIT 1"):
            await self.refresh()  # another shard may have written them, but only after it stored `OPENED`
            if not self.has(name, Claim.OPENED):
                async with self._db.transaction():
                    await self.add(name, Claim.JOINED)

    async def is_shared(self, name: str) -> bool:
        """Tell whether the table may have rows from before this task, or from another task."""
        return self.has(name, Claim.JOINED) or bool(await self._state.find_other_writer(name))

    async def claim_fields(self, name: str, fields: Collection[str]) -> None:
        """Store that the task writes these fields, and that it creates those that have no column yet."""
        written = self.get_columns(name, Claim.WROTE)
        table = await self._fitter.table(name)
        if table is not None and written.issuperset(map(self._db.folded, fields)):
            return
        self._fitter.check_names(name, fields)
        existing = {} if table is None else by_name(self._db, table)
        missing = {*map(self._db.folded, fields)} - {*existing}
        async with self._db.transaction():
            await self.add(name, Claim.CREATED, missing)
            await self.add(name, Claim.WROTE, fields)
        await self.refresh()

    async def find_fixed_columns(self, name: str) -> set[str]:
        """Find the columns whose type the user has chosen. The sink never changes these."""
        table, created = await self._fitter.table(name), self.get_columns(name, Claim.CREATED)
        columns = {} if table is None else by_name(self._db, table)
        return {field for field, column in columns.items() if field not in created or has_limit(column)}

    async def _adopt(self, name: str, staging: str) -> None:
        """Add the claims for a table of version 1.0.0, which widened any column."""
        if (table := await self._fitter.table(name)) is not None:
            await self.add(name, Claim.CREATED, table.columns)
        if staging and (staged := await self._fitter.table(staging)) is not None:
            await self.add(name, Claim.WROTE, {*staged.columns} - {SHARD})
        if any(published for (published,) in await self._state.rows(TARGETS, "published")):
            await self.add(name, Claim.PUBLISHED)
        await self.add(name, Claim.OPENED)
