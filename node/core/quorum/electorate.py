"""Which nodes vote on a slot, and when a new electorate replaces the old ones."""

import hashlib
from collections.abc import Iterable, Mapping

from gossip.identity import NodeId
from node.core.protocol.leases import ElectorateList, ElectorateState
from sharding.placement import Candidate, Placement
from sharding.slots import DEFAULT_REGION, make_slot

MAX_ELECTORATES = 8
"""The most electorates in force at once. While this many wait for unreachable members, a node adds no new one. If all
members are reachable it adds one anyway, because two nodes with different newest electorates can only agree on a newer
one.
"""


class Electorate:
    """An immutable set of members, which determines the voters of every slot. `version`: a hash of all that the
    voters depend on.
    """

    def __init__(self, candidates: Iterable[Candidate], *, replicas: int, slots: int) -> None:
        self._slots = slots
        self._placement = Placement(candidates, replicas=replicas, slots=slots)
        self.candidates = self._placement.candidates
        self.members = frozenset(candidate.id for candidate in self.candidates)
        self.version = hashlib.blake2b(repr((self.to_list(), replicas, slots)).encode(), digest_size=8).digest()

    def get_voters(self, slot: int) -> tuple[NodeId, ...]:
        return self._placement.get_replicas(slot)

    def is_region_empty(self, slot: int) -> bool:
        """Check whether the slot's home region has no members, so that members of all regions vote."""
        return self._placement.is_region_empty(slot)

    def iter_voter_sets(self) -> Iterable[tuple[NodeId, ...]]:
        regions = {DEFAULT_REGION, *(candidate.region for candidate in self.candidates)}
        return (self.get_voters(make_slot(region, n)) for region in sorted(regions) for n in range(self._slots))

    def to_list(self) -> ElectorateList:
        return [(str(c.id), float(c.weight), _format_zone(c)) for c in self.candidates]


class Electorates:
    """The electorates in force at this node. `active`: oldest first. `settled`: this node may vote and ask."""

    def __init__(self, me: NodeId, *, replicas: int, slots: int) -> None:
        self.me = me
        self._replicas = replicas
        self._slots = slots
        self.active: list[Electorate] = []
        self.settled = False
        self.forgotten: set[NodeId] = set()
        self._reported_members: dict[NodeId, Candidate] = {}
        self._acks: dict[NodeId, bool] = {}
        self.query_number = 0
        """Number of the last query to the other members. A reply counts only if its query was sent after the
        newest electorate was added.
        """
        self._min_query_number = 0
        self._wanted: tuple[Candidate, ...] = ()
        self._wanted_since = 0.0

    @property
    def version(self) -> bytes:
        """The hashes of all electorates in force."""
        return b"".join(electorate.version for electorate in self.active)

    @property
    def members(self) -> frozenset[NodeId]:
        """The members of all electorates in force."""
        return frozenset(node for electorate in self.active for node in electorate.members)

    def count_voters(self, region: str) -> int:
        """Count the nodes that vote on a slot of the region, by the newest electorate."""
        return len(self.active[-1].get_voters(make_slot(region, 0))) if self.active else 0

    def is_region_empty(self, slot: int) -> bool:
        """Check whether all nodes of the slot's home region are drained or forgotten, by every electorate in force."""
        return bool(self.active) and all(electorate.is_region_empty(slot) for electorate in self.active)

    @property
    def needs_confirmation(self) -> bool:
        """Whether this node still has to hear from other members."""
        return bool(self.active) and (len(self.active) > 1 or not self.settled)

    def build_electorate(self, plain: ElectorateList) -> Electorate:
        return Electorate((_parse_candidate(*member) for member in plain), replicas=self._replicas, slots=self._slots)

    def load_state(self, saved: ElectorateState) -> None:
        self.active = [self.build_electorate(plain) for plain in saved.maps]
        self.settled = saved.settled
        self.forgotten = {NodeId(node) for node in saved.forgotten}

    def dump_state(self) -> ElectorateState:
        return ElectorateState(
            [electorate.to_list() for electorate in self.active], self.settled, sorted(self.forgotten)
        )

    def bootstrap_mesh(self) -> bool:
        """Start a new mesh with this node as the only member. False if it knows an electorate already."""
        if self.active or self.settled:
            return False
        self.active = [self.build_electorate([(str(self.me), 1.0, "")])]
        self.settled = True
        return True

    # ---- a new electorate

    def add_electorate_if_stable(
        self, present: Mapping[NodeId, Candidate], alive: frozenset[NodeId], now: float, wait: float
    ) -> bool:
        """Add a new electorate once the known members have been the same for `wait` seconds. Returns whether it did."""
        self.forgotten -= alive
        candidates = {**self._reported_members, **present}
        if self.active:
            for candidate in self.active[-1].candidates:
                candidates.setdefault(candidate.id, candidate)
        wanted = tuple(sorted(c for c in candidates.values() if c.weight > 0 and c.id not in self.forgotten))
        if wanted != self._wanted:
            self._wanted = wanted
            self._wanted_since = now
        same = bool(self.active) and wanted == self.active[-1].candidates
        full = len(self.active) >= MAX_ELECTORATES and not self.members - self.forgotten - {self.me} <= alive
        if same or not wanted or now < self._wanted_since + wait or full:
            return False
        self.active.append(Electorate(wanted, replicas=self._replicas, slots=self._slots))
        self._acks.clear()
        self._min_query_number = self.query_number + 1
        return True

    # ---- giving up the old ones

    def merge_peer_view(self, electorates: list[Electorate], forgotten: Iterable[NodeId]) -> None:
        """Learn from another node which members it knows, and which nodes are forgotten."""
        self.forgotten.update(forgotten)
        for candidate in electorates[-1].candidates if electorates else ():
            self._reported_members.setdefault(candidate.id, candidate)

    def has_same_newest_electorate(self, electorates: list[Electorate]) -> bool:
        return bool(electorates and self.active) and electorates[-1].version == self.active[-1].version

    def record_confirmation(self, sender: NodeId, electorates: list[Electorate], number: int, *, settled: bool) -> None:
        """Record a member's reply to query `number`, if its newest electorate is the same as this node's."""
        if self.has_same_newest_electorate(electorates) and number >= self._min_query_number:
            self._acks[sender] = settled

    def list_unconfirmed_members(self) -> list[NodeId]:
        """Return the members that have not confirmed the newest electorate yet."""
        return sorted(self.members - self.forgotten - {self.me} - self._acks.keys())

    def try_drop_old_electorates(self, now: float, wait: float) -> bool:
        """Drop the old electorates if all members have confirmed the newest one. Returns whether it did.

        A node that has never voted also needs a member that has. If there is none, it waits until the members have
        been the same for three times `wait` seconds.
        """
        if not self.needs_confirmation or self.list_unconfirmed_members():
            return False
        early = not self._acks or now < self._wanted_since + 3 * wait
        if not self.settled and not any(self._acks.values()) and early:
            return False
        self.active = self.active[-1:]
        self.settled = True
        return True

    @property
    def majority_forgotten(self) -> bool:
        """Whether a slot has lost a majority of its voters before they answered. Then the others may not know of a
        lease.
        """
        lost = self.forgotten - self._acks.keys() - {self.me}
        affected = [
            voters for electorate in self.active if lost & electorate.members for voters in electorate.iter_voter_sets()
        ]
        return any(2 * len(lost.intersection(voters)) > len(voters) for voters in affected)


def _format_zone(candidate: Candidate) -> str:
    """Return the zone, with `region/` before it if the region is not the default one. Zones contain no slash."""
    return candidate.zone if candidate.region == DEFAULT_REGION else f"{candidate.region}/{candidate.zone}"


def _parse_candidate(node: str, weight: float, zone_path: str) -> Candidate:
    region, slash, zone = zone_path.partition("/")
    return Candidate(NodeId(node), weight, zone, region) if slash else Candidate(NodeId(node), weight, zone_path)
