"""Finds the keys that a copy has and its source lacks, in bounded memory and whatever the order of either side."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Sequence
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from collect_node._data import types
from collect_node._data.exact_json import from_json, to_json
from collect_node._data.values import to_json_value
from collect_node._plugin.copies import StoredCopy
from collect_node._plugin.data import list_batch_fields
from collect_node.plugin import Batch, Schema
from node.execution.row_comparison.comparison import MAX_LEVELS
from node.execution.row_comparison.layout import RowLayout
from node.execution.row_comparison.spill import PARTITIONS, Spill

KEYS_PER_CHUNK = 500
"""The keys that a sink looks up or deletes with one statement."""
MAX_HELD_BYTES = 2 << 20
"""Bytes of one set in memory. Hashing narrow keys needs about ten times as much; see tests/bench/growth.py."""
_SPELLING = "spelling"


class KeySets(contextlib.ExitStack):
    """Builds sets of keys that compare as `collect diff` compares them. Leaving the context deletes their files.

    Args:
        first: The first batch of the source's keys.
        copy: Has the types in which the sink stores them.
        key: The fields of the key.
        ignored: Further fields that the batches of the sink may have.

    """

    def __init__(self, first: Batch, copy: StoredCopy, key: Sequence[str], ignored: Sequence[str] = ()) -> None:
        super().__init__()
        names = set(map(str.lower, key))
        self._stored = tuple(field for field in copy.schema.fields if field.name.lower() in names)
        self._layout = RowLayout(first, replace(copy, schema=Schema(self._stored)), key, ignored)

        # The comparison takes the text "1.50" for the number 1.5, but the sink finds its row only by that text.
        kinds = {field.name.lower(): field.type.kind for field in self._stored}
        self._keeps_spelling = any(
            comparer.type.kind in ("decimal", "json") or comparer.type.kind != kinds.get(comparer.name.lower())
            for comparer in self._layout.comparers[: len(key)]
        )
        self._key = key

    @property
    def is_exact(self) -> bool:
        """Whether each key has one spelling in the sink. A collation or a rounding type can make two keys equal."""
        kinds = [field.type.kind for field in self._stored]
        compared = [comparer.type.kind for comparer in self._layout.comparers[: self._layout.key_count]]
        return len(kinds) == len(compared) and {*kinds, *compared} <= {*types.INTEGER_RANGES, "uuid"}

    def create_set(self) -> Spill:
        return self.enter_context(contextlib.closing(Spill(self._layout.spell_keys, max_bytes=MAX_HELD_BYTES)))

    def add_batch(self, keys: Spill, batch: Batch, *, is_source: bool) -> None:
        rows = self._layout.convert_batch(batch, is_source=is_source)
        rows = rows.select(range(2 * len(self._key)))  # a layout has two columns for each field
        if self._keeps_spelling:
            given = list_batch_fields(batch)
            folded = {name.lower(): name for name in given}
            names = [name if name in given else folded.get(name.lower(), name) for name in self._key]
            spellings = [to_json([to_json_value(record.get(name)) for name in names]) for record in batch.records]
            rows = rows.append_column(_SPELLING, pa.array(spellings, pa.binary()))
        keys.add_rows(rows)

    async def add_batches(self, keys: Spill, batches: AsyncGenerator[Batch, None], *, is_source: bool) -> None:
        async with contextlib.aclosing(batches):
            async for batch in batches:
                self.add_batch(keys, batch, is_source=is_source)

    async def subtract(self, keys: Spill, others: Spill) -> Spill:
        """Return the `keys` that are not among the `others`."""
        rest = self.create_set()
        async for rows in self._subtract_partition(keys, others, None, 0):
            rest.add_rows(rows)
        return rest

    async def _subtract_partition(
        self, keys: Spill, others: Spill, partition: int | None, level: int
    ) -> AsyncIterator[pa.Table]:
        """Subtract in memory if the `others` fit there. Otherwise divide both sets by the hash of their keys."""
        spell = self._layout.spell_keys
        if max(side.count_bytes(partition) for side in (keys, others)) <= MAX_HELD_BYTES or level == MAX_LEVELS:
            if tables := list(keys.read_rows(partition)):
                rows = pa.concat_tables(tables)
                known = pa.concat_tables([rows.slice(0, 0), *others.read_rows(partition)])
                yield rows.filter(pc.invert(pc.is_in(spell(rows), spell(known))))
            await asyncio.sleep(0)
            return

        with contextlib.ExitStack() as stack:
            if partition is not None:  # a whole set has been divided while it was written
                keys, others = (stack.enter_context(self._divide(side, partition, level)) for side in (keys, others))
            keys.write_rows()
            others.write_rows()
            for number in range(PARTITIONS):
                async for rows in self._subtract_partition(keys, others, number, level + 1):
                    yield rows

    @contextlib.contextmanager
    def _divide(self, keys: Spill, partition: int, level: int) -> Iterator[Spill]:
        with contextlib.closing(Spill(self._layout.spell_keys, level, max_bytes=MAX_HELD_BYTES)) as parts:
            for rows in keys.read_rows(partition):
                parts.add_rows(rows)
            yield parts

    def spell_keys(self, keys: Spill) -> Iterator[list[bytes]]:
        """Yield chunks of bytes that are equal exactly if the keys are, also in a later run with the same types."""
        for rows in keys.read_rows():
            yield self._layout.spell_keys(rows).to_pylist()

    def list_chunks(self, keys: Spill) -> Iterator[list[tuple[Any, ...]]]:
        """Yield the keys in their JSON form, up to `KEYS_PER_CHUNK` at a time."""
        for rows in keys.read_rows():
            for start in range(0, len(rows), KEYS_PER_CHUNK):
                yield self._list_keys(rows.slice(start, KEYS_PER_CHUNK))

    def _list_keys(self, rows: pa.Table) -> list[tuple[Any, ...]]:
        if self._keeps_spelling:
            return [tuple(from_json(text)) for text in rows[_SPELLING].to_pylist()]
        layout = self._layout
        comparers = enumerate(layout.comparers[: layout.key_count])
        return list(
            zip(
                *(comparer.list_json_values(layout.get_pair(rows, index)) for index, comparer in comparers), strict=True
            )
        )
