"""Compares two streams of batches in bounded memory, whatever their order."""

from collections.abc import AsyncIterator, Collection, Sequence

from collect_node.plugin import Batch
from collect_node.plugin.copies import ALL_ROWS, RowSelection, StoredCopy
from plugins.diff.results import ComparisonResult


async def compare_batches(
    source: AsyncIterator[Batch],
    stored: AsyncIterator[Batch],
    copy: StoredCopy,
    key: Sequence[str],
    *,
    selection: RowSelection = ALL_ROWS,
    ignored: Collection[str] = (),
    limit: int = 100_000,
) -> ComparisonResult:
    """Compare the rows of a source with those of its copy. Both streams are read at the same time, to their ends.

    Args:
        source: The batches after the transforms, as a `typed` sink would get them. `Columns` are fastest.
        stored: From `Sink.read_copy`.
        copy: From `Sink.describe_copy`.
        key: The fields that identify a row. Without any, the rows are compared as multisets.
        selection: Rows outside of it are left out on both sides, so either stream may have more.
        ignored: Fields that are not compared, such as the time of the load. Those of change capture never are.
        limit: The most differences to list. All are counted.

    """
    raise NotImplementedError
