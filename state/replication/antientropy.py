"""Decides which replicas are compared, how often, and what they must send each other to become equal.

Replicas compare digests, then heads, then send the missing envelopes. Only sequence numbers per author are
compared. CRDT state vectors and diffs are never used, because they mix authors and hide or drop pending
updates.

A peer is *confirmed* while the last digest from it equals this node's root over the slots that both hold. So any change
of such a slot ends that, whoever wrote it. An unconfirmed near peer (same region) gets a digest twice a second, and is
asked to answer it. An unconfirmed far peer (another region) gets one every few seconds, so that changes travel
together. After a partition or a restart a far peer is compared as often as a near one, until a comparison shows that
nothing is missing here. Besides, a few peers get a digest in each round, in turn, so idle traffic does not grow with
the mesh.

That is enough for replicas of a region to be equal within one second. If two of them differ, one has changed since
they were last equal, and it sends digests until they are equal again. It need not be the author, which may have died.
A node that has started, returned or been frozen counts no peer as confirmed. Nothing is concluded from silence: only a
digest that arrives shows that a peer is in sync, or makes the staleness smaller.

A *stray* is a slot that this node still stores without being responsible for it. It is offered to its replicas with
every round, until no offer has shown a difference for a while. After that it goes with an occasional routine digest.

The copy of a slot in another region is compared with several replicas, but it asks only one of them for missing
data (`SyncSchedule.should_request_slot`). So each envelope crosses the wide area once. If that replica does not
deliver, the next comparison asks another. The same rule applies to a replica that this node considers dead. After a
partition its delayed digests arrive all at once, before the news that it is alive, and each would request everything
again.
"""

import hashlib
import math
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Container, Iterable, Mapping

from gossip.identity import NodeId
from sharding.placement import Placement
from state.envelope import Writer
from state.ledger import Ledger

NEAR_INTERVAL = 0.5
"""The seconds between two rounds of digests. The replicas in one region should be equal within a second."""
ROUTINE_DIGESTS = 5
"""How many peers get a digest in each round, even if nothing has changed.

A larger number means more idle traffic, but fresher knowledge of the other replicas in a large mesh.
"""
FAR_INTERVAL = 5.0
"""The shortest time between two digests to a peer in another region, in seconds.

It applies once this node has been in sync with that peer; until then `NEAR_INTERVAL` does. A longer time gives larger
messages that compress better, but the copy in that region is older.
"""
NEAR_SNAPSHOT_INTERVAL = 3.0
"""The seconds between two offers of a slot's snapshot to a peer in this region. A snapshot takes a while to arrive."""
FAR_SNAPSHOT_INTERVAL = 15.0
"""The seconds between two offers of a slot's snapshot to a peer in another region.

Messages arrive in order, so repeating an offer too early only costs traffic. Repeating it late delays a transfer that
was cut off.
"""
FAR_REPLY_TIMEOUT = 3.0
"""The seconds to wait for a slot's missing data from a peer in another region, before another peer is asked."""
CATCH_UP_REPLY_TIMEOUT = 15.0
"""The seconds to wait for a slot's missing data from a peer that has not been in sync since a partition or a start.

The request and its answer then wait behind a backlog, on a connection that has backed off. A second request would fetch
everything twice.
"""
REPLY_GAP = 1.0
"""Seconds to wait for more envelopes of a slot after some have arrived, because an answer may fill several messages."""
STRAY_ACTIVE_TIME = 15.0
"""For how many seconds a node offers its strays, the slots that it stores but no longer owns, in every round.

The handover that follows a join falls within this time, so the former replica learns who the new steward is.
"""
STRAY_INTERVAL = 20.0
"""The shortest time between two offers of stray slots to a peer once `STRAY_ACTIVE_TIME` is over, in seconds.

An offer lists each stray slot, so it costs much more than a digest.
"""


class SyncSchedule:
    """Decides when each peer gets a digest, and which peer is asked for the missing data of a slot.

    Attributes:
        near: The live nodes of this region.
        far: The live nodes of other regions.
        peers: All live nodes except this one, sorted.

    """

    def __init__(self, me: NodeId, far_interval: float = FAR_INTERVAL, routine_digests: int = ROUTINE_DIGESTS) -> None:
        self.me = me
        self.far: frozenset[NodeId] = frozenset()
        self.near: frozenset[NodeId] = frozenset()
        self.peers: list[NodeId] = []
        self._interval = far_interval
        self._routine_digests = routine_digests

        self.next_round_at = 0.0
        self._turn = 0
        """The peer that gets the next routine digest, counted from this node's place among the `peers`. So nodes that
        start together pick different peers, and no node goes without digests for long. `PeerRotation` would not do:
        nodes that all knew only the same seed at first would go on from it in step.
        """
        self._queued: set[NodeId] = set()
        self._next_far: dict[NodeId, float] = {}
        self._strays_active_until: dict[NodeId, float] = {}
        self._strays_offered_at: dict[NodeId, float] = {}
        self._pending_requests: dict[int, tuple[NodeId, float]] = {}
        """Slot -> the peer that was asked for it, and until when its answer is awaited."""

    def update_members(self, live: frozenset[NodeId], far: frozenset[NodeId], now: float) -> None:
        """Record the live nodes. New nodes are compared at once."""
        joined = live - self.near - self.far
        departed = (self.near | self.far) - live
        self.near = live - far
        self.far = far
        self.peers = sorted(live - {self.me})

        self._queued &= live
        self._next_far = {node: due_at for node, due_at in self._next_far.items() if node in far and node not in joined}
        self._strays_offered_at = {node: at for node, at in self._strays_offered_at.items() if node in live}
        self.forget_requests(departed)
        if joined:
            self.next_round_at = min(self.next_round_at, now)

    def start_round(self, urgent: Iterable[NodeId], now: float) -> None:
        """Queue a digest for the `urgent` peers, for those named in `activate_strays`, and for a few others in turn."""
        self.next_round_at = now + NEAR_INTERVAL
        self._strays_active_until = {peer: until for peer, until in self._strays_active_until.items() if now < until}
        self._queued.update(urgent, self._strays_active_until.keys() & self.peers)

        own_place = bisect_right(self.peers, self.me)
        for _ in range(min(self._routine_digests, len(self.peers))):
            self._queued.add(self.peers[(own_place + self._turn) % len(self.peers)])
            self._turn = (self._turn + 1) % len(self.peers)

    def take_due_peers(self, synced: Container[NodeId], now: float) -> list[NodeId]:
        """Remove and return the queued peers that get their digest now.

        Args:
            synced: The peers with which this node has been in sync since they appeared.

        """
        if not self._queued:
            return []
        peers = sorted(peer for peer in self._queued if now >= self._next_far.get(peer, now))
        self._queued.difference_update(peers)
        for peer in self.far.intersection(peers):
            self._next_far[peer] = now + (self._interval if peer in synced else NEAR_INTERVAL)
        return peers

    def activate_strays(self, peer: NodeId, now: float) -> None:
        """For `STRAY_ACTIVE_TIME`, offer the peer in every round its slots that this node stores but no longer owns."""
        self._strays_active_until[peer] = now + STRAY_ACTIVE_TIME

    def should_offer_strays(self, peer: NodeId, now: float) -> bool:
        """Decide whether the peer's next digest comes with an offer of its slots that this node no longer owns.

        If so, the offer is recorded as sent.
        """
        is_overdue = now >= self._strays_offered_at.get(peer, -math.inf) + STRAY_INTERVAL
        if not (is_overdue or peer in self._strays_active_until):
            return False
        self._strays_offered_at[peer] = now
        return True

    def should_request_slot(self, peer: NodeId, slot: int, synced: Container[NodeId], now: float) -> bool:
        """Decide whether to ask this peer for the missing data of a slot, and if so, note the request.

        A live peer in this region is always asked. Other peers are not asked while an answer about this slot is
        outstanding.

        Args:
            synced: The peers with which this node has been in sync since they appeared.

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


class SharedSlots:
    """Tracks which slots this node compares with each peer, and caches the root hash over them.

    A slot is *shared* with a peer if both nodes should hold it. It is a *stray* if this node stores it, but only the
    peer should. Add a slot to `changed` whenever its ledger gets new envelopes.
    """

    def __init__(self, me: NodeId, ledgers: Mapping[int, Ledger]) -> None:
        self.changed: set[int] = set()
        self._me = me
        self._ledgers = ledgers
        self._placement = Placement((), slots=1)
        self._shared: defaultdict[NodeId, dict[int, bytes]] = defaultdict(dict)
        """The digest of each shared slot, by peer. Reading it from each ledger would be slow on a busy node."""
        self._leaves: dict[int, bytes] = {}
        """The bytes that each slot adds to a root hash: its number and its digest."""
        self._strays: defaultdict[NodeId, set[int]] = defaultdict(set)
        self._roots: dict[NodeId, bytes] = {}
        self._peers_with_new_strays: set[NodeId] = set()

    def update_placement(self, placement: Placement) -> None:
        if placement is self._placement:
            return
        self._index_changes()
        old_strays = self._strays
        self._placement = placement
        self._shared = defaultdict(dict)
        self._strays = defaultdict(set)
        self._roots = {}

        for slot, ledger in self._ledgers.items():
            if ledger.heads:
                self._index_slot(slot)
        self._peers_with_new_strays.update(peer for peer, slots in self._strays.items() if slots - old_strays[peer])

    def get_root(self, peer: NodeId) -> bytes:
        """Return the hash over the slots that are shared with the peer."""
        self._index_changes()
        if peer not in self._roots:
            leaves = b"".join(map(self._leaves.__getitem__, sorted(self._shared[peer])))
            self._roots[peer] = hashlib.blake2b(leaves, digest_size=16).digest()
        return self._roots[peer]

    def collect_shared(self, peer: NodeId) -> dict[int, bytes]:
        """Return the digests of the slots that are shared with the peer."""
        self._index_changes()
        return self._shared[peer].copy()

    def collect_strays(self, peer: NodeId) -> dict[int, bytes]:
        """Return the digests of the peer's slots that this node stores without being responsible for them."""
        self._index_changes()
        return collect_digests(self._ledgers, self._strays.get(peer, ()))

    def take_peers_with_new_strays(self) -> set[NodeId]:
        """Return the peers to which this node has new data to offer since the last call, and reset that set.

        Such data is in a *stray*: a slot that this node still stores, but that the peer should hold instead.
        """
        self._index_changes()
        peers = self._peers_with_new_strays
        self._peers_with_new_strays = set()
        return peers

    def _index_changes(self) -> None:
        while self.changed:
            self._peers_with_new_strays.update(self._index_slot(self.changed.pop()))

    def _index_slot(self, slot: int) -> tuple[NodeId, ...]:
        """Record a slot as shared or stray for each of its holders, and drop the cached root hashes that include it.

        Returns the slot's replicas if it is a stray, and otherwise nothing.
        """
        holders = self._placement.get_holders(slot)
        if self._me in holders:
            ledger = self._ledgers[slot]
            if not ledger.heads:
                return ()
            self._leaves[slot] = slot.to_bytes(2 if slot < 1 << 16 else 8) + ledger.hash
            for peer in holders:
                self._shared[peer][slot] = ledger.hash
                self._roots.pop(peer, None)
            return ()

        replicas = self._placement.get_replicas(slot)
        for peer in replicas:
            self._strays[peer].add(slot)
        return replicas


def collect_digests(ledgers: Mapping[int, Ledger], slots: Iterable[int]) -> dict[int, bytes]:
    """Return the 8-byte hash of each slot that has data."""
    return {slot: ledger.hash for slot in slots if (ledger := ledgers.get(slot)) is not None and ledger.heads}


def find_missing_ranges(
    local_heads: Mapping[Writer, int], peer_heads: Mapping[Writer, int]
) -> list[tuple[Writer, int, int]]:
    """Return `(author, first, last)` for the envelopes that this node has and the peer lacks.

    Both arguments map each author to the sequence number of its last envelope on that node.
    """
    return sorted(
        (author, peer_heads.get(author, 0) + 1, head)
        for author, head in local_heads.items()
        if head > peer_heads.get(author, 0)
    )


def is_behind_peer(local_heads: Mapping[Writer, int], peer_heads: Mapping[Writer, int]) -> bool:
    """Check whether the peer has an envelope that this node lacks."""
    return any(head > local_heads.get(author, 0) for author, head in peer_heads.items())
