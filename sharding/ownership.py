"""Decides which node is the steward of a slot.

The steward of a slot schedules its tasks. It is the node with the largest claim in the slot's ledger. If that
node is gone, it is the first replica that is ready.

Flapping. A node that dies and returns every few seconds would move its slots each time. So a returning node
must stay alive for a while before it gets its slots back, and each further death within `FLAP_WINDOW` makes that
time longer. From the third death on it is at least `MIN_FLAP_DELAY`, so a slot moves at most once in five minutes.
Each node counts the deaths that it saw itself. Only the present steward hands a slot over, so nodes that count
differently can disagree about the timing, but never about the new steward.

Dead regions. Another region takes over a region's tasks when both hold:

- For `region_takeover` seconds this node has seen none of the region's nodes alive.
- At least half of all regions answer; a region with only suspects does not. So a region that is cut off from
  all others continues its own tasks and leaves theirs alone, and each task runs once. With two regions, each counts as
  half, so each takes over from the other.

Gossip is not stored, so a node that restarts during a partition does not learn of the other regions from it. The
caller also names the regions that it remembers, and they count as unreachable. A node that does not know the regions
of some members cannot count the regions, so it takes over nothing.
"""

import functools
from collections import deque
from collections.abc import Container, Iterable, Mapping
from typing import Annotated

import msgspec

from gossip.identity import Boot, NodeId
from gossip.member import LIVE, Member, MemberState
from sharding.placement import Placement
from sharding.slots import DEFAULT_REGION, get_region

NonNegativeInt = Annotated[int, msgspec.Meta(ge=0, le=1 << 53)]

Token = tuple[NonNegativeInt, str, NonNegativeInt]
"""A claim to be the steward of a slot: `(epoch, node, boot)`. The largest claim wins."""

NO_TOKEN: Token = (0, "", 0)


def next_token(claim: Token, me: NodeId, boot: int) -> Token:
    """Return the token for a new claim that beats `claim`."""
    return (claim[0] + 1, me, boot)


class OwnershipConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The delays after which slots move to other nodes. All times are in seconds.

    Attributes:
        takeover_delay: The time from a steward's death to the takeover of its slots. A shorter time means faster
            recovery, but more tasks run twice after a false death.
        stable_after: How long a returning replica must stay alive before it gets its slots back. `FlapDamping` extends
            this for a node that has died often. With a shorter time, slots move more often when a node flaps.
        replace_after: How long a dead member still counts as a replica, so that a restart copies no data.
        region_takeover: How long a whole region must be dead before another takes over its tasks. With a shorter time,
            more tasks run twice after a partition.

    """

    takeover_delay: float = 2.0
    stable_after: float = 10.0
    replace_after: float = 600.0
    region_takeover: float = 60.0

    @classmethod
    def local(cls) -> "OwnershipConfig":
        return cls(takeover_delay=0.3, stable_after=2.0)


class Ownership:
    """Decides which node is the steward of each slot, from the members that gossip last reported."""

    def __init__(self, me: NodeId, config: OwnershipConfig, region: str = DEFAULT_REGION) -> None:
        self.me = me
        self.regions = RegionTracker(region, config.region_takeover)
        self.config = config
        self.members: Mapping[NodeId, Member] = {}
        """All known members. Replace the mapping as a whole: `get_live_nodes` does not notice changes in place."""
        self._live: tuple[object, frozenset[NodeId]] = self.members, frozenset()
        self.placement = Placement((), slots=1)
        self.damping = FlapDamping()
        self.leaving = False
        self._reclaimed: dict[int, tuple[str, float]] = {}

    def get_live_nodes(self) -> frozenset[NodeId]:
        if self._live[0] is not self.members:
            self._live = self.members, frozenset(node for node, member in self.members.items() if _is_live(member))
        return self._live[1]

    def is_node_ready(self, node: str, boot: int | None = None) -> bool:
        """Return True if the node is alive or suspect and announces that it can work. If a boot is given, the
        node must still run with that boot.
        """
        member = self.members.get(NodeId(node))
        if member is None or (boot is not None and member.boot != boot):
            return False
        return _is_live(member) and member.meta.ready

    def find_steward(self, slot: int, claim: Token, now: float) -> NodeId | None:
        """Return the steward of a slot, given the largest claim in the slot's ledger.

        Returns None while the takeover delay of a dead steward runs, or if no replica is ready.
        """
        _, holder, boot = claim
        if holder and self.is_node_ready(holder, boot):
            return NodeId(holder)
        if holder and self._is_recently_dead(holder, boot, now):
            return None
        return self._pick_default_steward(slot, now)

    def _pick_default_steward(self, slot: int, now: float) -> NodeId | None:
        """Choose the steward of a slot that no ready node has claimed: its first ready replica.

        If the slot's home region is dead, choose the node in another region that keeps the copy. No other region may
        take the slot while the home region is alive.
        """
        replica = next(filter(self.is_node_ready, self.placement.get_replicas(slot)), None)
        at_home = not self.placement.is_region_empty(slot)
        if replica is not None and at_home:
            return replica
        if not self.regions.is_region_dead(get_region(slot), now):
            return None
        # If the home region has no candidates left, the replicas are already in other regions.
        copy = self.placement.get_remote_copy(slot) if at_home else replica
        return copy if copy is not None and self.is_node_ready(copy) else None

    def find_stewards(self, slots: range, claims: Mapping[int, Token], now: float) -> list[NodeId | None]:
        """Return the steward of each of these slots, which must be in one region.

        This is faster than calling `find_steward` for each, because unclaimed slots share a few lists of replicas.
        """
        replicas = self.placement.list_replicas(slots)
        at_home = not self.placement.is_region_empty(slots[0])
        first = {owners: next(filter(self.is_node_ready, owners), None) for owners in set(replicas) if at_home}
        stewards = list(map(first.get, replicas))

        has_gaps = not at_home or None in first.values()
        is_ready = functools.cache(self.is_node_ready)  # thousands of claims name a few nodes
        for slot in slots if has_gaps else filter(slots.__contains__, claims):
            claim = claims.get(slot, NO_TOKEN)
            _, holder, boot = claim
            if holder and is_ready(holder, boot):
                stewards[slot - slots.start] = NodeId(holder)
            elif holder or stewards[slot - slots.start] is None:
                stewards[slot - slots.start] = self.find_steward(slot, claim, now)
        return stewards

    def _is_recently_dead(self, holder: str, boot: int, now: float) -> bool:
        member = self.members.get(NodeId(holder))
        return (
            member is not None
            and member.state is MemberState.DEAD
            and member.boot == boot
            and now < member.since + self.config.takeover_delay
        )

    def find_successor(self, slot: int, now: float) -> NodeId | None:
        """Return the replica to which this node should hand the slot over, or None if this node keeps it.

        That is the first replica which ranks before this node, is ready, and has been alive for long enough.
        """
        for node in self.placement.get_replicas(slot):
            if node == self.me:
                return None
            if self.is_node_ready(node) and self._is_node_stable(node, now):
                return node
        return None

    def detect_isolated_claim(self, slot: int, node: str, now: float) -> float | None:
        """Return when `node` came back, if it must have claimed the slot while it was partitioned. Otherwise None.

        That is the case if the node was dead until just now, while most replicas of the slot, including this node,
        stayed alive.
        """
        member = self.members.get(NodeId(node))
        if member is None or not self.damping.count_deaths(member.id, now) or self._is_node_stable(member.id, now):
            return None

        owners = self.placement.get_replicas(slot)
        ready = [owner for owner in owners if owner not in (self.me, node) and self.is_node_ready(owner)]
        # A replica has stayed if it was ready before `node` came back. One that came back with it has not.
        stayed = [self.me, *(owner for owner in ready if self.members[owner].since < member.since)]
        return member.since if self.me in owners and 2 * len(stayed) > len(owners) else None

    def should_reclaim_slot(self, slot: int, node: str, now: float) -> bool:
        """Decide whether this node, the former steward, should take the slot back from a node that was partitioned.

        A True result is recorded, and given only once for each slot and each return of `node`. After a one-way
        partition, each of two nodes may think that the other was cut off, and they would otherwise outbid each other.
        """
        returned_at = self.detect_isolated_claim(slot, node, now)
        if self.leaving or returned_at is None or self._reclaimed.get(slot) == (node, returned_at):
            return False
        self._reclaimed[slot] = (node, returned_at)
        return True

    def _is_node_stable(self, node: NodeId, now: float) -> bool:
        required = self.damping.compute_return_delay(node, self.config.stable_after, now)
        return now - self.members[node].since >= required


FLAP_WINDOW = 600.0
"""How many seconds a node's death is remembered when deciding whether the node is flapping."""
FLAP_BACKOFF_FACTOR = 4.0
"""Each further death multiplies the time until a node gets its slots back by this factor.

`MIN_FLAP_DELAY` and `FLAP_WINDOW` bound the result, so by default the times are 10, 40, 300 and 600 seconds.
"""
MIN_FLAP_DELAY = 300.0
"""The shortest time that a flapping node must stay alive before it gets its slots back, in seconds."""
FLAP_THRESHOLD = 3
"""A node that has died this many times within `FLAP_WINDOW` counts as flapping."""


class FlapDamping:
    """Counts the recent deaths of other nodes, so that a node that keeps failing waits longer for its slots."""

    def __init__(self) -> None:
        self._last_seen: dict[NodeId, tuple[Boot, MemberState]] = {}
        self._deaths: dict[NodeId, deque[float]] = {}

    def observe_members(self, members: Mapping[NodeId, Member], now: float) -> None:
        """Count a death if a live member is declared dead, or returns with a new boot. A leave does not count."""
        for node, member in members.items():
            boot, state = self._last_seen.get(node, (member.boot, member.state))
            died = member.state is MemberState.DEAD or member.boot != boot
            if state in LIVE and died:
                self._deaths.setdefault(node, deque()).append(now)
            self._last_seen[node] = (member.boot, member.state)
        for node in self._last_seen.keys() - members.keys():
            del self._last_seen[node]

    def count_deaths(self, node: NodeId, now: float) -> int:
        """Count the deaths of a node within the last `FLAP_WINDOW` seconds."""
        death_times = self._deaths.get(node)
        while death_times and death_times[0] <= now - FLAP_WINDOW:
            death_times.popleft()
        return len(death_times) if death_times else 0

    def compute_return_delay(self, node: NodeId, base_delay: float, now: float) -> float:
        """Return the seconds that a returning node must stay alive before it gets its slots back.

        Args:
            base_delay: The delay for a node that has died at most once recently.

        """
        deaths = self.count_deaths(node, now)
        delay = base_delay * FLAP_BACKOFF_FACTOR ** min(max(0, deaths - 1), 16)
        return min(FLAP_WINDOW, max(delay, MIN_FLAP_DELAY) if deaths >= FLAP_THRESHOLD else delay)


MERGE_TIME = 30.0
"""Seconds within which the changes of a region that has returned are expected to arrive."""


class RegionTracker:
    """Tracks which regions are reachable from this node, and when others may take over the tasks of a dead one.

    Attributes:
        own: The region of this node.
        known: The regions with a member that has not left.
        alive: The regions with a member that is alive or suspected.
        answering: The regions with a member that is alive.
        knows_all: False while there are members whose region this node does not know.

    """

    def __init__(self, own: str, takeover: float) -> None:
        self.own = own
        self.alive = self.answering = self.known = frozenset((own,))
        self.knows_all = True
        self._takeover = takeover
        self._began: float | None = None
        self._last_alive_at: dict[str, float] = {}
        self._last_answering_at: dict[str, float] = {}
        self._returned_at: dict[str, float] = {}

    @property
    def unreachable(self) -> frozenset[str]:
        """The regions that are down or cut off. This node cannot tell which of the two."""
        return self.known - self.alive

    @property
    def may_take_over(self) -> bool:
        """Whether this node may take over from a dead region: it knows all regions, and at least half answer."""
        return self.knows_all and 2 * len(self.answering) >= len(self.known)

    def observe_members(self, members: Mapping[NodeId, Member], now: float, remembered: Iterable[str] = ()) -> None:
        """Update the state of the regions. Call this whenever the members change.

        Args:
            remembered: The regions of members that the caller knows of, but that gossip does not list.

        """
        if self._began is None:
            self._began = now
        before = self.alive
        answering_before = self.answering
        unreachable_before = self.unreachable
        self.alive = self._collect_regions(members, LIVE)
        self.answering = self._collect_regions(members, {MemberState.ALIVE})
        self.known = self._collect_regions(members, set(MemberState) - {MemberState.LEFT}).union(remembered)
        self._last_alive_at.update(dict.fromkeys(before | self.alive, now))
        self._last_answering_at.update(dict.fromkeys(answering_before | self.answering, now))
        self._returned_at.update(dict.fromkeys(unreachable_before & self.alive, now))

    def list_out_of_step(self, now: float) -> list[str]:
        """List the regions whose latest changes this node may lack: they do not answer, or have only just returned."""
        return sorted(self.find_just_returned(now) | (self.known - self.answering))

    def find_just_returned(self, now: float) -> set[str]:
        """Return the regions that were unreachable until less than `MERGE_TIME` ago."""
        return {region for region, at in self._returned_at.items() if now < at + MERGE_TIME}

    def list_silent_since(self, changed_at: float) -> list[str]:
        """List the regions that do not answer, and that may have missed a change made at the time `changed_at`."""
        silences = {region: self.find_silence_time(region) for region in sorted(self.known)}
        return [region for region, since in silences.items() if since is not None and since < changed_at + MERGE_TIME]

    def is_region_dead(self, region: str, now: float) -> bool:
        """Return True if other regions may take over this region's tasks."""
        takeover_at = self.find_takeover_time(region)
        return takeover_at is not None and now >= takeover_at

    def find_takeover_time(self, region: str) -> float | None:
        """Return from when other regions run this region's tasks. None if it is alive, or too few regions answer."""
        lost_at = self.find_loss_time(region)
        if lost_at is None or not self.may_take_over:
            return None
        return lost_at + self._takeover

    def find_loss_time(self, region: str) -> float | None:
        """Return since when this node has seen none of the region's nodes alive. None if it sees one."""
        if region in self.alive or self._began is None:
            return None
        return self._last_alive_at.get(region, self._began)

    def find_silence_time(self, region: str) -> float | None:
        """Return since when all nodes of the region have been suspected or dead. None if one of them answers.

        This is nearer to the beginning of a partition than `find_loss_time`: a lone node takes half a minute to
        declare others dead.
        """
        if region in self.answering or self._began is None:
            return None
        return self._last_answering_at.get(region, self._began)

    def _collect_regions(self, members: Mapping[NodeId, Member], states: Container[MemberState]) -> frozenset[str]:
        """Return the regions of the members in these states, and this node's own region."""
        return frozenset((self.own, *(m.meta.region for m in members.values() if m.state in states)))


def _is_live(member: Member) -> bool:
    return member.state in LIVE
