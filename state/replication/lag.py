"""Tracks how far this node lags behind the other replicas, and whether it has caught up after losing contact.

`ReplicationLag` counts the envelopes that other replicas have and this node lacks, and measures how long ago it lacked
none. `CatchUpTracker` tracks whether this node has received what another replica wrote while the two had no contact.

Contact is lost with a node while gossip considers it dead, and with all nodes while this process is frozen: it
wakes up with its old list of members. Messages that were in flight may then claim that both sides are equal. So
such claims do not count for the first `SETTLE_TIME` seconds.
"""

from collections.abc import Iterable, Mapping

from gossip.identity import NodeId
from state.envelope import Writer
from state.replication.antientropy import NEAR_INTERVAL
from state.replication.replicator import Replicator

REPORT_TTL = 3.0
"""Seconds for which a replica's report of its last sequence numbers (`Heads`) counts. Equal replicas send none."""


class ReplicationLag:
    """Measures how far this node lags, from the sequence numbers that replicas exchange when their digests differ."""

    def __init__(self, replicator: Replicator) -> None:
        self._replicator = replicator
        self._reports: dict[NodeId, tuple[float, int]] = {}
        """Node -> when it last sent its heads, and how many of its envelopes this node lacked then."""
        self._digest_at: dict[NodeId, float] = {}
        self._current_at: dict[NodeId, float] = {}
        """For each other node, the latest time up to which this node is known to have all of that node's data."""

    def record_digest(self, sender: NodeId, now: float) -> None:
        """Record that a peer's digest has arrived.

        If no envelope is missing, this node now has everything that the peer had when it sent its previous digest.
        """
        reported_at, missing = self._reports.get(sender, (now, 0))
        is_behind = missing > 0 and now - reported_at < REPORT_TTL
        if sender in self._replicator.synced and not is_behind:
            # A first digest that is equal needs no second one, which in a large mesh comes much later.
            self._current_at[sender] = self._digest_at.get(sender, now - NEAR_INTERVAL)
        self._digest_at[sender] = now

    def measure_staleness(self, peers: Iterable[NodeId], now: float) -> float | None:
        """Return the seconds since this node last had the writes of all these peers. None if it never had."""
        oldest = now
        for peer in peers:
            if peer not in self._current_at:
                return None
            oldest = min(oldest, self._current_at[peer])
        return now - oldest

    def record_heads(self, sender: NodeId, slots: Mapping[int, Mapping[str, int]], now: float) -> None:
        """Record how many envelopes this node lacks, given the last sequence numbers that another replica has."""
        ledgers = self._replicator.ledgers
        placement = self._replicator.placement
        missing = 0
        for slot, peer_heads in slots.items():
            if not placement.is_valid_slot(slot) or self._replicator.me not in placement.get_replicas(slot):
                continue
            local_heads: Mapping[Writer, int] = ledgers[slot].heads if slot in ledgers else {}
            for author, seq in peer_heads.items() - local_heads.items():
                missing += max(0, seq - local_heads.get(Writer(author), 0))
        self._reports[sender] = (now, missing)

    def count_missing_envelopes(self, now: float) -> int:
        """Return the number of envelopes that this node lacks, by the largest recent report of one replica."""
        return max(
            (count for reported_at, count in self._reports.values() if now - reported_at < REPORT_TTL), default=0
        )


STALL_THRESHOLD = 1.2
"""After this many seconds without an event, this process counts as having been frozen.

Others may have declared it dead meanwhile. The time spans several ticks.
"""
SETTLE_TIME = 0.5
"""For how many seconds after regaining contact an equal digest is not trusted, because it may be an old message."""
CATCH_UP_TIMEOUT = 10.0
"""The seconds after which this node stops waiting to catch up with a replica.

A replica that writes all the time may never be quite equal.
"""
CATCH_UP_AWAKE_TIMEOUT = 30.0
"""The seconds of running time, not counting stalls, after which this node stops waiting to catch up with a replica.

Each stall restarts `CATCH_UP_TIMEOUT`. So without this limit, a process that stalls again and again would wait for
ever.
"""


class CatchUpTracker:
    """Tracks whether this node has caught up with each other node after losing contact.

    Args:
        synced: The nodes with which this node has been in sync since they appeared. The replicator adds to this set,
            and the tracker removes nodes whose messages may be old.

    """

    def __init__(self, synced: set[NodeId]) -> None:
        self._synced = synced
        self._since: dict[NodeId, float] = {}
        """When each live node appeared, or when this process woke up."""
        self._known: set[NodeId] = set()
        self._last_event_at: float | None = None
        self._settles_at = 0.0
        self._awake_seconds = 0.0
        """Seconds that this process has been running, without stalls."""
        self._waiting_since: dict[NodeId, float] = {}
        """The value of `_awake_seconds` when the wait for a node began."""

    def update_members(self, live: frozenset[NodeId], now: float) -> None:
        joined = live - self._since.keys()
        self._since = {node: self._since.get(node, now) for node in live}
        if joined & self._known:  # a node has returned, and old messages of it may still arrive
            self._settles_at = now + SETTLE_TIME
        self._start_waiting_for_nodes(joined)
        self._known |= live

    def advance_clock(self, now: float) -> None:
        """Detect whether the process was frozen since the last call. Call this before each event."""
        elapsed = 0.0 if self._last_event_at is None else now - self._last_event_at
        self._last_event_at = now
        self._awake_seconds += min(elapsed, STALL_THRESHOLD)
        if elapsed > STALL_THRESHOLD:
            self._since = dict.fromkeys(self._since, now)
            self._settles_at = now + SETTLE_TIME
            self._start_waiting_for_nodes(frozenset(self._since))

        # While old messages may still arrive, a comparison does not show that this node is in sync.
        if now < self._settles_at:
            self._synced -= {node for node, since in self._since.items() if now < since + SETTLE_TIME}

        if not self._synced.isdisjoint(self._waiting_since):
            self._waiting_since = {
                node: since for node, since in self._waiting_since.items() if node not in self._synced
            }

    def is_caught_up(self, node: NodeId, now: float) -> bool:
        """Return True if this node has caught up with the other one, or has waited long enough."""
        return (
            node in self._synced
            or now >= self._since.get(node, now) + CATCH_UP_TIMEOUT
            or self._awake_seconds >= self._waiting_since.get(node, self._awake_seconds) + CATCH_UP_AWAKE_TIMEOUT
        )

    def _start_waiting_for_nodes(self, nodes: frozenset[NodeId]) -> None:
        for node in nodes:
            self._waiting_since.setdefault(node, self._awake_seconds)
