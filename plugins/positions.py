"""Positions in sinks: how they are stored and compared, and the batches that wait to be stored with them."""

from typing import Any

import msgspec

from collect_node.plugin import Position

MOST = 10_000
"""A sink asks for a commit at this many records. Even a small record may take 2 KB of memory."""
LARGE = 8_000_000
"""A sink also asks for a commit at this many bytes."""


def encode_position(position: Position) -> str:
    """Encode a position or a cursor as JSON. Equal values give equal text, so a server can compare them."""
    return msgspec.json.encode(position, order="deterministic").decode()


def is_same_position(first: Position, second: Position) -> bool:
    """Tell whether a sink would store two positions as the same text. Unlike in Python, 1, 1.0 and true differ."""
    return encode_position(first) == encode_position(second)


class Step(msgspec.Struct):
    """`end`: the position of the batch. `writes`: the write operations for its records."""

    end: Position
    writes: list[Any]


class Steps:
    """`joined`: small batches are merged into steps of at most this many records."""

    def __init__(self, joined: int = 0) -> None:
        self._joined = joined
        self._waiting: list[Step] = []
        self._count = self._size = 0

    @property
    def full(self) -> bool:
        return self._count >= MOST or self._size >= LARGE

    def add(self, end: Position, writes: list[Any], size: int) -> None:
        fits = self._waiting and 0 < len(self._waiting[-1].writes) + len(writes) <= self._joined
        self._waiting.append(Step(end, self._waiting.pop().writes + writes if fits else writes))
        self._count += len(writes)
        self._size += size

    def take(self) -> list[Step]:
        """Remove and return all waiting steps."""
        waiting, self._waiting = self._waiting, []
        self._count = self._size = 0
        return waiting
