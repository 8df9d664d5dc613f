"""Holds the rows that have found no equal yet. If they are many, they go into a temporary file, partitioned by key."""

import tempfile
from collections.abc import Callable, Iterator
from typing import IO

import pyarrow as pa
import pyarrow.compute as pc

from collect_node.plugin import Retryable

MAX_HELD_BYTES = 16 << 20
"""Bytes of rows in memory. A comparison has up to six spills in use at a time."""
PARTITION_BITS = 6
PARTITIONS = 1 << PARTITION_BITS


class Spill:
    """Tables of one schema. `level`: which bits of the hash of `spell_keys` choose the partition of a row."""

    def __init__(
        self, spell_keys: Callable[[pa.Table], pa.Array] | None, level: int = 0, *, max_bytes: int = 0
    ) -> None:
        self._max_bytes = max_bytes or MAX_HELD_BYTES
        self._spell_keys = spell_keys
        self._level = level
        self._held: list[pa.Table] = []
        self._held_bytes = 0
        self.rows = 0
        self._file: IO[bytes] | None = None
        self._blocks: dict[int, list[tuple[int, int]]] = {}
        """Partition -> the offsets and lengths of its tables in the file."""

    def add_rows(self, rows: pa.Table) -> None:
        if not rows.num_rows:
            return
        self._held.append(rows)
        self._held_bytes += rows.nbytes
        self.rows += rows.num_rows
        if self._held_bytes > self._max_bytes:
            self.write_rows()

    def write_rows(self) -> None:
        """Move the rows in memory into the file. Without `spell_keys` there is one partition."""
        if not self._held:
            return
        rows = pa.concat_tables(self._held).combine_chunks()
        self._held = []
        self._held_bytes = 0
        if self._spell_keys is None:
            self._write_block(0, rows)
            return

        hashes = pa.array(list(map(hash, self._spell_keys(rows).to_pylist())), pa.int64())
        numbers = pc.bit_wise_and(pc.shift_right(hashes, self._level * PARTITION_BITS), PARTITIONS - 1)
        order = pc.sort_indices(numbers)
        start = 0
        rows = rows.take(order)
        for group in pc.value_counts(numbers.take(order)).to_pylist():
            self._write_block(group["values"], rows.slice(start, group["counts"]))
            start += group["counts"]

    def _write_block(self, partition: int, rows: pa.Table) -> None:
        data = pa.BufferOutputStream()
        with pa.ipc.new_stream(data, rows.schema) as stream:
            stream.write_table(rows)
        try:
            self._file = self._file or tempfile.TemporaryFile()  # noqa: SIM115 -- see `close`
            offset = self._file.seek(0, 2)
            self._blocks.setdefault(partition, []).append((offset, self._file.write(data.getvalue())))
            self._file.flush()
        except OSError as error:
            raise Retryable(
                f"the comparison cannot write a temporary file in {tempfile.gettempdir()} ({error.strerror}); free "
                "some space there, or set TMPDIR to another folder",
                code="disk",
            ) from None

    def count_bytes(self, partition: int | None) -> int:
        numbers = self._blocks if partition is None else [partition]
        return self._held_bytes + sum(length for number in numbers for _, length in self._blocks.get(number, ()))

    def read_rows(self, partition: int | None = None) -> Iterator[pa.Table]:
        """Yield all rows, or those of one partition. The latter needs `write_rows` first."""
        for number in self._blocks if partition is None else [partition]:
            for offset, length in self._blocks.get(number, ()):
                assert self._file is not None
                self._file.seek(offset)
                yield pa.ipc.open_stream(self._file.read(length)).read_all()
        yield from self._held

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
