"""Sums per time step. The oldest steps are dropped."""

from collections.abc import Sequence
from operator import add

import msgspec


class Ring(msgspec.Struct):
    """`step`: seconds. `length`: steps that are kept. `sums`: steps since 1970 -> a sum for each series."""

    step: int
    length: int
    sums: dict[int, list[int]] = {}

    def add(self, at: float, amounts: Sequence[int]) -> None:
        number = int(at // self.step)
        if number not in self.sums:
            self.sums = {known: sums for known, sums in self.sums.items() if known >= number - self.length}
        self.sums[number] = list(map(add, self.sums.get(number, [0] * len(amounts)), amounts))
