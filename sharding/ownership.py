"""Decides which node is the steward of a slot.

The steward of a slot schedules its tasks. It is the node with the largest claim in the slot's ledger. If that
node is gone, it is the first replica that is ready.

Flapping. A node that dies and returns every few seconds would move its slots each time. So a returning node
must stay alive for a while before it gets its slots back, and each further death within `WINDOW` makes that
time longer. From the third death on it is at least `FLAPPING`, so a slot moves at most once in five minutes.
Each node counts the deaths that it saw itself. Only the present steward hands a slot over, so nodes that count
differently can disagree about the timing, but never about the new steward.

Dead regions. Another region takes over a region's tasks when both hold:

- For `region_takeover` seconds this node has seen none of the region's nodes alive.
- At least half of all regions answer; a region with only suspects does not. So a region that is cut off from
  all others continues its own tasks and leaves theirs alone, and each task runs once. With two regions, each counts as
  half, so each takes over from the other.
"""

from collections import deque
from collections.abc import Container, Mapping
from typing import Annotated

import msgspec

from gossip.identity import Boot, NodeId
from gossip.member import LIVE, Member, State
from sharding.placement import Placement
from sharding.slots import LOCAL, region_of

Whole = Annotated[int, msgspec.Meta(ge=0, le=1 << 53)]

Token = tuple[Whole, str, Whole]
"""A claim to be the steward of a slot: `(epoch, node, boot)`. The largest claim wins."""

NO_TOKEN: Token = (0, "", 0)


def next_token(claim: Token, me: NodeId, boot: int) -> Token:
    """The token for a new claim that beats `claim`."""
    return (claim[0] + 1, me, boot)


class OwnershipConfig(msgspec.Struct, frozen=True, kw_only=True):
    """All times are in seconds.

    takeover_delay: time from a steward's death to the takeover. Shorter: faster recovery, but more tasks run
        twice after a false death.
    stable_after: time that a returning replica must stay alive before it gets its slots back; longer if it died
        often (see `Damping`). Shorter: slots move more often when a node flaps.
    replace_after: time for which a dead member still counts as a replica, so that a restart copies no data.
    region_takeover: time for which a whole region must be dead before another takes over its tasks. Shorter:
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
    """The members as gossip last reported them, and the steward of each slot that follows from them."""

    def __init__(self, me: NodeId, config: OwnershipConfig, region: str = LOCAL) -> None:
        self.me = me
        self.regions = Regions(region, config.region_takeover)
        self.config = config
        self.members: Mapping[NodeId, Member] = {}
        """Replace it as a whole: `live` does not notice changes made in place."""
        self._live: tuple[object, frozenset[NodeId]] = self.members, frozenset()
        self.placement = Placement((), slots=1)
        self.damping = Damping()
        self.leaving = False
        self._outvoted: dict[int, tuple[str, float]] = {}

    def live(self) -> frozenset[NodeId]:
        if self._live[0] is not self.members:
            self._live = self.members, frozenset(node for node, one in self.members.items() if _alive(one))
        return self._live[1]

    def ready(self, node: str, boot: int | None = None) -> bool:
        """Returns True if the node is alive or suspect and announces that it can work. If a boot is given, the
        node must still run with that boot.
        """
        member = self.members.get(NodeId(node))
        return member is not None and _alive(member) and member.meta.ready and (boot is None or member.boot == boot)

    def steward(self, slot: int, claim: Token, now: float) -> NodeId | None:
        """The steward of a slot. claim: the largest claim in the slot's ledger.

        None while the takeover delay of a dead steward runs, or if no replica is ready.
        """
        _, holder, boot = claim
        if holder and self.ready(holder, boot):
            return NodeId(holder)
        if holder and self._recently_dead(holder, boot, now):
            return None
        return self._first(slot, now)

    def _first(self, slot: int, now: float) -> NodeId | None:
        """The first ready replica. If the home region is dead, the node in another region that keeps the copy;
        no other region may take the slot while the home region is alive.
        """
        replica = next((node for node in self.placement.owners(slot) if self.ready(node)), None)
        at_home = not self.placement.region_has_no_members(slot)
        if replica is not None and at_home:
            return replica
        if not self.regions.region_is_dead(region_of(slot), now):
            return None
        copy = self.placement.copy(slot) if at_home else replica
        return copy if copy is not None and self.ready(copy) else None

    def stewards(self, slots: range, claims: Mapping[int, Token], now: float) -> list[NodeId | None]:
        """`steward` for slots of one region. It is faster because unclaimed slots share a few replica lists."""
        replicas = list(map(self.placement.owners, slots))
        at_home = not self.placement.region_has_no_members(slots[0])
        first = {owners: next(filter(self.ready, owners), None) for owners in set(replicas) if at_home}
        return [
            (slot not in claims and first.get(owners)) or self.steward(slot, claims.get(slot, NO_TOKEN), now)
            for slot, owners in zip(slots, replicas, strict=True)
        ]

    def _recently_dead(self, holder: str, boot: int, now: float) -> bool:
        member = self.members.get(NodeId(holder))
        return (
            member is not None
            and member.state is State.DEAD
            and member.boot == boot
            and now < member.since + self.config.takeover_delay
        )

    def successor(self, slot: int, now: float) -> NodeId | None:
        """The replica that should get the slot from this node, once it is stable. None if this node keeps the
        slot.
        """
        for node in self.placement.owners(slot):
            if node == self.me:
                return None
            if self.ready(node) and self._stable(node, now):
                return node
        return None

    def intruder(self, slot: int, node: str, now: float) -> float | None:
        """When `node` came back, if it must have claimed the slot while it was cut off. Otherwise None.

        That is the case if the node was dead until just now, while most replicas of the slot, including this node,
        stayed. After a one-way partition two nodes may see each other like this, so `outvotes` agrees only once
        per return.
        """
        member = self.members.get(NodeId(node))
        if member is None or not self.damping.deaths(member.id, now) or self._stable(member.id, now):
            return None
        owners = self.placement.owners(slot)
        stayed = [
            one
            for one in owners
            if one == self.me or (one != node and self.ready(one) and self.members[one].since < member.since)
        ]
        return member.since if self.me in owners and 2 * len(stayed) > len(owners) else None

    def outvotes(self, slot: int, node: str, now: float) -> bool:
        """Returns True if this node, the former steward, should claim the slot again because an intruder holds
        the largest claim.
        """
        returned_at = self.intruder(slot, node, now)
        if self.leaving or returned_at is None or self._outvoted.get(slot) == (node, returned_at):
            return False
        self._outvoted[slot] = (node, returned_at)
        return True

    def _stable(self, node: NodeId, now: float) -> bool:
        required = self.damping.stable_after(node, self.config.stable_after, now)
        return now - self.members[node].since >= required


WINDOW = 600.0
"""Seconds for which a death counts against a node (penalty of ten minutes: reliability reference, section 3)."""
GROWTH = 4.0
"""Each further death makes the waiting time this many times longer: 10, 40, 160 s in the default profile."""
FLAPPING = 300.0
"""Shortest waiting time of a flapping node, in seconds."""
MANY = 3
"""A node with this many deaths within the window is flapping."""


class Damping:
    """Counts the deaths of other nodes that this node has seen."""

    def __init__(self) -> None:
        self._last_seen: dict[NodeId, tuple[Boot, State]] = {}
        self._deaths: dict[NodeId, deque[float]] = {}

    def observe(self, members: Mapping[NodeId, Member], now: float) -> None:
        """Counts a death if a live member is declared dead, or returns with a new boot. A leave does not count."""
        for node, member in members.items():
            boot, state = self._last_seen.get(node, (member.boot, member.state))
            died = member.state is State.DEAD or member.boot != boot
            if state in LIVE and died:
                self._deaths.setdefault(node, deque()).append(now)
            self._last_seen[node] = (member.boot, member.state)
        for node in self._last_seen.keys() - members.keys():
            del self._last_seen[node]

    def deaths(self, node: NodeId, now: float) -> int:
        """The deaths of a node within the window."""
        seen = self._deaths.get(node)
        while seen and seen[0] <= now - WINDOW:
            seen.popleft()
        return len(seen) if seen else 0

    def stable_after(self, node: NodeId, base: float, now: float) -> float:
        """Seconds that a returning node must stay alive before it gets its slots back. base: the value for a
        node that never died.
        """
        deaths = self.deaths(node, now)
        grown = base * GROWTH ** min(max(0, deaths - 1), 16)
        return min(WINDOW, max(grown, FLAPPING) if deaths >= MANY else grown)


class Regions:
    """What this node sees of all regions. own: the region of this node."""

    def __init__(self, own: str, takeover: float) -> None:
        self.own = own
        self.alive: frozenset[str] = frozenset((own,))
        self.answering: frozenset[str] = frozenset((own,))
        self.known: frozenset[str] = frozenset((own,))
        self._takeover = takeover
        self._began: float | None = None
        self._seen: dict[str, float] = {}

    def observe(self, members: Mapping[NodeId, Member], now: float) -> None:
        """Call this whenever the members change."""
        if self._began is None:
            self._began = now
        before = self.alive
        self.alive = self._regions_of(members, LIVE)
        self.answering = self._regions_of(members, {State.ALIVE})
        self.known = self._regions_of(members, set(State) - {State.LEFT})
        self._seen.update(dict.fromkeys(before | self.alive, now))

    def region_is_dead(self, region: str, now: float) -> bool:
        """Returns True if other regions may take over this region's tasks."""
        if region in self.alive or self._began is None or 2 * len(self.answering) < len(self.known):
            return False
        return now >= self._seen.get(region, self._began) + self._takeover

    def _regions_of(self, members: Mapping[NodeId, Member], states: Container[State]) -> frozenset[str]:
        """The regions of the members in these states, and this node's own region."""
        return frozenset((self.own, *(m.meta.region for m in members.values() if m.state in states)))


def _alive(member: Member) -> bool:
    return member.state in (State.ALIVE, State.SUSPECT)
