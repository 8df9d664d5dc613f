"""Which nodes vote on a slot, and when a new electorate replaces the old ones."""

import hashlib
from collections.abc import Iterable, Mapping
from functools import cached_property
from typing import NamedTuple, Self, TypeVar

import msgspec

from gossip.identity import NodeId
from node.core.protocol.leases import ElectorateList, ElectorateState, VoterStatus, VoterStatuses
from node.core.quorum.resignations import Resignations, choose_kept_voters
from sharding.placement import Candidate, Placement
from sharding.slots import DEFAULT_REGION, make_slot

MAX_ELECTORATES = 8
"""The most electorates in force at once. While this many wait for unreachable members, a node adds no new one. If all
members are reachable it adds one anyway, because two nodes with different newest electorates can only agree on a newer
one.
"""
MAX_KNOWN_HASHES = 4 * MAX_ELECTORATES
"""The number of electorates, and of status lists, that a node recognises by their hash.

For any others, it has to ask for the full lists.
"""

T = TypeVar("T")


class Electorate:
    """An immutable set of members, from which the voters on each slot's majority leases are chosen.

    `version` is a hash of everything on which that choice depends.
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

    def has_majority_among(self, nodes: set[NodeId]) -> bool:
        """Check whether these nodes are a majority of the voters of any slot."""
        fewest_voters = min(len(self.get_voters(make_slot(region, 0))) for region in self._regions)
        if 2 * len(nodes & self.members) <= fewest_voters:  # the usual case, which needs no ranking of all slots
            return False
        return any(2 * len(nodes & voters) > len(voters) for voters in self._voter_sets)

    @cached_property
    def _regions(self) -> set[str]:
        return {DEFAULT_REGION, *(candidate.region for candidate in self.candidates)}

    @cached_property
    def _voter_sets(self) -> set[frozenset[NodeId]]:
        slots = (make_slot(region, number) for region in self._regions for number in range(self._slots))
        return {frozenset(self.get_voters(slot)) for slot in slots}

    def inherit_rankings(self, previous: Self) -> None:
        self._placement.inherit_rankings(previous._placement)

    def to_list(self) -> ElectorateList:
        return [(str(c.id), float(c.weight), _format_zone(c)) for c in self.candidates]


class PeerView(NamedTuple):
    """What another node has reported: its electorates, the nodes that it has forgotten, and which nodes resign.

    A forgotten node was removed from the mesh, and a resigning one gives up its vote because it stops. `statuses` may
    lack entries that this node has already merged.
    """

    electorates: list[Electorate]
    forgotten: list[str]
    statuses: VoterStatuses


class _RecentHashes(dict[bytes, T]):
    """A cache that maps the latest `MAX_KNOWN_HASHES` hashes to the values for which they stand."""

    def remember(self, key: bytes, value: T) -> None:
        self.pop(key, None)
        self[key] = value
        if len(self) > MAX_KNOWN_HASHES:
            del self[next(iter(self))]


class Electorates:
    """The sets of voting members (electorates) in which this node requires a majority for a lease.

    There are several while the members change, until all members have confirmed the newest one.

    Attributes:
        active: The electorates, oldest first.
        settled: Whether this node may vote. A new node may not until it has heard from all other members.

    """

    def __init__(self, me: NodeId, *, replicas: int, slots: int) -> None:
        self.me = me
        self._replicas = replicas
        self._slots = slots
        self.active: list[Electorate] = []
        self.settled = False
        self.forgotten: set[NodeId] = set()
        self.resignations = Resignations()
        self.accepts_resignations = True
        """Whether stopping nodes may give up their vote. False while a live member's version is too old for that."""
        self.borrowed: list[Electorate] = []
        """The electorates that a voting member sent last. This node requests leases with them until it may vote."""
        self.suspected: frozenset[NodeId] = frozenset()
        """Live members that gossip suspects to be dead."""
        self.absent: frozenset[NodeId] = frozenset()
        """Nodes that would have to confirm the admission of a new member, but are dead, suspected or stopped."""
        self._alive: frozenset[NodeId] = frozenset()
        self._reported_members: dict[NodeId, Candidate] = {}
        self._reported_versions: set[bytes] = set()
        """The electorates whose members are in `_reported_members`."""
        self._acks: dict[NodeId, bool] = {}
        self.query_number = 0
        """Number of the last query to the other members. A reply counts only if its query was sent after the
        newest electorate was added.
        """
        self._min_query_number = 0
        self._staying: list[Candidate] = []
        self._stable_since = 0.0

        self._known_electorates = _RecentHashes[Electorate]()
        self._known_statuses = _RecentHashes[tuple[list[str], VoterStatuses]]()
        """Maps a status hash to its forgotten nodes, and to the statuses that this node may not have merged yet."""
        self._last_hashed: tuple[set[NodeId], VoterStatuses | None, bytes] = (set(), None, b"")
        """The forgotten nodes and the statuses of this node when they were last hashed, and their hash."""

    @property
    def version(self) -> bytes:
        """The hashes of all electorates in force."""
        return b"".join(electorate.version for electorate in self.active)

    @property
    def for_requests(self) -> list[Electorate]:
        """The electorates whose voters this node first asks for a lease. Empty if it cannot request leases yet."""
        return self.active if self.settled else self.borrowed

    @property
    def members(self) -> frozenset[NodeId]:
        """The members of all electorates in force."""
        return frozenset(node for electorate in self.active for node in electorate.members)

    def list_candidates(self) -> list[Candidate]:
        """List the members of `active`, and of `borrowed` while this node may not vote. Nodes may repeat."""
        electorates = self.active if self.settled else [*self.borrowed, *self.active]
        return [candidate for electorate in electorates for candidate in electorate.candidates]

    @property
    def newest_members(self) -> frozenset[NodeId]:
        return self.active[-1].members if self.active else frozenset()

    @property
    def removed(self) -> set[NodeId]:
        """The nodes that have no vote until they start again, because they were removed from the mesh or resigned."""
        return self.forgotten | self.resignations.resigned

    def count_voters(self, region: str) -> int:
        """Count the nodes that vote on a slot of the region, by the newest electorate."""
        return len(self.active[-1].get_voters(make_slot(region, 0))) if self.active else 0

    def is_region_empty(self, slot: int) -> bool:
        """Check whether this node has electorates, and none of them has a member in the slot's home region."""
        return bool(self.active) and all(electorate.is_region_empty(slot) for electorate in self.active)

    @property
    def needs_confirmation(self) -> bool:
        """Whether this node waits for the other members to confirm its newest electorate.

        It needs that in order to drop the older electorates, or to begin voting.
        """
        return bool(self.active) and (len(self.active) > 1 or not self.settled)

    @property
    def is_confirmed(self) -> bool:
        """Whether this node has waited for members to confirm its newest electorate, and now has all it needs."""
        # This is asked after each answer, so rule out most cases without going through the members.
        most_accounted_for = 1 + len(self._acks) + len(self.forgotten) + len(self.resignations.resigned)
        if not self.needs_confirmation or most_accounted_for < len(self.newest_members):
            return False
        return not self.find_awaited_members()

    @property
    def has_queried(self) -> bool:
        """Whether a query has been sent since confirmations were last discarded. Replies to older ones do not count."""
        return self.query_number >= self._min_query_number

    def build_electorate(self, plain: ElectorateList) -> Electorate:
        return self._make_electorate(_parse_candidate(*member) for member in plain)

    def _make_electorate(self, candidates: Iterable[Candidate]) -> Electorate:
        """Return the electorate of these candidates. From now on it is known by its hash."""
        electorate = Electorate(candidates, replicas=self._replicas, slots=self._slots)
        electorate = self._known_electorates.get(electorate.version, electorate)
        self._known_electorates.remember(electorate.version, electorate)
        return electorate

    def load_state(self, saved: ElectorateState) -> None:
        self.active = [self.build_electorate(plain) for plain in saved.maps]
        self.settled = saved.settled
        self.forgotten = {NodeId(node) for node in saved.forgotten}
        self.resignations.merge_statuses(saved.statuses)

    def dump_state(self) -> ElectorateState:
        maps = [electorate.to_list() for electorate in self.active]
        return ElectorateState(maps, self.settled, sorted(self.forgotten), self.resignations.statuses)

    def bootstrap_mesh(self) -> bool:
        """Start a new mesh with this node as the only member. False if it votes already, or knows other voters."""
        if self.settled or self.members - {self.me}:
            return False
        self.active = [self.build_electorate([(str(self.me), 1.0, "")])]
        self.settled = True
        return True

    # ---- hashes in place of lists

    def hash_own_statuses(self) -> bytes:
        """Return the hash that stands for this node's lists of forgotten and resigning nodes in a message.

        A forgotten node was removed from the mesh, and a resigning one gives up its vote because it stops. This node
        remembers the hash, so that it still recognises it in a peer's message after its own lists have changed.
        """
        forgotten, statuses, status_hash = self._last_hashed
        if forgotten != self.forgotten or statuses is not self.resignations.statuses:
            status_hash = hash_statuses(self.forgotten, self.resignations.statuses)
            self._last_hashed = (set(self.forgotten), self.resignations.statuses, status_hash)
        if status_hash not in self._known_statuses:
            own_status = self._select_own_status(self.resignations.statuses)
            self._known_statuses.remember(status_hash, (sorted(self.forgotten), own_status))
        return status_hash

    def _select_own_status(self, statuses: VoterStatuses) -> VoterStatuses:
        """Return the only entry that is needed after a merge: it tells whether a peer knows that this node resigns."""
        return {self.me: statuses[self.me]} if self.me in statuses else {}

    def is_own_resignation_known(self, view: PeerView) -> bool:
        """Check whether the peer that has sent this view knows that this node has offered its vote."""
        boot, _ = self.resignations.statuses[self.me]
        return view.statuses.get(self.me, ()) >= (boot, VoterStatus.RESIGNING)

    def read_lists(self, maps: list[ElectorateList], forgotten: list[str], statuses: VoterStatuses) -> PeerView:
        """Build a `PeerView` from the full lists that a peer has sent. The caller must merge it.

        Their hashes are remembered, so that `find_view` can resolve later messages that carry only hashes.
        """
        self._known_statuses.remember(
            hash_statuses(forgotten, statuses), (forgotten, self._select_own_status(statuses))
        )
        return PeerView(list(map(self.build_electorate, maps)), forgotten, statuses)

    def find_view(self, versions: list[bytes], status_hash: bytes) -> PeerView | None:
        """Return the view that has these hashes. None if any of them is unknown."""
        self.hash_own_statuses()
        known = self._known_electorates | {electorate.version: electorate for electorate in self.active}
        if status_hash not in self._known_statuses or not known.keys() >= set(versions):
            return None
        return PeerView([known[version] for version in versions], *self._known_statuses[status_hash])

    def _foresee_resignations(self) -> None:
        """Remember in advance the status hash that members will send once they have marked leaving nodes as resigned.

        Otherwise all nodes would find that hash unknown, and ask the first member that sends it for its full lists.
        """
        statuses = self.resignations.statuses
        leaving = self.resignations.resigning - self.newest_members
        if resigned := {str(node): (statuses[node][0], VoterStatus.RESIGNED) for node in leaving}:
            status_hash = hash_statuses(self.forgotten, statuses | resigned)
            self._known_statuses.remember(
                status_hash, (sorted(self.forgotten), self._select_own_status(statuses) | resigned)
            )

    # ---- a new electorate

    def add_electorate_if_stable(
        self, present: Mapping[NodeId, Candidate], alive: frozenset[NodeId], now: float, wait: float
    ) -> bool:
        """Add a new electorate once the known members have been the same for `wait` seconds. Returns whether it did.

        There is no wait while a node is stopping, or if the newest electorate has a member that has resigned.
        """
        self._alive = alive
        self.forgotten -= alive
        removed = self.removed
        resigning = self.resignations.resigning

        candidates = {**self._reported_members, **present}
        if self.active:
            for candidate in self.active[-1].candidates:
                candidates.setdefault(candidate.id, candidate)
        # A node with weight 0 is drained or stores no slots, so it does not vote.
        eligible = sorted(c for c in candidates.values() if c.weight > 0 and c.id not in removed)

        staying = [candidate for candidate in eligible if candidate.id not in resigning]
        if staying != self._staying:
            self._staying = staying
            self._stable_since = now

        wanted = tuple(sorted(staying + self._list_kept_voters([c for c in eligible if c.id in resigning])))
        self.absent = self._find_absent_nodes(wanted, present)
        if self.absent and self.settled:
            # The change could not be confirmed, so new members would count toward majorities without voting.
            voters = self.newest_members
            wanted = tuple(candidate for candidate in wanted if candidate.id in voters)
        if not wanted or (self.active and wanted == self.active[-1].candidates):
            return False
        is_node_stopping = self.accepts_resignations and resigning & alive
        if is_node_stopping or self.resignations.resigned & self.newest_members:
            wait = 0.0
        if now < self._stable_since + wait:
            return False
        if len(self.active) >= MAX_ELECTORATES and not (self.members - removed - {self.me}).issubset(alive):
            return False

        electorate = self._make_electorate(wanted)
        if self.active:
            electorate.inherit_rankings(self.active[-1])
        self.active.append(electorate)
        self._foresee_resignations()
        self._discard_confirmations()
        return True

    def _find_absent_nodes(self, wanted: Iterable[Candidate], present: Mapping[NodeId, Candidate]) -> frozenset[NodeId]:
        """Return the nodes that would have to confirm an electorate of the `wanted` members, but do not answer."""
        members = self.members
        # A node that is known only from another node's report is left out: an operator could not see or forget it.
        needed = {candidate.id for candidate in wanted if candidate.id in present or candidate.id in members}
        needed |= members - self.removed - self.resignations.resigning
        return frozenset(needed - (self._alive - self.suspected) - {self.me})

    def _list_kept_voters(self, resigning: list[Candidate]) -> list[Candidate]:
        """Return the stopping nodes that must keep their vote in the next electorate, although they have offered it.

        A node that has no electorate yet keeps all of them, because they may be the only nodes that have voted so far.
        """
        if not (resigning and self.active and self.accepts_resignations):
            return resigning
        if any(candidate.id not in self._alive for candidate in self._staying):  # no change could be confirmed
            return [candidate for candidate in resigning if candidate.id in self.newest_members]
        available = self.newest_members | self._alive
        return choose_kept_voters(self._staying, [c for c in resigning if c.id in available], self._alive)

    def _discard_confirmations(self) -> None:
        self._acks.clear()
        self._min_query_number = self.query_number + 1

    # ---- giving up the old ones

    def merge_peer_view(self, electorates: list[Electorate], forgotten: Iterable[NodeId]) -> None:
        """Learn from another node which members it knows, and which nodes are forgotten."""
        self.forgotten.update(forgotten)
        if electorates and electorates[-1].version not in self._reported_versions:
            self._reported_versions.add(electorates[-1].version)
            for candidate in electorates[-1].candidates:
                self._reported_members.setdefault(candidate.id, candidate)

    def merge_resignations(self, electorates: list[Electorate], statuses: VoterStatuses) -> bool:
        """Learn from another node which nodes resign. Returns whether anything is new.

        `electorates` are the electorates in which that node votes.
        """
        removed_before = self.removed
        changed = self.resignations.merge_statuses(statuses)
        newly_resigned = self.resignations.resigned - removed_before - {self.me}
        if any(node in self.members and node not in self._acks for node in newly_resigned):
            self._discard_confirmations()  # another member has got their promises, perhaps after it confirmed
            if not self.settled:
                self.active = []  # built from gossip, which does not say who has resigned

        # Adopt old electorates in which a resigning node votes, to judge whether its confirmation is needed.
        if self.needs_confirmation and self.has_same_newest_electorate(electorates):
            for electorate in electorates:
                is_known = any(electorate.version == known.version for known in self.active)
                if not is_known and electorate.members & self.resignations.resigning:
                    self.active.insert(0, electorate)
                    changed = True
        return changed

    def has_same_newest_electorate(self, electorates: list[Electorate]) -> bool:
        return bool(electorates and self.active) and electorates[-1].version == self.active[-1].version

    def record_confirmation(self, sender: NodeId, electorates: list[Electorate], number: int, *, settled: bool) -> None:
        """Record a member's reply to query `number`, if its newest electorate is the same as this node's."""
        if self.has_same_newest_electorate(electorates) and number >= self._min_query_number:
            self._acks[sender] = settled

    def list_unconfirmed_members(self) -> list[NodeId]:
        """Return the members that have not confirmed the newest electorate yet."""
        return sorted(self.members - self.removed - {self.me} - self._acks.keys())

    def find_awaited_members(self) -> set[NodeId]:
        """Return the members whose confirmation of the newest electorate this node still needs.

        A resigning node that has already exited is left out if the remaining voters must know all its promises. That is
        so unless the nodes whose promises are unavailable are a majority of some slot's voters.
        """
        unconfirmed = set(self.list_unconfirmed_members())
        gone = (unconfirmed & self.resignations.resigning) - self._alive - self.newest_members
        if not gone:
            return unconfirmed

        answers = {**self._acks, self.me: self.settled}
        unsettled = {node for node, settled in answers.items() if not settled}
        without_file = {node for node in unsettled if all(node in electorate.members for electorate in self.active)}
        unknown = gone | without_file | (self.removed - answers.keys())
        return unconfirmed if self._has_majority_among(unknown) else unconfirmed - gone

    def try_drop_old_electorates(self, now: float, wait: float) -> bool:
        """Drop the old electorates if all members have confirmed the newest one. Returns whether it did.

        This node may then vote (`settled`). If it could not vote before, one of the confirmations must come from a
        member that can. Failing that, it waits until the members have been the same for three times `wait` seconds.
        """
        if not self.is_confirmed:
            return False
        early = not self._acks or now < self._stable_since + 3 * wait
        if not self.settled and not any(self._acks.values()) and early:
            return False
        self.active = self.active[-1:]
        self.settled = True
        if self.me in self.newest_members:  # only members are asked for the promises that they have collected
            self.resignations.mark_resigned(self.resignations.resigning - self.newest_members)
        return True

    @property
    def majority_forgotten(self) -> bool:
        """Whether most voters of some slot were forgotten (removed from the mesh) before they answered this node.

        The remaining voters may then be unaware of a lease that those voters have granted.
        """
        return self._has_majority_among(self.forgotten - self._acks.keys() - {self.me})

    def _has_majority_among(self, nodes: set[NodeId]) -> bool:
        return any(electorate.has_majority_among(nodes) for electorate in self.active)


def hash_statuses(forgotten: Iterable[str], statuses: VoterStatuses) -> bytes:
    """Return the *status hash*, which a message carries in place of the forgotten nodes and each `VoterStatus`."""
    return hashlib.blake2b(msgspec.msgpack.encode((sorted(forgotten), statuses)), digest_size=8).digest()


def _format_zone(candidate: Candidate) -> str:
    """Return the zone, with `region/` before it if the region is not the default one. Zones contain no slash."""
    return candidate.zone if candidate.region == DEFAULT_REGION else f"{candidate.region}/{candidate.zone}"


def _parse_candidate(node: str, weight: float, zone_path: str) -> Candidate:
    region, slash, zone = zone_path.partition("/")
    return Candidate(NodeId(node), weight, zone, region) if slash else Candidate(NodeId(node), weight, zone_path)
