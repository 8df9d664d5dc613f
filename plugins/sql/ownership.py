"""Records which parts of a table belong to a task, so that the sink leaves the rest alone.

The table `_collect_owned` holds one row for each claim. Claims are only ever added, and each is stored before the
change that it describes. So shards that work on the same table at the same time agree about it.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import dataclasses
import enum
from collections.abc import Collection, Iterable

from plugins.sql.columns import SinkPart, index_columns
from plugins.sql.database import PLACEHOLDER
from plugins.sql.kinds import has_narrow_type
from plugins.sql.state import SHARD_COLUMN, TABLES, TARGETS

CLAIMS_TABLE = "_collect_owned"
_FIELDS = ("task", "name", "claim", "field")


class TableClaim(enum.StrEnum):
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


@dataclasses.dataclass(eq=False)
class TableOwnership(SinkPart):
    """The claims of one task. Call `load_claims` first."""

    task: str
    _claims: dict[tuple[str, str], set[str]] = dataclasses.field(default_factory=dict)

    async def ensure_claims_table(self) -> None:
        """Create the table of claims if it is missing. Call it outside of transactions."""
        await self.schemas.ensure_table(
            CLAIMS_TABLE, {field: [] for field in _FIELDS}, dict.fromkeys(_FIELDS, "text"), _FIELDS
        )

    async def load_claims(self) -> None:
        """Read the claims, and adopt the tables that version 1.0.0 has written."""
        tables = await self.state.select_rows(TABLES, "name, staging")  # first, as `OPENED` is stored before these
        await self.refresh_claims()
        if unclaimed := [row for row in tables if not self.has_claim(row[0], TableClaim.OPENED)]:
            async with self.db.transaction():
                for name, staging in unclaimed:
                    await self._adopt_legacy_table(name, staging)
            await self.refresh_claims()

    async def refresh_claims(self) -> None:
        """Read the claims that were stored since the last call."""
        table = self.schemas.quote_table(CLAIMS_TABLE)
        statement = f"SELECT name, claim, field FROM {table} WHERE task = {PLACEHOLDER}"
        for name, claim, field in await self.db.fetch_rows(statement, self.task):
            self._claims.setdefault((name, claim), set()).add(field)

    def has_claim(self, name: str, claim: TableClaim) -> bool:
        return (name, claim) in self._claims

    def get_claimed_columns(self, table: str, claim: TableClaim) -> set[str]:
        """Return the columns of a table that have this claim, as `Database.fold_case` spells them."""
        return self._claims.get((table, claim), set())

    async def add_claim(self, name: str, claim: TableClaim, columns: Iterable[str] = ("",)) -> None:
        """Store a claim on a table, or on some of its columns. Needs a transaction."""
        for column in sorted({*map(self.db.fold_case, columns)} - self.get_claimed_columns(name, claim)):
            row = {"task": self.task, "name": name, "claim": claim.value, "field": column}
            await self.db.upsert_row(self.schemas.quote_table(CLAIMS_TABLE), row, _FIELDS)

    async def record_existing_rows(self, name: str) -> None:
        """Store whether the table has rows before the task's first upsert. Call it outside of transactions."""
        if self.has_claim(name, TableClaim.OPENED) or await self.schemas.describe_table(name) is None:
            return
        if await self.db.fetch_rows(f"SELECT 1 FROM {self.schemas.quote_table(name)} LIMIT 1"):
            await self.refresh_claims()  # another shard may have written them, but only after it stored `OPENED`
            if not self.has_claim(name, TableClaim.OPENED):
                async with self.db.transaction():
                    await self.add_claim(name, TableClaim.JOINED)

    async def is_table_shared(self, table: str) -> bool:
        """Tell whether the table may have rows from before this task, or from another task."""
        return self.has_claim(table, TableClaim.JOINED) or bool(await self.state.find_other_writer(table))

    async def claim_fields(self, name: str, fields: Collection[str]) -> None:
        """Store that the task writes these fields, and that it creates those that have no column yet."""
        written = self.get_claimed_columns(name, TableClaim.WROTE)
        table = await self.schemas.describe_table(name)
        if table is not None and written.issuperset(map(self.db.fold_case, fields)):
            return
        self.schemas.check_column_names(name, fields)
        missing = {*map(self.db.fold_case, fields)} - {*index_columns(self.db, table)}
        async with self.db.transaction():
            await self.add_claim(name, TableClaim.CREATED, missing)
            await self.add_claim(name, TableClaim.WROTE, fields)
        await self.refresh_claims()

    async def find_fixed_columns(self, name: str) -> set[str]:
        """Find the columns whose type the user has chosen. The sink never changes these."""
        columns, created = await self.schemas.describe_columns(name), self.get_claimed_columns(name, TableClaim.CREATED)
        return {field for field, column in columns.items() if field not in created or has_narrow_type(column)}

    async def _adopt_legacy_table(self, name: str, staging: str) -> None:
        """Add the claims for a table of version 1.0.0, which widened any column."""
        if (table := await self.schemas.describe_table(name)) is not None:
            await self.add_claim(name, TableClaim.CREATED, table.columns)
        if staging and (staged := await self.schemas.describe_table(staging)) is not None:
            await self.add_claim(name, TableClaim.WROTE, {*staged.columns} - {SHARD_COLUMN})
        if any(published for (published,) in await self.state.select_rows(TARGETS, "published")):
            await self.add_claim(name, TableClaim.PUBLISHED)
        await self.add_claim(name, TableClaim.OPENED)
