"""Compares some keys again, and rewrites the rows that still differ."""

import itertools
import sys
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Sequence
from typing import Any

import pyarrow.compute as pc
from msgspec.structs import replace

from collect_node._plugin.copies import CopyContext, Repair, RowSelection, StoredCopy, digest_rows
from collect_node.plugin import Batch, Columns, Comparable, Permanent, Record, Repairable
from node.execution.row_comparison.comparison import compare_batches, read_first_batch
from node.execution.row_comparison.layout import RowLayout
from node.execution.row_comparison.results import RowDifference


async def repair_rows(
    sink: Comparable,
    context: CopyContext,
    keys: Sequence[Sequence[Any]],
    read_source: Callable[[RowSelection], AsyncIterator[Batch]],
    *,
    ignored: Collection[str] = (),
) -> list[RowDifference]:
    """Make the rows with these keys equal to the source, and return the differences that were repaired.

    The copy is read before the source, and a row is rewritten only if it is still as it was read. So a repair never
    overwrites a newer change by the task. Compare the keys again afterwards: that finds the rows that were left alone,
    and a missing row that the source has deleted while it was being inserted.

    Args:
        sink: An initialized sink.
        context: Its copy.
        keys: The values of `RowDifference.key`. Their rows are held in memory.
        read_source: Yields at least the selected rows as they are now, after the transforms.
        ignored: See `compare_batches`.

    Raises:
        Permanent: The copy has a `repair_obstacle`, or the sink refuses a row.

    """
    copy = await sink.describe_copy(context)
    selection = RowSelection(keys=keys)
    if copy.repair_obstacle or not isinstance(sink, Repairable):
        raise Permanent(f"the sink cannot be repaired: {copy.repair_obstacle}", code="not-repairable")

    stored = [batch async for batch in sink.read_copy(context, selection)]
    rows = await _select_records(read_source(selection), copy, context.key, keys)
    sides = _yield_batches([rows]), _yield_batches(stored)
    result = await compare_batches(*sides, copy, context.key, selection=selection, ignored=ignored, limit=sys.maxsize)

    # In a copy that also has rows from elsewhere (`is_shared`), an extra row may be somebody else's, so it stays.
    differences = [row for row in result.differences if not (copy.is_shared and row.kind == "extra")]
    if not differences:
        return []

    written = [list(row.key.values()) for row in differences if row.kind != "extra"]
    deleted = [list(row.key.values()) for row in differences if row.kind == "extra"]
    records = await _select_records(_yield_batches([rows]), copy, context.key, written)
    repair = Repair(rows=records, deleted=deleted, selection=selection, digest=digest_rows(stored))
    if await sink.repair_copy(context, repair):
        return differences

    # The task has changed some of these rows meanwhile. Try again without them.
    again = sink.read_copy(context, selection)
    changes = await compare_batches(_yield_batches(stored), again, StoredCopy(), context.key, limit=sys.maxsize)
    rest = _drop_keys(differences, changes.differences, rows, copy, context.key)
    is_fewer = 0 < len(rest) < len(keys)
    return await repair_rows(sink, context, rest, read_source, ignored=ignored) if is_fewer else []


def _drop_keys(
    rows: Sequence[RowDifference], dropped: Sequence[RowDifference], first: Batch, copy: StoredCopy, key: Sequence[str]
) -> list[list[Any]]:
    layout = RowLayout(first, copy, key, ())
    keys, others = ([list(row.key.values()) for row in side] for side in (rows, dropped))
    is_dropped = pc.is_in(layout.spell_selected_keys(keys), layout.spell_selected_keys(others))
    return list(itertools.compress(keys, pc.invert(is_dropped).to_pylist()))


async def _yield_batches(batches: Iterable[Batch]) -> AsyncIterator[Batch]:
    for batch in batches:
        yield batch


async def _select_records(
    batches: AsyncIterator[Batch], copy: StoredCopy, key: Sequence[str], keys: Sequence[Sequence[Any]]
) -> Batch:
    """Return the records of the source that have these keys, as one batch."""
    batch: Batch | None = await read_first_batch(batches)
    assert batch is not None
    layout = RowLayout(batch, copy, key, ())
    records = list[Record]()
    selected = replace(batch, records=records, rejected=(), dropped=())
    wanted = layout.spell_selected_keys(keys)
    while batch is not None:
        is_wanted = pc.is_in(layout.spell_keys(layout.convert_batch(batch, is_source=True)), wanted)
        if isinstance(batch.records, Columns):
            records += Columns(batch.records.table.filter(is_wanted))
        else:
            records += itertools.compress(batch.records, is_wanted.to_pylist())
        batch = await anext(batches, None)
    return selected
