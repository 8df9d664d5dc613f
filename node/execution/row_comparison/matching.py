"""Tells for each row of one batch whether a copy has it."""

import contextlib
from collections.abc import Collection, Sequence
from typing import Literal, TypeAlias

import pyarrow.compute as pc

from collect_node._data.values import to_json_value
from collect_node._plugin.copies import ALL_ROWS, CopyContext, RowSelection
from collect_node.plugin import Batch, Comparable
from node.execution.row_comparison.layout import RowLayout

RowMatch: TypeAlias = Literal["same", "other", "new"]
"""The copy has an equal row, or has other values under the row's key and version, or lacks that version."""


async def match_rows(
    batch: Batch, sink: Comparable, copy: CopyContext, *, version_field: str, ignored: Collection[str]
) -> list[RowMatch]:
    """Look up the rows of a batch, as the transforms have left them. Columns that the copy lacks are not compared.

    Args:
        batch: The rows.
        sink: Reads the copy.
        copy: Has the key. Without one, the whole copy is searched.
        version_field: The field that tells the versions of a row apart, or "".
        ignored: Fields that are not compared, such as the time of the load.

    """
    if not batch.records:
        return []
    identity = list(dict.fromkeys(filter(None, [*copy.key, version_field])))
    layout = RowLayout(batch, await sink.describe_copy(copy), identity, ignored)
    rows = layout.convert_batch(batch, is_source=True)
    names = [comparer.name for comparer in layout.comparers]
    compared = [
        index for index, name in enumerate(names) if layout.is_compared(name) and name not in layout.missing_columns
    ]
    identities = layout.spell_keys(rows)

    stored_identities = set[bytes]()
    stored_values = set[bytes]()
    async with contextlib.aclosing(sink.read_copy(copy, _select_rows(batch, copy.key))) as batches:
        async for stored_batch in batches:
            stored = layout.convert_batch(stored_batch, is_source=False)
            stored = stored.filter(pc.is_in(layout.spell_keys(stored), identities))  # a sink may yield its whole table
            stored_identities.update(layout.spell_keys(stored).to_pylist())
            stored_values.update(layout.spell_keys(stored, compared).to_pylist())

    def match_row(row_identity: bytes, values: bytes) -> RowMatch:
        if values in stored_values:
            return "same"
        return "other" if row_identity in stored_identities else "new"

    return list(map(match_row, identities.to_pylist(), layout.spell_keys(rows, compared).to_pylist()))


def _select_rows(batch: Batch, key: Sequence[str]) -> RowSelection:
    if not key:
        return ALL_ROWS
    return RowSelection(keys=[[to_json_value(row.get(name)) for name in key] for row in batch.records])
