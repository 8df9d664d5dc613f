"""Decides which replicas are compared, how often, and what they must send each other to become equal.

Replicas compare digests, then heads, then send the missing envelopes. Only sequence numbers per author are
compared. CRDT state vectors and diffs are never used, because they mix authors and hide or drop pending
updates.

Near peers (same region) are compared twice a second, so that replicas are equal within one second. Far peers
(other regions) are compared every few seconds, so that changes travel together. After a partition or a
restart a far peer is compared as often as a near one, until a comparison shows that nothing is missing here.

The copy of a slot in another region is compared with several replicas, but it asks only one of them for missing
data (`SyncSchedule.should_request_slot`). So each envelope crosses the wide area once. If that replica does not
deliver, the next comparison asks another. The same rule applies to a replica that this node considers dead. After a
partition its delayed digests arrive all at once, before the news that it is alive, and each would request everything
again.
"""

import hashlib
from collections.abc import Collection, Container, Iterable, Mapping
from typing import NamedTuple

from gossip.identity import NodeId
from sharding.placement import Placement
from state.envelope import Writer
from state.ledger import Ledger

NEAR_INTERVAL = 0.5
"""Seconds between digests to each near peer; replicas should be equal within a second."""
FAR_INTERVAL = 5.0
"""Seconds between digests to each far peer. Longer: larger messages that compress better, but an older copy."""
NEAR_SNAPSHOT_INTERVAL = 3.0
"""Seconds between two offers of one slot's snapshot to a near peer. It takes a while to arrive."""
FAR_SNAPSHOT_INTERVAL = 15.0
"""The same for a far peer, where it takes longer. Messages arrive in order, so repeating an offer too early
only costs traffic. Repeating it late delays a transfer that was cut off.
"""
FAR_REPLY_TIMEOUT = 3.0
"""Seconds to wait for a far peer's answer about a slot before another peer is asked."""
CATCH_UP_REPLY_TIMEOUT = 15.0
"""The same for a peer that this node has not been in sync with since a partition or a start. The request and its
answer then wait behind a backlog, on a connection that has backed off. A second request would fetch everything twice.
"""
REPLY_GAP = 1.0
"""Seconds to wait for more envelopes of a slot after some have arrived, because an answer may fill several messages."""


class SyncSchedule:
    """Decides when each peer gets a digest, and which peer is asked for the missing data of a slot.

    near: live nodes of this region. far: live nodes of other regions.
    """

    def __init__(self, me: NodeId, far_interval: float = FAR_INTERVAL) -> None:
        self.me = me
        self.far: frozenset[NodeId] = frozenset()
        self.near: frozenset[NodeId] = frozenset()
        self._interval = far_interval
        self._next_near = 0.0
        self._next_far: dict[NodeId, float] = {}
        self._pending_requests: dict[int, tuple[NodeId, float]] = {}
        """Slot -> the peer that was asked for it, and until when its answer is awaited."""

    def update_members(self, live: frozenset[NodeId], far: frozenset[NodeId], now: float) -> None:
        """Record the live nodes. New nodes are compared at once."""
        joined = live - self.near - self.far
        departed = (self.near | self.far) - live
        self.near = live - far
        self.far = far
        self._next_far = {node: due_at for node, due_at in self._next_far.items() if node in far - joined}
        self.forget_requests(departed)
        if joined - far:
            self._next_near = min(self._next_near, now)

    def take_due_peers(self, live: Iterable[NodeId], synced: Container[NodeId], now: float) -> list[NodeId]:
        """Return the peers that should get a digest now. synced: peers that this node has been in sync with."""
        is_near_due = now >= self._next_near
        if is_near_due:
            self._next_near = now + NEAR_INTERVAL

        peers = []
        for peer in sorted(set(live) - {self.me}):
            if peer not in self.far:
                if is_near_due:
                    peers.append(peer)
            elif now >= self._next_far.get(peer, now):
                self._next_far[peer] = now + (self._interval if peer in synced else NEAR_INTERVAL)
                peers.append(peer)
        return peers

    def should_request_slot(self, peer: NodeId, slot: int, synced: Container[NodeId], now: float) -> bool:
        """Return True if this peer should be asked for missing data of the slot.

        A near peer is always asked. Other peers are not asked while an answer about this slot is outstanding.
        synced: peers that this node has been in sync with.
        """
        if peer in self.near:
            return True
        if now < self._pending_requests.get(slot, (peer, 0.0))[1]:
            return False
        self._pending_requests[slot] = (peer, now + (FAR_REPLY_TIMEOUT if peer in synced else CATCH_UP_REPLY_TIMEOUT))
        return True

    def on_response(self, peer: NodeId, slot: int, now: float) -> None:
        """Record that the peer has sent envelopes of the slot."""
        if self._pending_requests.get(slot, ("", 0.0))[0] == peer:
            self._pending_requests[slot] = (peer, now + REPLY_GAP)

    def on_snapshot(self, slot: int) -> None:
        """Record that a snapshot of the slot has arrived, so that what follows it can be requested."""
        self._pending_requests.pop(slot, None)

    def forget_requests(self, peers: Container[NodeId]) -> None:
        """Expect no further answers from these peers."""
        self._pending_requests = {
            slot: (peer, deadline) for slot, (peer, deadline) in self._pending_requests.items() if peer not in peers
        }

    def get_snapshot_interval(self, peer: NodeId) -> float:
        """Return the seconds between two offers of a snapshot to this peer."""
        return FAR_SNAPSHOT_INTERVAL if peer in self.far else NEAR_SNAPSHOT_INTERVAL


class SharedSlots(NamedTuple):
    """The slots that this node compares with one peer.

    both: slots that this node and the peer should hold.
    strays: slots that the peer replicates and this node still holds.
    """

    both: list[int]
    strays: list[int]


class SharedSlotCache:
    """Finds the slots that this node and a peer both hold. Each digest needs them, but they change only with
    the placement or when this node gets a new slot. So the result is cached.
    """

    def __init__(self, me: NodeId) -> None:
        self._me = me
        self._cache_key: tuple[Placement | None, int] = (None, 0)
        self._by_peer: dict[NodeId, SharedSlots] = {}

    def get(self, peer: NodeId, placement: Placement, local_slots: Collection[int]) -> SharedSlots:
        """Return the shared slots. `local_slots`: the slots held here; their number only grows."""
        if self._cache_key[0] is not placement or self._cache_key[1] != len(local_slots):
            self._cache_key = placement, len(local_slots)
            self._by_peer.clear()
        if peer not in self._by_peer:
            holders = placement.get_holders
            owners = placement.get_replicas
            me = self._me
            held = [slot for slot in local_slots if me in holders(slot) and peer in holders(slot)]
            strays = [slot for slot in local_slots if me not in holders(slot) and peer in owners(slot)]
            self._by_peer[peer] = SharedSlots(held, strays)
        return self._by_peer[peer]


def collect_digests(ledgers: Mapping[int, Ledger], slots: Iterable[int]) -> dict[int, bytes]:
    """Return the 8-byte hash of each slot that has data."""
    return {slot: ledger.hash for slot in slots if (ledger := ledgers.get(slot)) is not None and ledger.heads}


def hash_digests(slot_digests: Mapping[int, bytes]) -> bytes:
    """Hash the digests of all given slots to one root of 16 bytes."""
    parts = [slot.to_bytes(2 if slot < 1 << 16 else 8) + slot_digests[slot] for slot in sorted(slot_digests)]
    return hashlib.blake2b(b"".join(parts), digest_size=16).digest()


def find_missing_ranges(
    local_heads: Mapping[Writer, int], peer_heads: Mapping[Writer, int]
) -> list[tuple[Writer, int, int]]:
    """Return `(author, first, last)` for the envelopes that this node has and the peer lacks."""
    return sorted(
        (author, peer_heads.get(author, 0) + 1, head)
        for author, head in local_heads.items()
        if head > peer_heads.get(author, 0)
    )


def is_behind_peer(local_heads: Mapping[Writer, int], peer_heads: Mapping[Writer, int]) -> bool:
    """Check whether the peer has an envelope that this node lacks."""
    return any(head > local_heads.get(author, 0) for author, head in peer_heads.items())
