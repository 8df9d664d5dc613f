"""Gives each value one spelling in a guessed column that becomes text; `plugins.shared.tables.spelling` has the rule.

The database converts the stored values first, in its own spelling. `WidenedColumns` then rewrites these texts by the
rule. MySQL cannot do both in one transaction, so a claim marks the column in between. Every writer that finds this
claim completes the rewrite before it writes. A crash therefore leaves no mixture, and no new text is rewritten.

The claims belong to the table and not to a task, because all later writers must follow the same rule.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import contextlib
import dataclasses
import enum
import hashlib
import secrets
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from collect_node._data import types
from collect_node._data.values import convert_value
from collect_node._plugin.notices import as_warning
from collect_node._plugin.time_zones import TableZones
from collect_node.plugin import CollectError, Field, Type
from plugins.shared.tables.names import INTERNAL_PREFIX
from plugins.shared.tables.spelling import PARSED_KINDS, describe_spelling, spell_value
from plugins.sql.database import PLACEHOLDER, TableSchema
from plugins.sql.writing.schema_manager import MAX_NAME_LENGTH, SinkPart
from plugins.sql.writing.state import CLAIMS_TABLE, PRIMARY_KEYS

ALL_WRITERS = "(all writers)"
"""Takes the place of the task in the claims of this module."""
TEXTS_PER_PAGE = 100_000
"""The distinct texts of a column that are held in memory at once."""


class Stage(enum.StrEnum):
    """How far a guessed column has come on its way to text. If a column has several claims, the last stage counts."""

    HOLDS = "holds"
    """The column holds times of this kind. Its type does not show that, because MySQL has one type for both kinds."""
    WIDENED = "widened"
    """The column is text, and all its values follow the rule for this kind."""
    WIDENING = "widening"
    """The column is text or is about to be, but its stored values are not rewritten yet."""


class ColumnClaim(NamedTuple):
    """What is known of a guessed column beyond its type.

    Attributes:
        stage: See `Stage`.
        column: The digest of the column's name, which may be too long for a claim.
        kind: The kind of the values that the column has held before it became text.
        stored_kind: During `Stage.WIDENING`, the kind of the type from which the database has made the stored texts.

    """

    stage: Stage
    column: str
    kind: str
    stored_kind: str = ""

    def encode_field(self) -> str:
        return " ".join(self[1:]).rstrip()


TableClaims = Mapping[str, Collection[ColumnClaim]]
"""The claims of each table, which may be a staging table."""


@dataclasses.dataclass(eq=False)
class WidenedColumns(SinkPart):
    """Reads and stores the `ColumnClaim`s of tables, and rewrites the stored values of widened columns."""

    async def read_claims(self, tables: Collection[str]) -> TableClaims:
        """Read the claims of tables. Describe the tables first, so that the claims cover the types that they have."""
        listed = ", ".join(PLACEHOLDER * len(tables))
        statement = f"SELECT name, claim, field FROM {self.state.quoted_claims} WHERE task = {PLACEHOLDER}"
        claims: dict[str, set[ColumnClaim]] = {table: set() for table in tables}
        for table, stage, field in await self.db.fetch_rows(
            f"{statement} AND name IN ({listed})", ALL_WRITERS, *tables
        ):
            claims.setdefault(table, set()).add(ColumnClaim(Stage(stage), *field.split()))
        return claims

    def build_claim(self, stage: Stage, column: str, kind: str, stored_kind: str = "") -> ColumnClaim:
        return ColumnClaim(stage, self._digest_name(column), kind, stored_kind)

    def select_claims(self, claims: Collection[ColumnClaim], columns: Collection[str]) -> set[ColumnClaim]:
        """Select the claims that concern these columns."""
        digests = set(map(self._digest_name, columns)) if claims else ()
        return {claim for claim in claims if claim.column in digests}

    async def inherit_claims(self, claims: TableClaims, name: str, staging: str) -> set[ColumnClaim]:
        """Return the claims of a staging table that has begun with the columns of the user's table `name`."""
        own = set(claims.get(staging, ()))
        if not claims.get(name):
            return own

        # A column that was dropped may have left its claims behind.
        inherited = self.select_claims(claims[name], await self.schemas.describe_columns(name))
        overridden = {(claim.column, claim.stage is Stage.HOLDS) for claim in own}
        return own | {claim for claim in inherited if (claim.column, claim.stage is Stage.HOLDS) not in overridden}

    def find_earlier_type(self, claims: Collection[ColumnClaim], column: Field) -> Type | None:
        """Return the type by which the values of a widened column are spelled, or None for any other column."""
        if column.type.kind != "text":
            return None
        own = self.select_claims(claims, [column.name])
        for stage in (Stage.WIDENING, Stage.WIDENED):
            if kinds := {claim.kind for claim in own if claim.stage is stage}:
                return Type(min(kinds))
        return None

    def find_held_type(self, claims: Collection[ColumnClaim], column: Field) -> Type | None:
        """Return the type of the values in a column that is not text.

        Returns None for a column of MySQL if it is unknown whether its times had a zone.
        """
        if not self.hides_zone(column):
            return column.type
        kinds = {claim.kind for claim in self.select_claims(claims, [column.name]) if claim.stage is Stage.HOLDS}
        return Type(kinds.pop()) if len(kinds) == 1 else None

    def hides_zone(self, column: Field) -> bool:
        """Check whether times with a zone get the same type of column as those without one."""
        if column.type.kind != "datetime":
            return False
        return self.db.editor.choose_column(Field(column.name, Type("timestamp"))).type.kind == "datetime"

    def plan_widening(self, claims: Collection[ColumnClaim], old: Field) -> ColumnClaim:
        """Return the claim to store under the lock of a table, just before one of its columns becomes text."""
        held = self.find_held_type(claims, old) or old.type
        return self.build_claim(Stage.WIDENING, old.name, held.kind, old.type.kind)

    def warn_of_widening(self, table: str, claims: Collection[ColumnClaim], old: Field) -> None:
        """Tell the user that a column has become text, and what that has done to its values."""
        held = self.find_held_type(claims, old)
        if held is None:
            zone = self.schemas.zones.to_local
            spelling = f"the original spelling cannot be restored: earlier times have lost any zone, and are in {zone}"
        else:
            spelling = describe_spelling(held)

        # A warning is cut off after 300 characters, so these parts are brief.
        change = f"column {old.name} of table {table} was widened from {held or old.type} to text for a later value"
        remedy = "to choose the type of a new column, name it in the sink's `types`"
        self.schemas.context.report(as_warning("; ".join(filter(None, (change, spelling, remedy)))))

    async def store_claims(self, table: str, claims: Collection[ColumnClaim]) -> None:
        """Add claims. The claim of a widening replaces those of an earlier widening of the same column."""
        quoted = self.state.quoted_claims
        key = PRIMARY_KEYS[CLAIMS_TABLE]
        insert = f"INSERT INTO {quoted} ({', '.join(key)}) VALUES ({', '.join(PLACEHOLDER * len(key))})"
        keep = self.db.writer.build_upsert_clause(key, key)
        for claim in sorted(claims):
            if claim.stage is Stage.WIDENING:
                await self._delete_widening(table, claim.column)
            await self.db.execute(f"{insert} {keep}", ALL_WRITERS, table, str(claim.stage), claim.encode_field())

    async def replace_claims(self, table: str, old: Collection[ColumnClaim], new: Collection[ColumnClaim]) -> None:
        """Exchange the claims of columns that are created again, such as those of a table that was dropped."""
        for claim in sorted(set(old) - set(new)):
            condition = f"claim = {PLACEHOLDER} AND field = {PLACEHOLDER}"
            await self._delete_claims(table, condition, str(claim.stage), claim.encode_field())
        await self.store_claims(table, set(new) - set(old))

    async def prepare_change(
        self, name: str, table: TableSchema | None, stale: Collection[ColumnClaim], new: Collection[ColumnClaim]
    ) -> None:
        """Call `replace_claims` just before a table is created or changed; see `SchemaManager.change_table`."""
        # A missing table cannot be locked. If another shard has just created it, the claims are that shard's.
        if table is None and (stale or new) and await self.db.catalog.describe_table(self.schemas.schema, name):
            return
        await self.replace_claims(name, stale, new)

    def needs_rewrite(self, own: Type | None, other: Type | None) -> bool:
        """Check whether a text column that is spelled by the type `own` must follow one that is spelled by `other`."""
        if other is None:
            return False
        return own is None or (other.kind in PARSED_KINDS and own.kind not in PARSED_KINDS)

    async def adopt_spelling(self, table: str, column: str, earlier: Type | None) -> None:
        """Make a text column follow the rule for this type. `finish_widenings` then rewrites its times."""
        assert earlier is not None
        async with self.db.transaction():
            if earlier.kind in PARSED_KINDS:
                await self.store_claims(table, [self.build_claim(Stage.WIDENING, column, earlier.kind, "text")])
            else:  # the rule for numbers changes no text
                await self.store_claims(table, [self.build_claim(Stage.WIDENED, column, earlier.kind)])

    async def forget_table(self, table: str) -> None:
        """Delete the claims of a staging table that is gone."""
        await self._delete_claims(table, "1 = 1")

    async def _delete_widening(self, table: str, column: str) -> None:
        await self._delete_claims(table, f"claim <> '{Stage.HOLDS}' AND field LIKE {PLACEHOLDER}", f"{column} %")

    async def _delete_claims(self, table: str, condition: str, *values: str) -> None:
        where = f"task = {PLACEHOLDER} AND name = {PLACEHOLDER} AND {condition}"
        await self.db.execute(f"DELETE FROM {self.state.quoted_claims} WHERE {where}", ALL_WRITERS, table, *values)

    def _digest_name(self, column: str) -> str:
        return hashlib.blake2b(self.db.fold_case(column).encode(), digest_size=6).hexdigest()

    async def finish_widenings(self, table: str, claims: Collection[ColumnClaim]) -> bool:
        """Rewrite the stored values of the columns that have just become text. Call it outside of transactions.

        Returns:
            Whether there was such a column. The claims must then be read again.

        Raises:
            Permanent: There is such a column, but this writer may not change tables.

        """
        pending = {claim.column: claim for claim in claims if claim.stage is Stage.WIDENING}
        if not pending:
            return False

        columns = (await self.schemas.describe_columns(table)).values()
        # A column that is not text has the claim of an attempt that has failed, or that is still under way.
        texts = [column.name for column in columns if column.value_type.kind == "text"]
        names = [name for name in texts if self._digest_name(name) in pending]
        for name in names:
            await self._rewrite_column(table, name, pending[self._digest_name(name)])
        return bool(names)

    async def _rewrite_column(self, table: str, column: str, claim: ColumnClaim) -> None:
        # In MySQL, CREATE TABLE would end the transaction, and a temporary table needs a privilege of its own.
        spellings = self.schemas.name_sibling(table, f"{INTERNAL_PREFIX}spellings_{secrets.token_hex(8)}")
        text_type = self.db.types["name"]
        await self.schemas.create_work_table(spellings, f"old_text {text_type} PRIMARY KEY, new_text {text_type}")
        try:
            async with self.db.transaction():
                if not await self._lock_claim(table, claim):
                    return
                if claim.stored_kind not in types.INTEGER_RANGES:  # every database spells these as the rule does
                    await self._rewrite_texts(table, column, claim, spellings)
                await self._delete_widening(table, claim.column)
                await self.store_claims(table, [ColumnClaim(Stage.WIDENED, claim.column, claim.kind)])
        finally:
            with contextlib.suppress(CollectError):  # it must not hide the error that has ended the transaction
                await self.schemas.drop_table(spellings)

    async def _lock_claim(self, table: str, claim: ColumnClaim) -> bool:
        """Make the other writers wait until the transaction ends. Returns False if one of them was faster."""
        where = " AND ".join(f"{name} = {PLACEHOLDER}" for name in PRIMARY_KEYS[CLAIMS_TABLE])
        statement = f"SELECT 1 FROM {self.state.quoted_claims} WHERE {where}{self.db.for_update}"
        return bool(await self.db.fetch_rows(statement, ALL_WRITERS, table, str(claim.stage), claim.encode_field()))

    async def _rewrite_texts(self, table: str, column: str, claim: ColumnClaim, spellings: str) -> None:
        """Fill the table `spellings` with the new text for each stored one, and apply it with one statement."""
        db = self.db
        quoted_table = self.schemas.quote_table(table)
        quoted_spellings = self.schemas.quote_table(spellings)
        quoted = f"{quoted_table}.{db.quote_name(column)}"
        page = (
            f"SELECT DISTINCT {quoted} FROM {quoted_table} WHERE {quoted} > {PLACEHOLDER} "
            f"AND length({quoted}) <= {MAX_NAME_LENGTH} ORDER BY 1 LIMIT {TEXTS_PER_PAGE}"
        )

        texts = [""]
        while texts := [text for (text,) in await db.fetch_rows(page, texts[-1])]:
            respelled = {text: _respell_text(text, claim, self.schemas.zones) for text in texts}
            changed = {old: new for old, new in respelled.items() if old != new}
            if changed:
                rows: dict[str, list[Any]] = {"old_text": list(changed), "new_text": list(changed.values())}
                await db.writer.insert_rows(self.schemas.schema, spellings, rows)

        lookup = f"FROM {quoted_spellings} WHERE {quoted_spellings}.old_text = {quoted}"
        await db.execute(
            f"UPDATE {quoted_table} SET {db.quote_name(column)} = (SELECT {quoted_spellings}.new_text {lookup}) "
            f"WHERE EXISTS (SELECT 1 {lookup})"
        )


def _respell_text(text: str, claim: ColumnClaim, zones: TableZones) -> str | None:
    """Apply the rule to a stored value, which the database has spelled in its own way."""
    try:
        # SQLite prints some floats with more digits than they need.
        is_float = claim.stored_kind in types.FLOAT_KINDS
        value: Any = float(text) if is_float else convert_value(text, Type(claim.stored_kind))
        if (claim.stored_kind, claim.kind) == ("datetime", "timestamp"):
            value = convert_value(zones.restore_time(value, was_instant=True), Type("timestamp"))
    except ValueError:  # another program has stored it, as SQLite allows
        return text
    return spell_value(value, Type(claim.kind))
