"""The base classes of the formats whose records a generator yields in order: Avro, Excel and XML."""

import contextlib
import itertools
from abc import ABC, abstractmethod
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from collect_node._data.ordering import get_column
from collect_node.plugin import Record
from plugins.files.formats.json_types import TypedJsonReader
from plugins.files.reading.shards import Segment
from plugins.files.reading.source import (
    SAMPLE_RECORDS,
    FileOptions,
    FileOptionsT,
    FileSource,
    FilterFactory,
    ReadResult,
)

Items = Generator[tuple[Record | str, int], None, None]
"""Yields each record with its approximate size in bytes. For input that is left out, it yields the reason."""


class SequenceReader(TypedJsonReader, ABC):
    """Reads a format whose records a generator yields. Positions count the items of `_read_items`.

    One thread runs the generator from start to end, because lxml crashes if a parser moves between threads.
    """

    def __init__(self, segment: Segment, options: FileOptions, make_filter: FilterFactory | None = None) -> None:
        self._thread = ThreadPoolExecutor(1)
        self._is_reading = False
        super().__init__(segment, options, make_filter)

    def read_chunk(self, max_records: int, size: int) -> ReadResult:
        self._is_reading = True
        try:
            return self._thread.submit(super().read_chunk, max_records, size).result()
        finally:
            self._is_reading = False

    def close(self) -> None:
        """If the shard was cancelled during a read, the file is closed after that read."""
        self._thread.submit(super().close)
        self._thread.shutdown(wait=not self._is_reading)

    def _open_segment(self, segment: Segment, make_filter: FilterFactory | None) -> None:
        self._set_types(self._sample_field)
        if make_filter is not None:
            self.selection = make_filter(self._sample_field)
        self.position = segment.start or 0
        self._items = self._exit_stack.enter_context(contextlib.closing(self._read_items(self.position)))

    @abstractmethod
    def _read_items(self, start: int) -> Items:
        """Yield the items from a position on. Several calls may be active at the same time."""

    def _read_into_chunk(self, count: int, chunk: ReadResult) -> None:
        records = []
        for item, size in itertools.islice(self._items, count):
            self.position += 1
            chunk.scanned += 1
            chunk.size += size
            if not isinstance(item, str):
                records.append(item)
            elif self._reports_rejects:
                chunk.count_ignored_records(item)
        self._add_selected_records(records, chunk)

    def _sample_field(self, field: str) -> list[Any]:
        with contextlib.closing(self._read_items(0)) as items:
            records = (item for item, _ in items if not isinstance(item, str))
            return get_column(itertools.islice(records, SAMPLE_RECORDS), field)


class SequenceSource(FileSource[FileOptionsT]):
    """By default one shard reads a whole file."""

    counts_records = True
    has_types = True
    reads_in_thread = True

    def _samples_types(self) -> bool:
        return True

    def _split_segment(self, segment: Segment, size: float) -> list[Segment]:  # noqa: ARG002 -- it has no borders
        return [segment]
