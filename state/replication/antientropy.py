"""Decides which replicas are compared, how often, and what they must send each other to become equal.

Replicas compare digests, then heads, then send the missing envelopes. Only sequence numbers per author are
compared. CRDT state vectors and diffs are never used, because they mix authors and hide or drop pending
updates.

Near peers (same region) are compared twice a second, so that replicas are equal within one second. Far peers
(other regions) are compared every few seconds, so that changes travel in one batch. After a partition or a
restart a far peer is compared as often as a near one, until a comparison shows that nothing is missing here.

The copy of a slot in another region is compared with several replicas, but it asks only one of them for missing
data (`SyncSchedule.asks`). So each envelope crosses the wide area once. If that replica does not deliver, the
next comparison asks another. The same rule applies to a replica that this node considers dead. After a partition its
delayed digests arrive all at once, before the news that it is alive, and each would request everything again.
"""

import hashlib
from collections.abc import Container, Iterable, Mapping, Sized
from typing import NamedTuple, Protocol

from gossip.identity import NodeId
from sharding.placement import Placement
from state.envelope import Writer
from state.ledger import Ledger

NEAR_INTERVAL = 0.5
"""Seconds between digests to each near peer; replicas should be equal within a second."""
FAR_INTERVAL = 5.0
"""Seconds between digests to each far peer. Longer: larger batches that compress better, but an older copy."""
NEAR_BASE = 3.0
"""Seconds between two offers of one slot's snapshot to a near peer. It takes a while to arrive."""
FAR_BASE = 15.0
"""The same for a far peer, where it takes longer. Messages arrive in order, so repeating an offer too early
only costs traffic. Repeating it late delays a transfer that was cut off.
"""
PATIENCE = 3.0
"""Seconds to wait for a far peer's answer about a slot before another peer is asked."""


class SyncSchedule:
    """near: live nodes of this region. far: live nodes of other regions."""

    def __init__(self, me: NodeId, far_interval: float = FAR_INTERVAL) -> None:
        self.me = me
        self.far: frozenset[NodeId] = frozenset()
        self.near: frozenset[NodeId] = frozenset()
        self._interval = far_interval
        self._next_near = 0.0
        self._next_far: dict[NodeId, float] = {}
        self._asked: dict[int, tuple[NodeId, float]] = {}

    def members(self, live: frozenset[NodeId], far: frozenset[NodeId], now: float) -> None:
        """The live nodes changed. New nodes are compared at once."""
        fresh = live - self.near - self.far
        self.near, self.far = live - far, far
        self._next_far = {node: at for node, at in self._next_far.items() if node in far - fresh}
        self._asked = {slot: (node, at) for slot, (node, at) in self._asked.items() if node in far}
        if fresh - far:
            self._next_near = min(self._next_near, now)

    def due(self, live: Iterable[NodeId], synced: Container[NodeId], now: float) -> list[NodeId]:
        """The peers that should get a digest now. synced: peers that this node has been in sync with."""
        near = now >= self._next_near
        if near:
            self._next_near = now + NEAR_INTERVAL
        found = []
        for peer in sorted(live):
            if peer == self.me:
                continue
            if peer not in self.far:
                if near:
                    found.append(peer)
            elif now >= self._next_far.get(peer, now):
                self._next_far[peer] = now + (self._interval if peer in synced else NEAR_INTERVAL)
                found.append(peer)
        return found

    def asks(self, peer: NodeId, slot: int, now: float) -> bool:
        """Returns True if this peer should be asked for missing data of the slot.

        A near peer is always asked. Other peers are not asked while an answer about this slot is outstanding.
        """
        if peer in self.near:
            return True
        if now < self._asked.get(slot, (peer, 0.0))[1]:
            return False
        self._asked[slot] = (peer, now + PATIENCE)
        return True

    def answered(self, peer: NodeId, slot: int) -> None:
        """The peer has sent envelopes of the slot."""
        if self._asked.get(slot, ("", 0.0))[0] == peer:
            del self._asked[slot]

    def base_interval(self, peer: NodeId) -> float:
        """Seconds between two offers of a snapshot to this peer."""
        return FAR_BASE if peer in self.far else NEAR_BASE


class Slots(NamedTuple):
    """both: slots that this node and the peer should hold. strays: slots that the peer replicates and this node
    still holds.
    """

    both: list[int]
    strays: list[int]


class _Held(Iterable[int], Sized, Protocol):
    """The slots held here. Their number only grows."""


class Overlap:
    """Finds the slots that this node and a peer both hold. Each digest needs them, but they change only with
    the placement or when this node gets a new slot. So the result is cached.
    """

    def __init__(self, me: NodeId) -> None:
        self._me = me
        self._of: tuple[Placement | None, int] = (None, 0)
        self._found: dict[NodeId, Slots] = {}

    def of(self, peer: NodeId, placement: Placement, held: _Held) -> Slots:
        if self._of[0] is not placement or self._of[1] != len(held):
            self._of = placement, len(held)
            self._found.clear()
        if peer not in self._found:
            holders, owners, me = placement.holders, placement.owners, self._me
            self._found[peer] = Slots(
                [slot for slot in held if me in holders(slot) and peer in holders(slot)],
                [slot for slot in held if me not in holders(slot) and peer in owners(slot)],
            )
        return self._found[peer]


def digests(ledgers: Mapping[int, Ledger], slots: Iterable[int]) -> dict[int, bytes]:
    """Slot -> 8-byte hash, for the slots that have data."""
    return {slot: ledger.hash for slot in slots if (ledger := ledgers.get(slot)) is not None and ledger.heads}


def root(slot_digests: Mapping[int, bytes]) -> bytes:
    """16 bytes over the digests of all given slots."""
    parts = [slot.to_bytes(2 if slot < 1 << 16 else 8) + slot_digests[slot] for slot in sorted(slot_digests)]
    return hashlib.blake2b(b"".join(parts), digest_size=16).digest()


def missing(mine: Mapping[Writer, int], theirs: Mapping[Writer, int]) -> list[tuple[Writer, int, int]]:
    """`(author, first, last)`: the envelopes that I have and they lack, by author."""
    return sorted(
        (author, theirs.get(author, 0) + 1, head) for author, head in mine.items() if head > theirs.get(author, 0)
    )


def lacks(mine: Mapping[Writer, int], theirs: Mapping[Writer, int]) -> bool:
    """Returns True if they have an envelope that I lack."""
    return any(head > mine.get(author, 0) for author, head in theirs.items())
