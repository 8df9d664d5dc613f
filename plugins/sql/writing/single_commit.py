"""Publishes a run in the transaction of its only commit. Its rows go into the user's table at once, without staging.

This is only for the ordinary case. If a column must be added or widened, or if a row is refused, nothing is stored,
and the run takes the usual steps.
"""

from collections.abc import Mapping, Sequence

from collect_node.plugin import Checkpoint, CollectError
from collect_node.plugin.runs import (
    Publication,
    decide_publication,
    require_position,
)
from plugins.sql.database import Row
from plugins.sql.writing.publish import SqlPublisher
from plugins.sql.writing.state import PUBLISHED
from plugins.sql.writing.writer import PendingRecords, ShardWriter

_DECLINED_CODES = ("column", "value", "refused", "conflict", "type")


async def commit_and_publish(
    writer: ShardWriter, publisher: SqlPublisher, pending: Mapping[str, PendingRecords], to: Checkpoint
) -> bool:
    """See `CommitsAndPublishes`. `pending`: the records for each table. The run must not delete any rows."""
    db = writer.db
    schemas = writer.schemas
    await db.writer.enforce_constraints()
    schemas.may_alter = False
    try:
        tables = await _store_run(writer, publisher, pending, to)
    except CollectError as error:
        if error.code not in _DECLINED_CODES:
            raise
        tables = None
    finally:
        schemas.may_alter = True
    await db.writer.enforce_constraints(enabled=not writer.staged)
    if tables is not None:
        await publisher.drop_leftovers(tables)
    return tables is not None


async def _store_run(
    writer: ShardWriter, publisher: SqlPublisher, pending: Mapping[str, PendingRecords], to: Checkpoint
) -> Sequence[Row] | None:
    """Return the result of `record_publication`, or None if the run cannot be published in this way."""
    db = writer.db
    state = writer.state
    context = writer.context
    direct = writer.bypass_staging()
    writes = [write for name, records in pending.items() for write in await direct.prepare_writes(name, records)]
    async with db.transaction():
        publication = decide_publication(publisher.run, await state.read_last_published_run())
        await state.check_fence(context)
        stored = await state.read_checkpoint(context.run, context.shard)
        adds_rows = publication is Publication.APPEND or (publication is Publication.REPLACE and not writer.staged)
        require_position(stored.position if stored else None, None)
        if not adds_rows or stored is None:
            return None
        await db.writer.make_constraints_immediate()
        if refusals := await direct.write(writes, search=False):
            raise refusals[0].error
        checkpoint = Checkpoint(to.position, publisher.run.records, to.max_cursor)
        await state.write_checkpoint(context.run, context.shard, checkpoint, PUBLISHED)
        tables = await publisher.record_publication(pending)
    direct.report_changed_values()
    return tables
