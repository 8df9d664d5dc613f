"""Publishes the tables of several streams together, because foreign keys or triggers connect them.

It tries one transaction that updates referenced rows in place, then one that deletes and inserts them. If the database
refuses both, one table may be at fault. So each table is then published on its own, as far as that is possible.
"""

import contextlib
import dataclasses
from collections.abc import Mapping, Sequence

from collect_node._plugin.notices import NoticeText
from collect_node._plugin.tables import OnDelete
from collect_node.plugin import Permanent, PluginContext, RunSummary
from plugins.catalog.capabilities import References
from plugins.sql.database import Database, split_tables
from plugins.sql.state_place import StatePlace
from plugins.sql.writing.moves import RowMover, TableMove
from plugins.sql.writing.ownership import TableOwnership
from plugins.sql.writing.publish import SqlPublisher, publish_runs
from plugins.sql.writing.schema_manager import SchemaManager
from plugins.sql.writing.state import StateTables
from plugins.sql.writing.transfer import RowTransfer
from plugins.sql.writing.triggers import find_written_tables, move_past_triggers, strip_schema
from plugins.sql.writing.verify import SqlVerifier


async def find_references(db: Database, schemas: SchemaManager, names: Sequence[str]) -> dict[str, References]:
    """Describe how some tables, which may be missing, are connected to others."""
    references = {name: References(place=schemas.quote_table(name), short_name=strip_schema(name)) for name in names}
    for group in split_tables(names):
        async with db.combine_statements():
            plain = await db.catalog.find_plain_tables(schemas.schema, group, incoming=False)
            for name in await db.catalog.describe_tables(schemas.schema, sorted(set(group) - plain)):
                references[name] = await _read_references(db, schemas, name)
    return references


async def _read_references(db: Database, schemas: SchemaManager, name: str) -> References:
    keys = await schemas.find_foreign_keys(name, incoming=False)
    triggers = await db.catalog.read_triggers(schemas.schema, name)
    return References(
        place=schemas.quote_table(name),
        parents=[key.parent for key in keys],
        has_triggers=bool(triggers),
        short_name=strip_schema(name),
        written=sorted(find_written_tables("\n".join(code for _, code in triggers))),
    )


class _ValuesChanged(Permanent):
    """Ends a transaction in which triggers have changed the updated rows."""


@dataclasses.dataclass(eq=False)
class RelatedTables:
    """Tables of one task in one database. `context`: the context of the sink."""

    db: Database
    context: PluginContext
    place: StatePlace
    on_delete: OnDelete

    async def publish(self, runs: Mapping[str, RunSummary]) -> None:
        """Publish the run of each table. Parents come first. Raises Permanent unless the first table is published."""
        with contextlib.suppress(Permanent):
            await self._publish_together(runs, keeps_rows=True)
            return
        try:
            await self._publish_together(runs, keeps_rows=False)
        except Permanent:
            if len(runs) == 1 or next(iter(runs)) in await self._publish_separately(runs):
                raise

    async def _publish_separately(self, runs: Mapping[str, RunSummary]) -> set[str]:
        """Return the tables that were refused. New rows need their parents first, and deleted rows their children."""
        refused = set(runs)
        for name in (*runs, *reversed(list(runs))):
            if name in refused:
                with contextlib.suppress(Permanent):
                    await self._publish_together({name: runs[name]}, keeps_rows=False)
                    refused.remove(name)
        return refused

    async def _publish_together(self, runs: Mapping[str, RunSummary], *, keeps_rows: bool) -> None:
        schemas = SchemaManager(self.db, self.context)  # a new one, because an attempt may have changed tables
        gaps: list[NoticeText] = []

        async def move_rows(moves: Sequence[TableMove]) -> None:
            gaps.extend(await move_past_triggers(RowMover(self.db, schemas, keeps_rows), moves))
            if gaps and keeps_rows:  # a trigger on UPDATE does not fire for an INSERT
                raise _ValuesChanged(gaps[0], code="refused")

        await publish_runs([self._create_publisher(schemas, name, run) for name, run in runs.items()], move_rows)
        for gap in gaps:
            self.context.report(gap)

    def _create_publisher(self, schemas: SchemaManager, name: str, run: RunSummary) -> SqlPublisher:
        db = self.db
        state = StateTables(db, self.place, run.task, name, scope=schemas.scope)
        ownership = TableOwnership(db, state, schemas, run.task)
        verifier = SqlVerifier(db, state, schemas)
        transfer = RowTransfer(db, schemas, ownership)
        return SqlPublisher(db, state, schemas, ownership, verifier, transfer, run, self.on_delete)
