"""Reads single values and first records of row batches in any form, and adapts inferred schemas to transforms."""

import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from typing import Any

from msgspec.structs import replace

from collect_node._data.ordering import get_column
from collect_node._data.types import FLOAT64, TEXT
from collect_node._plugin.data import EncodedRows
from collect_node.plugin import Batch, Columns, Record, Schema, Transform


def protect_verbatim_fields(inferred: Schema, steps: Sequence[tuple[type[Transform], Any]]) -> Schema:
    """Change inferred float fields to text if a transform needs their numbers exactly as they were written.

    Args:
        inferred: The schema that was inferred from a sample.
        steps: The class and the options of each transform.

    """
    names: set[str] = set()
    for transform, options in reversed(steps):
        for name in list(names):
            with contextlib.suppress(LookupError):
                names.add(transform.source_field(options, name))
        names.update(transform.list_verbatim_fields(options))
    floats = {field.name for field in inferred.fields if field.inferred and field.type == FLOAT64} & names
    fields = (replace(field, type=TEXT) if field.name in floats else field for field in inferred.fields)
    return Schema(tuple(fields), inferred.key)


async def close_stream(stream: AsyncIterator[Batch]) -> None:
    """Close the generator, so that it releases its files before its source shuts down."""
    if isinstance(stream, AsyncGenerator):
        await stream.aclose()


def list_first_records(records: Sequence[Record], limit: int) -> Sequence[Record]:
    """Return the first records without converting the others."""
    if type(records) is list:  # the checks for abstract classes are slow
        return records[:limit]
    if isinstance(records, EncodedRows):
        records = records.take_first(limit).decode_records()
    return records.to_json_records(limit) if isinstance(records, Columns) else records[:limit]


def slice_records(records: Sequence[Record], count: int) -> Sequence[Record]:
    """Return the first records, in the same form."""
    if isinstance(records, EncodedRows):
        return records.take_first(count)
    return Columns(records.table.slice(0, count)) if isinstance(records, Columns) else records[:count]


def list_cursor_values(records: Sequence[Record], field: str) -> list[Any]:
    """Return values of a field among which is its highest. For Arrow columns, most others may be left out."""
    if not isinstance(records, Columns) or field not in records.table.column_names:
        return get_column(records, field)
    from collect_node._data.arrow import list_maximum_candidates

    return list_maximum_candidates(records.table[field])
