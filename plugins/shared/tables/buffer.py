"""Buffers the batches that wait to be stored with their positions."""

from typing import Any

import msgspec

from collect_node.plugin import Position

MAX_BUFFERED_RECORDS = 10_000
"""A sink asks for a commit at this many records. Even a small record may take 2 KB of memory."""
MAX_BUFFERED_BYTES = 8_000_000
"""A sink also asks for a commit at this many bytes."""


class BufferedBatch(msgspec.Struct):
    """A batch that waits for its commit.

    `end`: the position of the batch. `writes`: the write operations for its records.
    """

    end: Position
    writes: list[Any]


class WriteBuffer:
    """Holds batches until they are stored.

    `merge_limit`: small batches are merged until they have this many records.
    """

    def __init__(self, merge_limit: int = 0) -> None:
        self._merge_limit = merge_limit
        self._batches: list[BufferedBatch] = []
        self._count = self._size = 0

    @property
    def full(self) -> bool:
        return self._count >= MAX_BUFFERED_RECORDS or self._size >= MAX_BUFFERED_BYTES

    def add(self, end: Position, writes: list[Any], size: int) -> None:
        fits = self._batches and 0 < len(self._batches[-1].writes) + len(writes) <= self._merge_limit
        if fits:
            self._batches[-1] = BufferedBatch(end, self._batches[-1].writes + writes)
        else:
            self._batches.append(BufferedBatch(end, writes))
        self._count += len(writes)
        self._size += size

    def take_batches(self) -> list[BufferedBatch]:
        """Remove and return all buffered batches."""
        batches = self._batches
        self._batches = []
        self._count = self._size = 0
        return batches
