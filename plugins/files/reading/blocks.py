"""Reads text formats as Arrow tables, a block of whole records at a time.

The row path is the reference. A block becomes a table only if the rows would have the same values and no dead letter.
Any other block is read as rows. Both paths use the same positions, and where a batch ends depends only on where it
starts.
"""

import sys
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING

from collect_node._data import types
from collect_node.plugin import Record
from plugins.files.reading.source import ReadResult, SegmentReader

if TYPE_CHECKING:
    import pyarrow as pa

TABLE_BLOCK_BYTES = 1 << 19
"""Bytes that are parsed together. One doubtful line sends that many to the row path."""
MIN_TABLE_BYTES = 1 << 13
"""Fewer bytes are read faster as rows."""
MIN_IMPORT_BYTES = 1 << 18
"""Fewer bytes are not worth importing pyarrow, which takes 0.2 seconds and 40 MB."""
MAX_ROWS = 4000
"""Records of a batch on the row path. With many different fields, a sink needs memory for each field of each."""
MIN_TABLE_RECORDS = 100
"""Smaller batches are read faster as rows."""


class BlockReader(SegmentReader, ABC):
    """Subclasses implement `_peek_bytes`, `_parse_block` and `_skip_block`."""

    def read_chunk(self, max_records: int, size: int) -> ReadResult:
        if not self.columnar:
            return super().read_chunk(max_records, size)
        chunk = ReadResult()
        if not self._read_tables(max_records, size, chunk):
            self._mean_record_bytes = TABLE_BLOCK_BYTES / 16  # an estimate from earlier chunks would move the end
            chunk = self._read_rows(min(max_records, MAX_ROWS), min(size, TABLE_BLOCK_BYTES))
            self._convert_integers(chunk.records)
        return chunk

    def _read_tables(self, max_records: int, size: int, chunk: ReadResult) -> bool:
        """Read blocks until the chunk is full or a block is doubtful. Returns False if the first one is."""
        if max_records < MIN_TABLE_RECORDS or not self._can_parse_blocks():
            return False

        # `_end` is set only if positions count records. They are byte offsets in a plain file.
        limit = max_records if self._end is None else min(max_records, self._end - self.position)
        tables: list[pa.Table] = []
        while chunk.scanned < limit and size - chunk.size >= min(MIN_TABLE_BYTES, size):
            wanted = min(size - chunk.size, TABLE_BLOCK_BYTES)
            data = self._peek_bytes(max(wanted, MIN_IMPORT_BYTES))
            # A small input is read faster as rows.
            if not tables and len(data) < (MIN_TABLE_BYTES if "pyarrow" in sys.modules else MIN_IMPORT_BYTES):
                break

            block = cut_lines(data, wanted, limit - chunk.scanned)
            if not block:
                break
            parsed = self._parse_block(block)
            if parsed.table is None:
                break
            if tables and tables[0].schema != parsed.table.schema:
                break

            self._skip_block(parsed.size)
            self.position += parsed.size if self._input_file.is_plain else parsed.scanned
            chunk.size = chunk.size + parsed.size
            chunk.scanned = chunk.scanned + parsed.scanned
            chunk.dropped += parsed.dropped
            tables.append(parsed.table)

        if tables:
            from pyarrow import concat_tables

            chunk.table = concat_tables(tables)
        return bool(tables)

    def _convert_integers(self, records: list[Record]) -> None:
        """Turn the integers of float fields into floats, as in a table."""
        for name in (field.name for field in self.schema.fields if field.type == types.FLOAT64):
            for record in records:
                if type(value := record.get(name)) is int and abs(value) <= 2**53:
                    record[name] = float(value)

    def _build_block_result(self, table: "pa.Table", size: int) -> ReadResult:
        """Return the rows that the segment selects from the table of a block with `size` bytes."""
        result = ReadResult(scanned=table.num_rows, size=size)
        self._set_selected_table(table, result)
        return result

    @abstractmethod
    def _can_parse_blocks(self) -> bool:
        """Check whether the options and the file allow tables at all."""

    @abstractmethod
    def _peek_bytes(self, size: int) -> bytes:
        """Return the next whole lines without consuming them: at least `size` bytes, or all that are left."""

    @abstractmethod
    def _parse_block(self, block: bytes) -> ReadResult:
        """Parse the whole records at the start of a block. The result has no table if there is any doubt."""

    @abstractmethod
    def _skip_block(self, size: int) -> None:
        """Consume the first bytes of those that `_peek_bytes` has just returned."""


def cut_lines(data: bytes, size: int, max_lines: int) -> bytes:
    """Return the first lines of a text, up to `size` bytes and `max_lines` lines."""
    block = data if len(data) <= size else data[: data.rfind(b"\n", 0, size) + 1]
    if len(block) <= max_lines or count_lines(block) <= max_lines:
        return block
    return block[: len(block) - len(block.split(b"\n", max_lines)[-1])]


def count_lines(block: bytes) -> int:
    """Count the lines, including a last one without a line end. `bytes.count` takes ten times as long."""
    return len(block) - len(block.replace(b"\n", b"")) + (block[-1:] not in (b"", b"\n"))
