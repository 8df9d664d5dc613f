"""Rebuilds the ledgers from the log at start, whatever the order of its records.

A repaired log has gaps, and records that were fetched again are at its end. An envelope that comes before an
earlier one of its author is held back until that one arrives, from later in the log or from a replica. Envelopes that
are still held back are safe on disk but not applied; `Loader.behind` lists them.

Invariant: the order of the records does not change the ledgers.
"""

from collections.abc import Callable
from typing import Generic, NamedTuple, TypeVar

from state import envelope

Place = TypeVar("Place")
Name = tuple[int, str, int]
"""`(slot, author, seq)` of an envelope."""


class Behind(NamedTuple):
    """`waiting` envelopes of an author are held back because the one before sequence `first` is missing."""

    slot: int
    author: str
    first: int
    waiting: int


class Loader(Generic[Place]):
    """load: applies an envelope; returns None if an earlier one is missing (`Core.load`). keep: records where
    an applied envelope is stored.
    """

    def __init__(self, load: Callable[[bytes], Name | None], keep: Callable[[Name, Place], None]) -> None:
        self._load, self._keep = load, keep
        self._held: dict[tuple[int, str], dict[int, tuple[bytes, Place]]] = {}

    def record(self, data: bytes, place: Place) -> None:
        """Applies one record of the log, or holds it back. Raises BadEnvelope."""
        name = self._load(data)
        if name is None:
            item = envelope.decode(data)
            self._held.setdefault((item.slot, item.author), {})[item.seq] = (data, place)
            return
        self._keep(name, place)
        self._apply_held(name)

    def _apply_held(self, name: Name) -> None:
        slot, author, seq = name
        held = self._held.get((slot, author), {})
        while (found := held.pop(seq + 1, None)) is not None:
            data, place = found
            if self._load(data) is None:
                break
            seq += 1
            self._keep((slot, author, seq), place)

    def released(self, names: list[Name]) -> list[bytes]:
        """The envelopes, in order, that can be applied now that the named ones have arrived. For use after startup."""
        found = []
        for slot, author, seq in names if self._held else ():
            held = self._held.get((slot, author), {})
            following = seq + 1
            while following in held:
                found.append(held.pop(following)[0])
                following += 1
        return found

    def held(self) -> list[Place]:
        """The locations of the envelopes that are held back."""
        return [place for held in self._held.values() for _, place in held.values()]

    def behind(self, head: Callable[[int, str], int]) -> list[Behind]:
        """The envelopes that are held back beyond `head(slot, author)`."""
        waiting = []
        for (slot, author), held in sorted(self._held.items()):
            later = [seq for seq in held if seq > head(slot, author)]
            if later:
                waiting.append(Behind(slot, author, min(later), len(later)))
        return waiting
