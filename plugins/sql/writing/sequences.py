"""Advances the sequences of the user's tables past the copied values, so that the next INSERT gets a free number.

A sequence is never moved back. MySQL's AUTO_INCREMENT and SQLite's rowid follow the stored values by themselves.
"""

from collections.abc import Iterable

from collect_node._plugin.notices import as_warning
from collect_node.plugin import Permanent
from plugins.sql.database import Database, TableSequence
from plugins.sql.writing.schema_manager import SchemaManager


async def advance_sequences(
    db: Database, schemas: SchemaManager, name: str, sequences: Iterable[TableSequence] | None = None
) -> None:
    """Advance the given sequences of a table, by default all. Warns of those that it may not. Needs a transaction."""
    if sequences is None:
        sequences = await db.catalog.read_sequences(schemas.schema, name)

    for sequence in sequences:
        try:
            async with db.savepoint():
                await db.writer.advance_sequence(schemas.quote_table(name), sequence)
        except Permanent as error:
            if error.code != "permission":
                raise
            schemas.context.report(
                as_warning(
                    f"the sequence {sequence.name} may be behind the values of {name}.{sequence.column}, so an INSERT "
                    f"may fail with a duplicate key; grant {db.sequence_privileges} on the sequence, and run the task "
                    "again"
                )
            )
