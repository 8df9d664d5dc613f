"""The batches that a sink keeps until the next commit. Each is stored together with its position."""

from typing import Any

import msgspec

from plugins.api import Position

MOST = 10_000
"""Records. With so many a sink asks for a commit. A small one may take 2 KB of memory."""
LARGE = 8_000_000
"""Bytes that do the same."""


class Step(msgspec.Struct):
    """`end`: the position of the batch. `writes`: what becomes of its records."""

    end: Position
    writes: list[Any]


class Steps:
    """`joined`: small batches become one step of at most so many records."""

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
        """All of them. None is left."""
        waiting, self._waiting = self._waiting, []
        self._count = self._size = 0
        return waiting
