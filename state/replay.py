"""Rebuilds the ledgers from the log at start, whatever the order of its records.

A repaired log has gaps, and records that were fetched again are at its end. An envelope that comes before an
earlier one of its author is held back until that one arrives, from later in the log or from a replica. Envelopes that
are still held back are safe on disk but not applied; `LogReplayer.list_gaps` lists them.

Invariant: the order of the records does not change the ledgers.
"""

from collections.abc import Callable
from typing import Generic, NamedTuple, TypeVar

from state import envelope

LocationT = TypeVar("LocationT")
EnvelopeId = tuple[int, str, int]
"""`(slot, author, seq)` of an envelope."""


class LogGap(NamedTuple):
    """Describes envelopes in the log that cannot be applied, because an earlier one of their author is missing.

    Attributes:
        first: The sequence number of the first envelope that is held back.
        waiting: The number of envelopes that are held back.

    """

    slot: int
    author: str
    first: int
    waiting: int


class LogReplayer(Generic[LocationT]):
    """Applies the records of the log, so that each author's envelopes are applied in sequence.

    Args:
        load: Applies an encoded envelope and returns its id. It returns None if an earlier envelope is missing.
        keep: Called with the id and the location in the log of each envelope that was applied.

    """

    def __init__(
        self, load: Callable[[bytes], EnvelopeId | None], keep: Callable[[EnvelopeId, LocationT], None]
    ) -> None:
        self._load = load
        self._keep = keep
        self._deferred: dict[tuple[int, str], dict[int, tuple[bytes, LocationT]]] = {}

    def replay_record(self, data: bytes, location: LocationT) -> None:
        """Apply one envelope from the log, and then those that were waiting for it. Raises BadEnvelope.

        The envelope is held back instead if an earlier one of its author is missing.
        """
        if (name := self._load(data)) is None:
            item = envelope.decode_envelope(data)
            self._deferred.setdefault((item.slot, item.author), {})[item.seq] = (data, location)
            return
        self._keep(name, location)

        # Apply the envelopes that were waiting for this one.
        slot, author, seq = name
        deferred = self._deferred.get((slot, author), {})
        while (entry := deferred.pop(seq + 1, None)) is not None:
            data, location = entry
            if self._load(data) is None:
                break
            seq += 1
            self._keep((slot, author, seq), location)

    def release_deferred_envelopes(self, names: list[EnvelopeId]) -> list[bytes]:
        """Remove and return the held-back envelopes that directly follow these ones, in order.

        Call it after startup, when a replica has sent envelopes that fill a gap.
        """
        if not self._deferred:
            return []
        ready = []
        for slot, author, seq in names:
            deferred = self._deferred.get((slot, author), {})
            following = seq + 1
            while following in deferred:
                ready.append(deferred.pop(following)[0])
                following += 1
        return ready

    def list_deferred_locations(self) -> list[LocationT]:
        """Return the locations of the envelopes that are held back."""
        return [location for deferred in self._deferred.values() for _, location in deferred.values()]

    def list_gaps(self, head: Callable[[int, str], int]) -> list[LogGap]:
        """List the gaps that still hold envelopes back.

        Args:
            head: Returns the sequence number of the last applied envelope, given a slot and an author.

        """
        waiting = []
        for (slot, author), deferred in sorted(self._deferred.items()):
            if later := [seq for seq in deferred if seq > head(slot, author)]:
                waiting.append(LogGap(slot, author, min(later), len(later)))
        return waiting
