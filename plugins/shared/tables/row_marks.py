"""Remembers the newest rows of a table, so that a few lookups by key tell whether it was restored from a backup.

Each shard notes the newest rows that it has written. The publish looks these candidates up, and keeps those that it
finds as the table's *marks*. A key that the sink stores in another form therefore never raises a false alarm. Before
the next run, the first mark is looked up again: a backup lacks that row, or has an older version of it. If the sink
itself deletes a marked row, it drops the mark, and the next one takes its place.

A mark holds values as the sink has got them, after the transforms. So it reveals nothing that the table does not.
"""

import heapq
import itertools
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal

import msgspec
from msgspec.structs import replace

from collect_node._data import ordering
from collect_node._data.values import to_json_value
from collect_node._plugin.data import EncodedRows
from collect_node.plugin import Batch, Columns, Record, SinkContext
from plugins.shared.reading.future import is_ahead

MAX_MARKS = 3
PUBLISHED_MARKS = ""
"""Takes the place of a shard's key for the marks of the last publish."""

RowState = Literal["present", "changed", "missing", "unknown"]
"""The result of a lookup. "changed": the row has another cursor value. "unknown": there is no cheap way to find it."""


class RowMark(msgspec.Struct, frozen=True):
    """One row of a table, with its values in JSON form.

    Attributes:
        generation: The generation of the run that has written the row.
        key: The values that find the row, by field.
        field, value: The cursor field and its value. None: only the presence of the row can be checked.

    """

    generation: int
    key: dict[str, Any]
    field: str
    value: Any


class RowCheck(msgspec.Struct, frozen=True, kw_only=True):
    """What a table still has of the rows that a task has published.

    Attributes:
        loss: What `Verifiable.verify_published` would return.
        has_rows: It exists, and has a row within the scope.
        has_added_rows: It has more rows than at the last publication.
        is_uncounted: It is too large to be counted, so it may have added rows all the same.
        marks: The state of each mark, the newest first.
        marked_value, stored_value: The cursor value of the first mark, and that of its row if it has changed.
        is_shared: It may have rows that the task has not written.
        has_other_writer: Another task writes it too.

    """

    loss: str = ""
    has_rows: bool = True
    has_added_rows: bool = False
    is_uncounted: bool = False
    marks: tuple[RowState, ...] = ()
    marked_value: Any = None
    stored_value: Any = None
    is_shared: bool = False
    has_other_writer: bool = False


def encode_marks(marks: Sequence[RowMark]) -> str:
    return msgspec.json.encode(marks).decode()


def decode_marks(text: str) -> list[RowMark]:
    return msgspec.json.decode(text or "[]", type=list[RowMark])


def mark_newest_rows(context: SinkContext, batches: Iterable[Batch], known: Sequence[RowMark] = ()) -> list[RowMark]:
    """Return the candidates of a shard after these batches, the newest first. `known`: the candidates before them."""
    marks = list(known)
    for batch in batches:
        if context.cursor_field and batch.records and not batch.removes:
            marks = _select_newest([*_mark_batch(context, batch), *marks])
    return marks


def list_candidates(stored: Mapping[str, Sequence[RowMark]], generation: int) -> list[RowMark]:
    """Return the rows that a publish looks up. `stored`: the marks by shard.

    The rows of the run come first whatever their values, because no backup from before the run has them.
    """
    current = {shard: [mark for mark in marks if mark.generation == generation] for shard, marks in stored.items()}
    published = current.pop(PUBLISHED_MARKS, [])
    written = _select_newest([mark for shard in sorted(current, reverse=True) for mark in current[shard]])

    by_key: dict[str, RowMark] = {}
    for mark in (*written, *published):
        by_key.setdefault(repr(mark.key), mark)
    return list(by_key.values())


def confirm_marks(candidates: Sequence[RowMark], states: Sequence[RowState]) -> list[RowMark]:
    """Return the marks that a publish stores, given the result of looking up each candidate."""
    marks = []
    for mark, state in zip(candidates, states, strict=True):
        if state == "present":
            marks.append(mark)
        elif state == "changed":  # by a trigger, for example
            marks.append(replace(mark, value=None))
    return marks[:MAX_MARKS]


def drop_touched_marks(
    marks: Sequence[RowMark], before: Sequence[RowState], after: Sequence[RowState]
) -> list[RowMark]:
    """Leave out the rows that the sink has just deleted or changed. One that was missing before stays marked."""
    return [mark for mark, old, new in zip(marks, before, after, strict=True) if old == new]


def find_newest_indexes(records: Sequence[Record], field: str) -> list[int]:
    """Return the indexes of the records with the highest values. Among equal values, a later record comes first.

    A time in the future does not count. Its row would stay the newest for days, and hide the loss of those after it.
    """
    now = time.time()
    present = (index for index, value in _rank_values(records, field) if not is_ahead(to_json_value(value), now))
    return list(itertools.islice(present, MAX_MARKS))


def _rank_values(records: Sequence[Record], field: str) -> Iterator[tuple[int, Any]]:
    """Yield the index and the value of each record that has one, the highest first."""
    if not isinstance(records, Columns):
        return _rank_list(ordering.get_column(records, field))
    if field not in records.table.column_names:
        return iter(())
    return _rank_column(Columns(records.table.select([field])), field)


def _rank_column(records: Columns, field: str) -> Iterator[tuple[int, Any]]:
    import pyarrow as pa
    import pyarrow.compute as pc

    column = records.table[field]
    if not (pa.types.is_integer(column.type) or pa.types.is_timestamp(column.type) or pa.types.is_date(column.type)):
        yield from _rank_list(records.list_values(field))
        return

    ascending = pc.sort_indices(column)  # with the nulls last
    for rank in reversed(range(len(column) - column.null_count)):
        index = ascending[rank].as_py()
        yield index, _get_record(records, index, [field])[field]


def _rank_list(values: Sequence[Any]) -> Iterator[tuple[int, Any]]:
    # Parsing each value is slow. Integers need none, and neither do texts of one length, such as timestamps.
    kinds = set(map(type, values))
    sorts_directly = kinds == {int} or (kinds == {str} and len(set(map(len, values))) == 1)
    keys: Sequence[Any] = values if sorts_directly else [ordering.to_sort_key(value) for value in values]
    ascending = sorted((index for index, key in enumerate(keys) if key is not None), key=keys.__getitem__)
    return ((index, values[index]) for index in reversed(ascending))


def _mark_batch(context: SinkContext, batch: Batch) -> Iterator[RowMark]:
    field = context.cursor_field
    upserts = context.mode == "upsert"
    # An append stores a key once for each version of its row.
    names = list(context.key if upserts else (*batch.schema.key, field))

    for record in _list_newest_records(batch.records, field, list(dict.fromkeys([*names, field]))):
        values = {name: to_json_value(ordering.get_field(record, name)) for name in (*names, field)}
        key = {name: values[name] for name in names if isinstance(values[name], str | int | float)}
        if key and (len(key) == len(names) or not upserts):
            is_ordered = ordering.to_sort_key(values[field]) is not None
            yield RowMark(context.generation, key, field, values[field] if is_ordered else None)


def _list_newest_records(records: Sequence[Record], field: str, names: Sequence[str]) -> Sequence[Record]:
    """Return the newest records of a batch, with at least the fields `names`."""
    if isinstance(records, EncodedRows):
        if records.decode_newest is not None:
            return records.decode_newest(names)
        records = records.decode_records()

    indexes = find_newest_indexes(records, field)
    last = _get_record(records, len(records) - 1, names)
    if not indexes and field not in last:  # a transform has dropped the field
        return [last]
    return [_get_record(records, index, names) for index in indexes]


def _get_record(records: Sequence[Record], index: int, names: Sequence[str]) -> Record:
    """Return one record without converting the others."""
    if isinstance(records, Columns):
        columns = [name for name in names if name in records.table.column_names]
        return Columns(records.table.select(columns).slice(index, 1)).to_json_records()[0]
    return records[index]


def _select_newest(marks: Sequence[RowMark]) -> list[RowMark]:
    return heapq.nlargest(MAX_MARKS, marks, key=lambda mark: ordering.to_sort_key(mark.value) or ())
