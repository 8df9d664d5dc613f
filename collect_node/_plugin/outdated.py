"""Looks up the stored rows of a replay (see `SinkContext.version_field`), or of a batch that `removes`."""

import contextlib
from collections.abc import AsyncGenerator, Callable, Sequence
from typing import Any

from collect_node._data import ordering
from collect_node._data.exact_json import to_json
from collect_node._data.types import Field, Schema
from collect_node._data.values import convert_value, to_json_value
from collect_node._plugin.copies import CopyContext, RowSelection
from collect_node._plugin.data import Batch, Record
from collect_node._plugin.errors import RecordError, RecordsRefused

_MAX_SEARCHED_ROWS = 20_000


async def may_have_removed_rows(
    batch: Batch, task: str, read_copy: Callable[[CopyContext, RowSelection], AsyncGenerator[Batch, None]]
) -> bool:
    """Check whether a table may have a row that the batch `removes`. True if that is not cheap to rule out."""
    names = batch.schema.key
    keys = [[record.get(name) for name in names] for record in batch.records]
    has_plain_keys = all(type(value) in (int, str) for key in keys for value in key)
    if not has_plain_keys:
        return True

    wanted = set(map(tuple, keys))
    classes = {tuple(map(type, key)) for key in keys}
    copy = CopyContext(task=task, stream=batch.stream, key=names, mode="upsert")
    searched = 0
    async with contextlib.aclosing(read_copy(copy, RowSelection(keys=keys))) as batches:
        async for rows in batches:  # a sink may yield its whole table
            searched += len(rows.records)
            if rows.rejected or searched > _MAX_SEARCHED_ROWS:
                return True
            # A stored key of other classes, such as "7" for 7, may be one of the wanted ones.
            stored = (tuple(map(row.get, names)) for row in rows.records)
            if any(tuple(map(type, key)) not in classes or key in wanted for key in stored):
                return True
    return False


async def refuse_outdated_records(
    batch: Batch,
    columns: Schema,
    version_field: str,
    read_rows: Callable[[RowSelection], AsyncGenerator[Batch, None]],
) -> None:
    """Raise RecordsRefused (code "outdated") for the records whose stored row has a higher value in `version_field`.

    Args:
        batch: The records to upsert.
        columns: The columns of the table, and the key of the upsert. Names may differ in case from those of the fields.
        version_field: The cursor field. A record passes if either value is null.
        read_rows: Yields at least the selected rows of the table.

    """
    known = {field.name.lower(): field for field in columns.fields} | columns.index_fields()
    names = [*columns.key, version_field]
    fields = [field for name in names if (field := known.get(name) or known.get(name.lower()))]
    lacks_column = len(fields) < len(names)  # then no stored row has a version
    if lacks_column or not batch.records:
        return

    # Look up the stored version of each key. A list of values is the key, followed by the version.
    records = list(batch.records)
    given = [_list_values(record, names, fields) for record in records]
    stored: dict[bytes, Any] = dict.fromkeys(to_json(values[:-1]) for values in given)
    async for rows in read_rows(RowSelection(keys=[values[:-1] for values in given])):
        for row in rows.records:
            *key, version = _list_values(row, [field.name for field in fields], fields)
            if to_json(key) in stored:  # a sink may yield its whole table
                stored[to_json(key)] = version

    reason = f"the table has a newer version of this row, by {version_field}"
    errors = [
        RecordError(record, reason, code="outdated")
        for record, (*key, version) in zip(records, given, strict=True)
        if _is_older(version, stored.get(to_json(key)), fields[-1])
    ]
    if errors:
        raise RecordsRefused(errors)


def _list_values(record: Record, names: Sequence[str], columns: Sequence[Field]) -> list[Any]:
    """Return values in the JSON form of their columns. One that does not fit is None; the sink refuses it later."""
    values = []
    for name, column in zip(names, columns, strict=True):
        try:
            value = record.get(name)
            values.append(None if value is None else to_json_value(convert_value(value, column.type)))
        except (ValueError, TypeError):
            values.append(None)
    return values


def _is_older(version: Any, stored: Any, column: Field) -> bool:
    if version is None or stored is None:
        return False
    own_key = ordering.to_sort_key(version)
    stored_key = ordering.to_sort_key(stored)
    if own_key is None or stored_key is None or own_key[0] != stored_key[0]:
        return column.type.kind == "text" and bool(version < stored)
    return own_key < stored_key
