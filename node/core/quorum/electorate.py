"""Which nodes vote on a slot, and when a new electorate replaces the old ones."""

import hashlib
from collections.abc import Iterable, Mapping

from gossip.identity import NodeId
from node.core.protocol.leases import Known, PlainMap
from sharding.placement import Candidate, Placement
from sharding.slots import LOCAL, slot_in

MAX_MAPS = 8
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
        self.version = hashlib.blake2b(repr((self.plain(), replicas, slots)).encode(), digest_size=8).digest()

    def voters(self, slot: int) -> tuple[NodeId, ...]:
        return self._placement.owners(slot)

    def region_has_no_voters(self, slot: int) -> bool:
        """Whether the slot's home region has no members, so that members of all regions vote."""
        return self._placement.region_has_no_members(slot)

    def all_voters(self) -> Iterable[tuple[NodeId, ...]]:
        regions = {LOCAL, *(candidate.region for candidate in self.candidates)}
        return (self.voters(slot_in(region, n)) for region in sorted(regions) for n in range(self._slots))

    def plain(self) -> PlainMap:
        return [(str(c.id), float(c.weight), _place(c)) for c in self.candidates]


class Electorates:
    """The electorates in force at this node. `active`: oldest first. `settled`: this node may vote and ask."""

    def __init__(self, me: NodeId, *, replicas: int, slots: int) -> None:
        self.me = me
        self._replicas, self._slots = replicas, slots
        self.active: list[Electorate] = []
        self.settled = False
        self.forgotten: set[NodeId] = set()
        self._foreign: dict[NodeId, Candidate] = {}
        self._acks: dict[NodeId, bool] = {}
        self.number = 0
        """Number of the last question to the other members. An answer counts only if its question was sent after the
        newest electorate was added.
        """
        self._asked_from = 0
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

    def voters_in(self, region: str) -> int:
        """How many nodes vote on a slot of the region, by the newest electorate."""
        return len(self.active[-1].voters(slot_in(region, 0))) if self.active else 0

    def region_has_no_voters(self, slot: int) -> bool:
        """Whether all nodes of the slot's home region are drained or forgotten, by every electorate in force."""
        return bool(self.active) and all(electorate.region_has_no_voters(slot) for electorate in self.active)

    @property
    def open(self) -> bool:
        """Whether this node still has to hear from other members."""
        return bool(self.active) and (len(self.active) > 1 or not self.settled)

    def made(self, plain: PlainMap) -> Electorate:
        return Electorate(
            (_candidate(node, weight, place) for node, weight, place in plain),
            replicas=self._replicas,
            slots=self._slots,
        )

    def load(self, known: Known) -> None:
        self.active = [self.made(plain) for plain in known.maps]
        self.settled = known.settled
        self.forgotten = {NodeId(node) for node in known.forgotten}

    def known(self) -> Known:
        return Known([electorate.plain() for electorate in self.active], self.settled, sorted(self.forgotten))

    def found(self) -> bool:
        """Found a new mesh: this node is the only member. False if it knows an electorate already."""
        if self.active or self.settled:
            return False
        self.active = [self.made([(str(self.me), 1.0, "")])]
        self.settled = True
        return True

    # ---- a new map

    def want(self, present: Mapping[NodeId, Candidate], alive: frozenset[NodeId], now: float, wait: float) -> bool:
        """Add a new electorate once the known members have been the same for `wait` seconds. Returns whether it did."""
        self.forgotten -= alive
        candidates = {**self._foreign, **present}
        if self.active:
            for candidate in self.active[-1].candidates:
                candidates.setdefault(candidate.id, candidate)
        wanted = tuple(sorted(c for c in candidates.values() if c.weight > 0 and c.id not in self.forgotten))
        if wanted != self._wanted:
            self._wanted, self._wanted_since = wanted, now
        same = bool(self.active) and wanted == self.active[-1].candidates
        full = len(self.active) >= MAX_MAPS and not self.members - self.forgotten - {self.me} <= alive
        if same or not wanted or now < self._wanted_since + wait or full:
            return False
        self.active.append(Electorate(wanted, replicas=self._replicas, slots=self._slots))
        self._acks.clear()
        self._asked_from = self.number + 1
        return True

    # ---- giving up the old ones

    def hear(self, maps: list[Electorate], forgotten: Iterable[NodeId]) -> None:
        """Learn from another node which members it knows, and which nodes are forgotten."""
        self.forgotten.update(forgotten)
        for candidate in maps[-1].candidates if maps else ():
            self._foreign.setdefault(candidate.id, candidate)

    def answered(self, sender: NodeId, maps: list[Electorate], number: int, *, settled: bool) -> bool:
        """A member answers question `number` with its electorates. Returns whether its newest one is the same."""
        same = bool(maps and self.active) and maps[-1].version == self.active[-1].version
        if same and number >= self._asked_from:
            self._acks[sender] = settled
        return same

    def missing(self) -> list[NodeId]:
        """Members that have not confirmed the newest electorate yet."""
        return sorted(self.members - self.forgotten - {self.me} - self._acks.keys())

    def settle(self, now: float, wait: float) -> bool:
        """Drop the old electorates if all members have confirmed the newest one. Returns whether it did.

        A node that has never voted also needs a member that has. If there is none, it waits until the members have
        been the same for three times `wait` seconds.
        """
        if not self.open or self.missing():
            return False
        early = not self._acks or now < self._wanted_since + 3 * wait
        if not self.settled and not any(self._acks.values()) and early:
            return False
        self.active = self.active[-1:]
        self.settled = True
        return True

    def forget(self, nodes: Iterable[NodeId]) -> None:
        """These nodes are gone for good."""
        self.forgotten.update(nodes)

    @property
    def majority_forgotten(self) -> bool:
        """Whether a slot has lost a majority of its voters before they answered. Then the others may not know of a
        lease.
        """
        lost = self.forgotten - self._acks.keys() - {self.me}
        affected = [voters for one in self.active if lost & one.members for voters in one.all_voters()]
        return any(2 * len(lost.intersection(voters)) > len(voters) for voters in affected)


def _place(candidate: Candidate) -> str:
    """The zone, with `region/` before it if the region is not the default one. Zones contain no slash."""
    return candidate.zone if candidate.region == LOCAL else f"{candidate.region}/{candidate.zone}"


def _candidate(node: str, weight: float, place: str) -> Candidate:
    region, slash, zone = place.partition("/")
    return Candidate(NodeId(node), weight, zone, region) if slash else Candidate(NodeId(node), weight, place)
