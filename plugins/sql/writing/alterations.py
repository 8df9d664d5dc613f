"""Renames a mirror, and renames and drops its columns, as its source has done.

Only a table that the task has created and that holds no other rows is changed in this way.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import dataclasses
import functools

from msgspec.structs import replace

from collect_node._plugin.changes import Alteration
from collect_node._plugin.notices import SCHEMA_CHANGE, Notice
from collect_node.plugin import CollectError, Permanent
from plugins.sql.database import PLACEHOLDER
from plugins.sql.writing.ownership import TableClaim, TableOwnership
from plugins.sql.writing.schema_manager import SinkPart
from plugins.sql.writing.state import COUNTS, TABLES


@dataclasses.dataclass(eq=False)
class TableEditor(SinkPart):
    """Applies the alterations of a source to its mirror. Call its methods outside of transactions."""

    ownership: TableOwnership

    async def require_alterable(self, name: str, alteration: Alteration, *, keeps_deleted: bool) -> None:
        """Raise Permanent, with the reason, if the table must not be altered. `keeps_deleted`: it has deleted rows."""
        fold_case = self.db.fold_case
        await self.ownership.refresh_claims(name)
        columns = await self.schemas.describe_columns(name)
        own = columns.keys() - await self.ownership.find_fixed_columns(name)
        remaining = columns.keys() - set(map(fold_case, alteration.dropped))
        new = [*alteration.renamed.values(), *alteration.filled]
        self.schemas.check_column_names(name, [field.name for field in alteration.schema.fields])

        if not await self.ownership.is_own_table(name):
            reason = "the task has not created its copy"
        elif self.schemas.scope or await self.ownership.is_table_shared(name):  # other scopes, such as sites, share it
            reason = "its copy also has rows from elsewhere"
        elif keeps_deleted and (alteration.dropped or alteration.renamed or alteration.filled):
            reason = "its copy keeps deleted rows"
        elif foreign := [old for old in (*alteration.dropped, *alteration.renamed) if fold_case(old) not in own]:
            reason = f"somebody has changed the column {foreign[0]} of its copy"
        elif taken := [column for column in new if fold_case(column) in remaining]:
            reason = f"its copy has a column {taken[0]} already"
        else:
            return
        raise Permanent(reason, code="column")

    async def change_names(self, name: str, new_name: str, alteration: Alteration) -> None:
        """Drop and rename columns, and then rename the table."""
        for column in alteration.dropped:
            await self.drop_column(name, column)
        for old, new in alteration.renamed.items():
            await self._rename_column(name, old, new)
        if new_name != name:
            await self._rename_table(name, new_name)

    async def drop_column(self, name: str, column: str) -> None:
        """Drop a column. If the database refuses, as it may for the sake of a view, set it to NULL."""
        report = functools.partial(self._report_change, name, column)
        table = self.schemas.quote_table(name)
        quoted = self.db.quote_name(column)
        try:
            await self.db.editor.execute_exclusive(f"ALTER TABLE {table} DROP COLUMN {quoted}")
            report(f"column {column} of table {name} was dropped, as in the source")
        except CollectError as error:
            await self.db.execute(f"UPDATE {table} SET {quoted} = NULL WHERE {quoted} IS NOT NULL")
            report(f"column {column} of table {name} stays with NULL, although the source no longer has it: {error}")
        finally:
            self.schemas.forget_table(name)

    async def _rename_column(self, name: str, old: str, new: str) -> None:
        db = self.db
        column = (await self.schemas.describe_columns(name))[db.fold_case(old)]
        async with db.transaction():
            for claim in (TableClaim.CREATED, TableClaim.WROTE):
                await self.ownership.add_claim(name, claim, [new])
        await self.ownership.refresh_claims(name)
        await self.ownership.claim_types(name, [replace(column.field, name=new)])
        self.schemas.forget_table(name)
        await db.editor.rename_column(self.schemas.schema, name, column.name, new)
        self._report_change(name, old, f"column {old} of table {name} was renamed to {new}, as in the source")

    async def _rename_table(self, name: str, new_name: str) -> None:
        """Rename a table, and move its claims and its counts with it."""
        db = self.db
        schemas = self.schemas
        schemas.check_column_names(new_name, ())
        schemas.forget_table(new_name)
        if db.locate_table(schemas.schema, name)[0] != db.locate_table(schemas.schema, new_name)[0]:
            raise Permanent("it is in another schema now", code="table-taken")
        if await schemas.describe_table(new_name) or await self.state.find_other_writer(new_name):
            raise Permanent(f"the sink has a table {new_name} already", code="table-taken")

        try:
            async with db.transaction():
                await db.editor.rename_table(schemas.schema, name, new_name)
                for table in (self.state.quoted_claims, *map(self.state.quoted_names.get, (TABLES, COUNTS))):
                    where = f"WHERE task = {PLACEHOLDER} AND name = {PLACEHOLDER}"
                    await db.execute(f"DELETE FROM {table} {where}", self.ownership.task, new_name)
                    update = f"UPDATE {table} SET name = {PLACEHOLDER} {where}"
                    await db.execute(update, new_name, self.ownership.task, name)
                await self._move_filled_claim(name, new_name)
        finally:
            schemas.forget_table(name)

        await self.ownership.reload_claims()
        self._report_change(name, "", f"table {name} was renamed to {new_name}, as in the source")

    def _report_change(self, table: str, column: str, text: str) -> None:
        self.schemas.context.internal.report_schema_change(Notice(SCHEMA_CHANGE, table, column).attach(text))

    async def _move_filled_claim(self, name: str, new_name: str) -> None:
        """Update the claim `FILLED`, whose field names the table a second time."""
        where = " AND ".join(f"{field} = {PLACEHOLDER}" for field in ("task", "name", "claim", "field"))
        old, new = map(self.db.fold_case, (name, new_name))
        update = f"UPDATE {self.state.quoted_claims} SET field = {PLACEHOLDER} WHERE {where}"
        await self.db.execute(update, new, self.ownership.task, new_name, TableClaim.FILLED.value, old)
