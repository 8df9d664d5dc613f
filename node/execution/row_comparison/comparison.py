"""Compares two streams of batches in bounded memory, whatever their order.

A row of the source and an equal row of the copy cancel each other. Most sides come in the same order, so a window of
each is compared column by column, and nothing else needs to be done. If the keys in the windows differ, the rows are
paired by key first. Rows without an equal in the other window are spilled. At the end they are divided by the hash of
their keys until each partition fits into memory, and compared again. What is left then are the differences.

Values are compared themselves, so no collision of hashes can hide a difference.
"""

import asyncio
import contextlib
import hashlib
import itertools
from collections import Counter
from collections.abc import AsyncIterator, Collection, Iterable, Sequence
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from collect_node._data.exact_json import from_json
from collect_node._plugin.copies import ALL_ROWS, RowSelection, StoredCopy
from collect_node.plugin import Batch
from node.execution.row_comparison.columns import spell_json
from node.execution.row_comparison.layout import OTHER_FIELDS, RowLayout
from node.execution.row_comparison.results import ComparisonResult, DifferenceKind, RowDifference, Substitute
from node.execution.row_comparison.spill import PARTITIONS, Spill

WINDOW_ROWS = 10_000
WINDOW_BYTES = 4 << 20
"""A window is filled until it has one of these sizes. A smaller one costs more calls of Arrow for each row."""
MAX_PARTITION_BYTES = 8 << 20
"""Bytes of the rows that are compared at once. If all of them differ, Python needs about twenty times as much."""
MAX_KEPT_KEYS = 10
MAX_LEVELS = 3
"""How often rows are divided, which suffices for 2 TB. Rows with one key cannot be divided at all."""
_Values = tuple[bytes, ...]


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
        stored: From `Comparable.read_copy`.
        copy: From `Comparable.describe_copy`.
        key: The fields that identify a row. Without any, the rows are compared as multisets.
        selection: Rows outside of it are left out on both sides, so either stream may have more.
        ignored: Fields that are not compared, such as the time of the load. The fields that change capture adds are
            never compared.
        limit: The most differences to list. All are counted.

    """
    first = await read_first_batch(source)
    layout = RowLayout(first, copy, key, ignored)
    keys = None if selection.keys is None else layout.spell_selected_keys(selection.keys)

    with contextlib.closing(_Comparison(layout, copy, limit)) as comparison:
        sides = _Side(layout, source, selection, keys, first), _Side(layout, stored, selection, keys, None)
        while all([await side.fill_window() for side in sides]):
            sides[0].rows, sides[1].rows = comparison.cancel_windows(sides[0].rows, sides[1].rows)
        # One side has ended, so the rest of the other has no partner left.
        for side, spill in zip(sides, comparison.unmatched, strict=True):
            while await side.fill_window():
                spill.add_rows(side.rows)
                side.rows = side.rows.slice(0, 0)
        await comparison.compare_unmatched()

    result = comparison.result
    result.source_rows = sides[0].count
    result.stored_rows = sides[1].count
    result.missing_columns = layout.missing_columns
    result.foreign_columns = layout.list_foreign_columns()
    result.duplicate_key_columns = [comparer.name for comparer in layout.comparers if comparer.has_duplicate_keys]
    result.substitutes = dict(layout.substitutes)
    return result


async def read_first_batch(batches: AsyncIterator[Batch]) -> Batch:
    """Return the first batch with records, or else an empty one with the last schema."""
    empty = Batch("", [], None, None)
    async for batch in batches:
        if batch.records:
            return batch
        if batch.schema.fields:
            empty = batch
    return empty


class _Side:
    """The selected rows of one stream. `rows`: the rows that were read and not yet compared. `first`: of the source."""

    def __init__(
        self,
        layout: RowLayout,
        batches: AsyncIterator[Batch],
        selection: RowSelection,
        keys: pa.Array | None,
        first: Batch | None,
    ) -> None:
        self._layout = layout
        self._batches = batches
        self._selection = selection
        self._keys = keys
        self._is_source = first is not None
        self.count = 0
        self.rows = self._convert_batch(first or Batch("", [], None, None))

    async def fill_window(self) -> bool:
        """Read more rows if there are few. Returns False if none are left."""
        tables = [self.rows]
        count = self.rows.num_rows
        size = self.rows.nbytes
        while count < WINDOW_ROWS and size < WINDOW_BYTES:
            batch = await anext(self._batches, None)
            if batch is None:
                break
            rows = self._convert_batch(batch)
            if rows.num_rows:
                tables.append(rows)
                count += rows.num_rows
                size += rows.nbytes

        if len(tables) > 1:
            self.rows = pa.concat_tables(tables).combine_chunks()
        return bool(count)

    def _convert_batch(self, batch: Batch) -> pa.Table:
        if batch.rejected and not self._is_source:  # an unreadable row must not pass for an absent one
            raw = [row.raw if isinstance(row.raw, dict) else {"unreadable": row.raw} for row in batch.rejected]
            batch = Batch("", [*batch.records, *raw], None, None)
        rows = self._layout.convert_batch(batch, is_source=self._is_source)
        if rows.num_rows:
            rows = self._layout.select_range(rows, self._selection)
        if self._keys is not None:
            rows = rows.filter(pc.is_in(self._layout.spell_keys(rows), self._keys))
        self.count += rows.num_rows
        return rows


class _Comparison:
    """One comparison in progress.

    `unmatched`: the rows of the source and of the copy that have found no equal so far.
    """

    def __init__(self, layout: RowLayout, copy: StoredCopy, limit: int) -> None:
        self._layout = layout
        self._copy = copy
        self._limit = limit
        self.result = ComparisonResult()
        self.unmatched = Spill(None), Spill(None)
        self._matched = Spill(None)
        """The keys of the rows that have cancelled; with `_has_versions`, the whole rows."""
        self._has_versions = copy.keeps_old_rows and not (copy.merges_keys or copy.repeats_rows)
        """A key may have several rows in the copy, so only equal values tell a duplicate."""

    def close(self) -> None:
        for spill in (*self.unmatched, self._matched):
            spill.close()

    def cancel_windows(self, source: pa.Table, stored: pa.Table) -> tuple[pa.Table, pa.Table]:
        """Cancel the equal rows. Returns the rows that may still meet theirs, which are fewer than before."""
        layout = self._layout
        count = min(len(source), len(stored))
        heads = source.slice(0, count), stored.slice(0, count)
        if layout.find_differences(*heads, layout.list_key_indexes()) is None:
            self._cancel_pairs(*heads)
            return source.slice(count), stored.slice(count)

        # Pair the rows by key. Those before the last paired one that have no partner are spilled.
        indexes = _pair_rows(layout.spell_keys(source), layout.spell_keys(stored))
        if len(indexes[0]):
            self._cancel_pairs(source.take(indexes[0]), stored.take(indexes[1]))
            ends = [pc.max(side).as_py() + 1 for side in indexes]
        else:
            ends = [len(source), 0] if _ends_earlier(source, stored) else [0, len(stored)]
        for rows, paired, end, spill in zip((source, stored), indexes, ends, self.unmatched, strict=True):
            spill.add_rows(_drop_rows(rows.slice(0, end), paired))
        return source.slice(ends[0]), stored.slice(ends[1])

    def _cancel_pairs(self, source: pa.Table, stored: pa.Table) -> None:
        """Cancel the equal ones of rows that have the same keys in the same places, and spill the others."""
        layout = self._layout
        indexes = range(layout.key_count, len(layout.comparers)) if layout.key_count else ()
        matched = source if self._has_versions else source.select(range(2 * layout.key_count))
        if (differs := layout.find_differences(source, stored, indexes)) is not None:
            matched = matched.filter(pc.invert(differs))
            for rows, spill in zip((source, stored), self.unmatched, strict=True):
                spill.add_rows(rows.filter(differs))
        if matched.num_columns:
            self._matched.add_rows(matched)

    async def compare_unmatched(self) -> None:
        if any(spill.rows for spill in self.unmatched):
            await self._compare_partition([*self.unmatched, self._matched], None, 0)

    async def _compare_partition(self, spills: Sequence[Spill], partition: int | None, level: int) -> None:
        """Compare the rows in memory if they fit. Otherwise divide them by the hash of their keys."""
        size = sum(spill.count_bytes(partition) for spill in spills[:2])
        if size <= MAX_PARTITION_BYTES or level == MAX_LEVELS:
            if size:
                self._compare_rows(*(spill.read_rows(partition) for spill in spills))
            await asyncio.sleep(0)
            return

        with contextlib.ExitStack() as stack:
            parts = [stack.enter_context(contextlib.closing(Spill(self._layout.spell_keys, level))) for _ in spills]
            for spill, part in zip(spills, parts, strict=True):
                for rows in spill.read_rows(partition):
                    part.add_rows(rows)
                    await asyncio.sleep(0)
                part.write_rows()
            for number in range(PARTITIONS):
                await self._compare_partition(parts, number, level + 1)

    def _compare_rows(
        self, source: Iterable[pa.Table], stored: Iterable[pa.Table], matched: Iterable[pa.Table]
    ) -> None:
        """Report the differences among rows that fit into memory. `matched`: the rows that have cancelled before."""
        layout = self._layout
        empty = layout.convert_batch(Batch("", [], None, None), is_source=False)
        sides = [pa.concat_tables([empty, *tables]).combine_chunks() for tables in (source, stored)]
        compared = [index for index, comparer in enumerate(layout.comparers) if layout.is_compared(comparer.name)]

        # Arrow cancels the equal pairs. The other rows are grouped by key, and compared in Python.
        keys = [layout.spell_keys(rows) for rows in sides]
        indexes = _pair_rows(*keys)
        differs = layout.find_differences(sides[0].take(indexes[0]), sides[1].take(indexes[1]), compared)
        equal = indexes if differs is None else [side.filter(pc.invert(differs)) for side in indexes]
        matched = itertools.chain([sides[0].take(equal[0])], matched)
        sides = [_drop_rows(rows, paired) for rows, paired in zip(sides, equal, strict=True)]

        groups: dict[bytes, tuple[list[_Row], list[_Row]]] = {}
        for side, rows in enumerate(sides):
            for key, row in zip(layout.spell_keys(rows).to_pylist(), self._list_rows(rows, compared), strict=True):
                groups.setdefault(key, ([], []))[side].append(row)
        if not groups:
            return

        known = self._collect_matched_values(matched, pa.array(groups, pa.binary()), compared)
        for key, group in groups.items():
            self._compare_group(*group, compared, known.get(key, set()))

    def _collect_matched_values(
        self, matched: Iterable[pa.Table], wanted: pa.Array, compared: Sequence[int]
    ) -> dict[bytes, set[_Values]]:
        """Map each `wanted` key that has cancelled rows to their values. Without `_has_versions`, these are empty."""
        layout = self._layout
        known = dict[bytes, set[_Values]]()
        for table in matched:
            rows = table.filter(pc.is_in(layout.spell_keys(table), wanted))
            values = [row.values for row in self._list_rows(rows, compared)] if self._has_versions else [()] * len(rows)
            for key, row_values in zip(layout.spell_keys(rows).to_pylist(), values, strict=True):
                known.setdefault(key, set()).add(row_values)
        return known

    def _list_rows(self, rows: pa.Table, compared: Sequence[int]) -> list["_Row"]:
        layout = self._layout
        key = self._layout.list_key_indexes()
        pairs = {index: layout.get_pair(rows, index) for index in compared}
        values = zip(
            *(layout.comparers[column].spell_column(pairs[column]).to_pylist() for column in compared), strict=True
        )
        named = {layout.comparers[name].name: layout.comparers[name].list_json_values(pairs[name]) for name in key}
        keys = (dict(zip(named, row, strict=True)) for row in zip(*named.values(), strict=True))
        return list(map(_Row, keys, values))

    def _compare_group(
        self, source: list["_Row"], stored: list["_Row"], compared: Sequence[int], seen: set[_Values]
    ) -> None:
        """Report the rows of one key. `seen`: the values of its further rows, which were equal on both sides."""
        copy = self._copy
        is_keyed = self._layout.key_count > 0
        if equal := Counter(row.values for row in source) & Counter(row.values for row in stored):
            source = _remove_rows(source, equal)
            stored = _remove_rows(stored, equal)
            seen = {*seen, *equal}

        # A copy that merges keys has one row for a key. If that has cancelled, all further rows were replaced by it.
        merged = len(source) if seen else len(source) - 1
        if is_keyed and copy.merges_keys and merged > 0:
            message = "a row was replaced by another one with the same key"
            self._layout.substitutes[Substitute("merged-row", "", message)] += merged
            source = source[merged:]

        has_source_key = is_keyed and bool(seen or source)
        for given, kept in itertools.zip_longest(source, reversed(stored)):
            if given and kept:
                self._add_difference("changed", given, kept, self._hash_columns(given, kept, compared))
            elif given:
                self._add_difference("missing", given, None)
            else:
                self._count_surplus_row(kept, seen, has_source_key=has_source_key)
            if kept:
                seen.add(kept.values)

    def _count_surplus_row(self, row: "_Row", seen: set[_Values], *, has_source_key: bool) -> None:
        """Judge a row that only the copy has. `seen`: the values of the copy's other rows with its key."""
        copy = self._copy
        if not copy.keeps_old_rows:
            self._add_difference("duplicate" if has_source_key else "extra", None, row)
        elif (copy.merges_keys and seen) or (self._has_versions and row.values in seen):
            self._add_difference("duplicate", None, row)
        elif seen:
            self.result.superseded += 1
        else:
            self.result.kept += 1
            if self.result.kept <= MAX_KEPT_KEYS:
                self.result.kept_keys.append(row.flatten_key())

    def _hash_columns(self, given: "_Row", kept: "_Row", compared: Sequence[int]) -> dict[str, tuple[int, int]]:
        """Return the columns that differ, with the hashes of both values."""
        pairs: dict[str, tuple[Any, Any]] = {}
        for index, first, second in zip(compared, given.values, kept.values, strict=True):
            if first == second:
                continue
            name = self._layout.comparers[index].name
            if name != OTHER_FIELDS:
                pairs[name] = first, second
            else:
                own, copied = (from_json(text[1:] or b"{}") for text in (first, second))
                pairs |= {name: (spell_json(own.get(name)), spell_json(copied.get(name))) for name in own | copied}
        return {name: (hash(first), hash(second)) for name, (first, second) in pairs.items() if first != second}

    def _add_difference(
        self, kind: DifferenceKind, given: "_Row | None", kept: "_Row | None", columns: dict[str, Any] | None = None
    ) -> None:
        result = self.result
        row = given or kept
        columns = columns or {}
        assert row is not None
        result.counts[kind] = result.counts.get(kind, 0) + 1
        for name in columns:
            result.columns[name] = result.columns.get(name, 0) + 1

        if len(result.differences) < self._limit:
            values = [side and sorted(filter(None, side.values)) for side in (given, kept)]
            digest = hashlib.blake2b(repr(values).encode(), digest_size=8).hexdigest()
            result.differences.append(RowDifference(kind, row.flatten_key(), (*columns,), digest, (*columns.values(),)))


class _Row(NamedTuple):
    """A row in the form in which it is compared.

    `values`: from `FieldComparer.spell_column`, for each field that is compared.
    """

    key: dict[str, Any]
    values: _Values

    def flatten_key(self) -> dict[str, Any]:
        key = dict(self.key)
        return key | (key.pop(OTHER_FIELDS, None) or {})


def _remove_rows(rows: Sequence[_Row], counts: Counter[_Values]) -> list[_Row]:
    left = counts.copy()
    rest = []
    for row in rows:
        left[row.values] -= 1
        if left[row.values] < 0:
            rest.append(row)
    return rest


def _pair_rows(first: pa.Array, second: pa.Array) -> tuple[pa.Array, pa.Array]:
    """Return the places of the keys that both sides have. Of equal keys on one side, only the first is paired."""
    partners = pc.index_in(first, second)
    paired = pc.unique(partners.drop_null())
    return pc.index_in(paired, partners), paired


def _drop_rows(rows: pa.Table, indexes: pa.Array) -> pa.Table:
    return rows.filter(pc.invert(pc.is_in(pa.arange(0, len(rows)), indexes.cast(pa.int64()))))


def _ends_earlier(source: pa.Table, stored: pa.Table) -> bool:
    """Guess which side is behind. A wrong guess only sends more rows to the spill."""
    return bool(pc.less(source.column(0)[-1], stored.column(0)[-1]).as_py())
