"""Compares some keys again, and rewrites the rows that still differ."""

from collections.abc import AsyncIterator, Callable, Collection, Sequence
from typing import Any

from collect_node.plugin import Batch, Sink
from collect_node.plugin.copies import CopyContext, RowSelection
from plugins.diff.results import RowDifference


async def repair_rows(
    sink: Sink[Any],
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
        read_source: Yields at least the selected rows as they are now, after the transforms. It is called once.
        ignored: See `compare_batches`.

    Raises:
        Permanent: The copy has a `repair_obstacle`, or the sink refuses a row.

    """
    raise NotImplementedError
