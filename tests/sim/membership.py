"""Run many membership state machines on the simulated network, and check their views under faults.

`python -m tests.sim.membership --n 3 10 100 --loss 0 5 25 --seeds 5` prints the membership figures.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass, field

from gossip.config import SwimConfig
from gossip.effects import Changed, Conflict, Effect, Event, Forget, Lagged, Leave, Left, Received, Send, Tick
from gossip.identity import Boot, NodeId
from gossip.member import LIVE, RANK, Member, MemberState, Meta
from gossip.swim import Swim
from tests.sim.clock import Clock, Timer
from tests.sim.network import Link, Network


@dataclass(slots=True)
class GossipNode:
    """One running machine. address is its endpoint on the network. held: what arrived while it was frozen."""

    swim: Swim
    id: NodeId
    address: str
    frozen: bool = False
    held: list[Received] = field(default_factory=list)
    timer: Timer | None = None
    due: float | None = None


@dataclass(frozen=True, slots=True)
class ObservedChange:
    """A change that an observer reported."""

    at: float
    observer: NodeId
    changed: Changed


class GossipMesh:
    """live: the running machines by node. Each handled event is checked against I14.

    buried: deaths reported of running, unfrozen, reachable members (at, observer, subject).
    """

    def __init__(
        self, seed: int, *, config: SwimConfig | None = None, link: Link | None = None, logged: bool = False
    ) -> None:
        self.rng = random.Random(seed)
        self.clock = Clock()
        self.network = Network(self.clock, random.Random(self.rng.random()), link, logged=logged)
        self.config = config or SwimConfig.lan()
        self.live: dict[NodeId, GossipNode] = {}
        self.changes: list[ObservedChange] = []
        self.conflicts: list[tuple[NodeId, Conflict]] = []
        self.buried: list[tuple[float, NodeId, NodeId]] = []
        self.boots: dict[NodeId, int] = {}
        self.addresses: dict[NodeId, str] = {}
        self._names: dict[str, NodeId] = {}
        self._raised: dict[NodeId, int] = {}
        self._order = BeliefOrder()

    def add_nodes(self, n: int, *, settle: float = 0.0) -> list[NodeId]:
        """n new nodes that know the first one."""
        nodes = [NodeId(f"n{number}") for number in range(len(self.boots), len(self.boots) + n)]
        for node in nodes:
            self.start_node(node, contacts=[(nodes[0], f"{nodes[0]}:1")])
        self.clock.run_for(settle)
        return nodes

    def start_node(
        self,
        node: NodeId,
        *,
        address: str | None = None,
        contacts: list[tuple[NodeId, str]] | None = None,
        boot: int | None = None,
        config: SwimConfig | None = None,
    ) -> GossipNode:
        """A first or next life, at the same address unless another is given."""
        boot = self.boots.get(node, 0) + 1 if boot is None else boot
        address = address or self.addresses.get(node, f"{node}:1")
        station = GossipNode(
            Swim(
                me=node,
                boot=Boot(boot),
                address=address,
                meta=Meta(name=str(node), machine=str(node), http=f"{node}:8700", ready=True),
                config=config or self.config,
                rng=random.Random(self.rng.random()),
                contacts=contacts or (),
            ),
            node,
            address,
        )
        self.boots[node], self.addresses[node], self.live[node] = boot, address, station
        self._names[address] = node
        self._order.reset_observer(node)
        self.network.register(address, lambda source, payload: self._on_packet(station, source, payload))
        self._handle_event(station, Tick())
        return station

    def crash_node(self, node: NodeId) -> list[tuple[NodeId, str]]:
        """Stop the node without a goodbye, and return its stored contacts."""
        station = self.live.pop(node)
        self._disconnect(station)
        return station.swim.list_contacts()

    def restart_node(self, node: NodeId, *, address: str | None = None) -> GossipNode:
        """Crash and next life, with the contacts of the one before."""
        return self.start_node(node, contacts=self.crash_node(node), address=address)

    def leave(self, node: NodeId) -> None:
        self.send_event(node, Leave())

    def forget_node(self, node: NodeId, *, by: list[NodeId]) -> None:
        for observer in by:
            self.send_event(observer, Forget(node))

    def send_event(self, node: NodeId, event: Event) -> None:
        self._handle_event(self.live[node], event)

    def freeze_node(self, node: NodeId) -> None:
        self.live[node].frozen = True

    def thaw_node(self, node: NodeId) -> None:
        """As the driver does: notes that it is late, drains what came in, only then looks at its timers."""
        station = self.live[node]
        station.frozen = False
        late = 0.0 if station.due is None else self.clock.now - station.due
        if late > 0.05:
            self._handle_event(station, Lagged(late))
        held, station.held = station.held, []
        for received in held:
            self._handle_event(station, received)
        self._handle_event(station, Tick())

    def get_live_states(self, observer: NodeId) -> dict[NodeId, MemberState]:
        """What the observer believes of all it holds for live members."""
        members = self.live[observer].swim.members
        return {node: members[node].state for node in sorted(members) if members[node].state in LIVE}

    def get_member(self, observer: NodeId, subject: NodeId) -> Member | None:
        return self.live[observer].swim.members.get(subject)

    def has_converged(self) -> bool:
        """I13: all live nodes have equal member lists; dead ones are absent, and no live node is missing."""
        expected = dict.fromkeys(sorted(self.live), MemberState.ALIVE)
        return all(self.get_live_states(node) == expected for node in self.live)

    def run_until_converged(self, limit: float) -> float:
        """Seconds until I13 holds."""
        taken = self.clock.run_while(lambda: not self.has_converged(), limit=limit, step=0.05)
        assert self.has_converged(), {node: self.get_live_states(node) for node in self.live}
        return taken

    def _disconnect(self, station: GossipNode) -> None:
        self.network.unregister(station.address)
        if station.timer is not None:
            station.timer.cancel()

    def _on_packet(self, station: GossipNode, source: str, payload: bytes) -> None:
        received = Received(self._names[source], payload)
        if station.frozen:
            station.held.append(received)
        else:
            self._handle_event(station, received)

    def _on_timer(self, station: GossipNode) -> None:
        station.timer = None
        if not station.frozen:
            self._handle_event(station, Tick())

    def _handle_event(self, station: GossipNode, event: Event) -> None:
        for effect in station.swim.handle(event, self.clock.now):
            self._apply_effect(station, effect)
        own = station.swim.members[station.id]
        self._raised[own.id] = max(self._raised.get(own.id, 0), own.incarnation)
        due = station.swim.next_deadline()
        if due != station.due or station.timer is None:
            if station.timer is not None:
                station.timer.cancel()
            station.due = due
            station.timer = None if due is None else self.clock.call_at(due, self._make_timer_callback(station))

    def _make_timer_callback(self, station: GossipNode) -> Callable[[], None]:
        return lambda: self._on_timer(station)

    def _apply_effect(self, station: GossipNode, effect: Effect) -> None:
        match effect:
            case Send(to, address, payload):
                if self._names.get(address) == to:
                    self.network.send(station.address, address, payload)
            case Changed(member, _):
                self._on_member_changed(station, member, effect)
            case Conflict():
                self.conflicts.append((station.id, effect))
            case Left():
                self.live.pop(station.id)
                self.clock.call_later(0.0, lambda: self._disconnect(station))

    def _on_member_changed(self, station: GossipNode, member: Member, changed: Changed) -> None:
        self.changes.append(ObservedChange(self.clock.now, station.id, changed))
        self._order.check(station.id, member)
        if member.id != station.id:
            assert member.incarnation <= self._raised[member.id], "I14: raised by another than the subject"
        subject = self.live.get(member.id)
        if member.state is not MemberState.DEAD or subject is None or subject.frozen:
            return
        if self.network.can_reach(subject.address, station.address):
            self.buried.append((self.clock.now, station.id, member.id))


class BeliefOrder:
    """I14: what one life of a node believes of another never moves backwards in (incarnation, state)."""

    def __init__(self) -> None:
        self._believed: dict[tuple[NodeId, NodeId], tuple[int, int]] = {}

    def reset_observer(self, observer: NodeId) -> None:
        for pair in [pair for pair in self._believed if pair[0] == observer]:
            del self._believed[pair]

    def check(self, observer: NodeId, member: Member) -> None:
        belief = (member.incarnation, RANK[member.state])
        before = self._believed.get((observer, member.id), (-1, -1))
        assert belief >= before, f"I14: {observer} of {member.id}: {before} -> {belief}"
        self._believed[observer, member.id] = belief


if __name__ == "__main__":
    from tests.sim.membership_figures import main

    main()
