"""Decides how `NaN`, `Infinity` and `-Infinity` in JSON and JSON Lines files reach the sinks.

JSON has no such numbers, but Python writes them. They stay floats if all sinks store types. Otherwise, and inside lists
and objects, they become the texts "nan", "inf" and "-inf" and are counted, because an encoder would write null.
"""

import collections
from typing import Any

import msgspec

from collect_node._data.values import count_special_numbers, to_json_value
from collect_node.plugin import Batch, CollectContext, Record
from plugins.files.formats.json_types import TypedJsonReader
from plugins.files.reading.source import FileOptionsT, FileSource, ReadResult, SegmentReader
from plugins.shared.records.json_batches import NOT_FINITE_AS_TEXT


def may_have_special_number(text: str) -> bool:
    """Check quickly whether JSON may have NaN or an infinity. The words may also be part of a string."""
    return "NaN" in text or "Infinity" in text


class _SpecialChunk(ReadResult):
    """Records that may have NaN or infinities. `keeps_floats`: whether the sinks take them as the value of a field."""

    keeps_floats: bool = False


class SpecialNumberReader(TypedJsonReader):
    """Marks the chunks that its source must search. Subclasses set `_has_special_numbers` as they read."""

    _has_special_numbers = False
    _keeps_floats = False

    def prepare_output(self, context: CollectContext) -> None:
        super().prepare_output(context)
        self._keeps_floats = context.accepts_columns

    def _read_rows(self, max_records: int, size: int) -> ReadResult:
        chunk = super()._read_rows(max_records, size)
        if not self._has_special_numbers:
            return chunk
        return _SpecialChunk(**msgspec.structs.asdict(chunk), keeps_floats=self._keeps_floats)


class SpecialNumberSource(FileSource[FileOptionsT]):
    """A source whose reader is a `SpecialNumberReader`."""

    def _build_batch(self, chunk: ReadResult, start: Any, end: Any, label: str, reader: SegmentReader) -> Batch:
        batch = super()._build_batch(chunk, start, end, label, reader)  # the cursor must not see the texts
        if isinstance(chunk, _SpecialChunk):
            for name, count in _spell_numbers(chunk.records, keeps_floats=chunk.keeps_floats).items():
                self.context.count_changed_values(name, NOT_FINITE_AS_TEXT, count)
        return batch


def _spell_numbers(records: list[Record], *, keeps_floats: bool) -> collections.Counter[str]:
    """Replace NaN and the infinities by texts, in place. Returns their number in each field."""
    searched = (dict, list) if keeps_floats else (dict, list, float)
    counts = collections.Counter[str]()
    for record in records:
        for name, value in record.items():
            if isinstance(value, searched) and (count := count_special_numbers(value)):
                record[name] = to_json_value(value)
                counts[name] += count
    return counts
