"""Runs the production lease code on simulated clocks, network and disks, with every kind of fault. Invariant I3 is
checked at each grant.
"""

import functools
import random
from collections import Counter
from collections.abc import Callable

import msgspec

from gossip.identity import Boot, NodeId
from gossip.member import Member, MemberState, Meta
from node.core.protocol import messages
from node.core.protocol.effects import SavePromises
from node.core.protocol.leases import LeaseToken
from node.core.quorum.quorum import LeaseConfig, QuorumLeases
from node.core.quorum.request import LeaseResult
from state.replication.messages import Send
from tests.sim.clock import Clock

MAX_CLOCK_DRIFT = 0.01
SLOTS = 2
NAMES = ("lock/x", "slot/y")
LOCK_IDLE_SECONDS = 7.0
"""Seconds after which a lock is free if it is not renewed"""
CONFIG = LeaseConfig(ttl=5.0, stable_after=0.5)


class InvariantViolation(AssertionError):
    """I3 does not hold."""


class HeldLease:
    """A lease that a node believes to hold since its last start. `end`: in real time."""

    def __init__(self, token: LeaseToken, until: float, end: float) -> None:
        self.token, self.until, self.end = token, until, end


class SimulatedNode:
    """One node with all its restarts. Its clock has its own speed and origin."""

    def __init__(self, name: str, world: "LeaseSimulation") -> None:
        self.name = NodeId(name)
        self.world = world
        self.offset = world.rng.uniform(0, 1e6)
        self.speed = 1 + world.rng.uniform(-MAX_CLOCK_DRIFT, MAX_CLOCK_DRIFT)
        self.boot = 0
        self.disk: list[bytes] = []
        self.unsynced: list[bytes] = []
        self.up = self.frozen = False
        self.held_back: list[Callable[[], None]] = []
        self.view: dict[NodeId, Member] = {}
        self.states: dict[NodeId, MemberState] = {}
        """What this node's failure detector says of other nodes; alive by default."""
        self.holds: dict[str, HeldLease] = {}
        self.asking: set[str] = set()
        self.leases: QuorumLeases

    @property
    def local_time(self) -> float:
        return self.offset + self.world.clock.now * self.speed

    def to_real_time(self, local: float) -> float:
        return (local - self.offset) / self.speed

    def start(self, *, founded: bool = False) -> None:
        self.boot += 1
        self.up, self.frozen, self.held_back = True, False, []
        self.holds, self.asking = {}, set()
        rng = random.Random(self.world.rng.random())
        self.leases = QuorumLeases(
            self.name, Boot(self.boot), CONFIG, replicas=3, slots=SLOTS, rng=rng,
        )  # fmt: skip
        for item in self.disk:
            self.leases.load_record(item)
        self.leases.founded = founded
        self.leases.start(self.local_time)
        self.leases.update_members(self.view, self.local_time)
        self.tick(self.boot)

    def crash(self) -> None:
        self.up = False
        self.holds.clear()
        self.unsynced.clear()

    def run(self, act: Callable[[], None]) -> None:
        """Act now, or when the node is no longer frozen; never after a crash."""
        boot = self.boot
        if not self.up:
            return
        if self.frozen:
            self.held_back.append(lambda: self.run(act) if self.boot == boot else None)
            return
        act()
        self.flush()

    def unfreeze(self) -> None:
        self.frozen = False
        actions, self.held_back = self.held_back, []
        self.world.rng.shuffle(actions)
        for act in actions:
            act()

    def tick(self, boot: int) -> None:
        if self.boot != boot or not self.up:
            return
        self.run(lambda: self.leases.tick(self.local_time))
        self.run(self.use_leases)
        self.world.clock.call_later(0.1, lambda: self.tick(boot))

    def see(self, view: dict[NodeId, Member]) -> None:
        self.view = {
            name: msgspec.structs.replace(member, state=self.states.get(name, MemberState.ALIVE))
            for name, member in view.items()
        }
        self.run(lambda: self.leases.update_members(self.view, self.local_time))

    def see_state(self, name: NodeId, state: MemberState) -> None:
        self.states[name] = state
        self.see(self.view)

    def receive(self, sender: NodeId, payload: bytes) -> None:
        self.run(lambda: self.leases.handle_message(sender, messages.decode_message(payload), self.local_time))

    def flush(self) -> None:
        while effects := self.leases.flush():
            for effect in effects:
                if isinstance(effect, Send):
                    self.world.send(self.name, effect.to, effect.message)
                elif isinstance(effect, SavePromises):
                    self.persist_promises(effect)

    def persist_promises(self, effect: SavePromises) -> None:
        self.unsynced.extend(effect.items)
        boot, count = self.boot, len(effect.items)

        def synced() -> None:
            if self.boot == boot and self.up:
                self.disk.extend(self.unsynced[:count])
                del self.unsynced[:count]
                self.run(lambda: self.leases.on_promises_saved(effect.serial))

        self.world.after_write(self.name, synced)
        if self.world.rng.random() < 0.03:  # a crash between what it decided and what its disk holds
            self.world.clock.call_later(self.world.rng.uniform(0, 0.05), lambda: self.world.restart(self))

    # ---- the workload

    def use_leases(self) -> None:
        rng = self.world.rng
        for number, name in enumerate(NAMES):
            if name in self.asking or (name == NAMES[0] and self.world.clock.now < self.world.idle_until):
                continue
            hold = self.holds.get(name)
            if hold is not None and self.local_time >= hold.until:
                del self.holds[name]
                hold = None
            if hold is None:
                if rng.random() < 0.05:
                    self.propose_lease("take", name, number, (0, str(self.name), self.boot))
            elif rng.random() < 0.02:
                del self.holds[name]
                self.propose_lease("release", name, number, hold.token)
            elif rng.random() < 0.1:
                self.propose_lease("renew", name, number, hold.token)

    def propose_lease(self, kind: str, name: str, slot: int, token: LeaseToken) -> None:
        self.asking.add(name)
        ttl = self.world.rng.choice((2.0, 5.0))

        def done(result: LeaseResult) -> None:
            self.asking.discard(name)
            self.world.seen[f"{kind} {'won' if result.won else 'lost'}"] += 1
            if kind != "release" and result.won:
                self.world.seen["won without a vote"] += not self.leases.electorates.settled
                self.world.check_grant(self, name, result)

        self.leases.propose_lease(kind, name, slot, token, done, ttl=ttl)


class LeaseSimulation:
    """`run()`: a random history of a mesh of `size` nodes under `seed`. `seen` counts what happened."""

    def __init__(self, seed: int, size: int = 3, *, seconds: float = 60.0) -> None:
        self.rng = random.Random(seed)
        self.clock = Clock()
        self.seconds = seconds
        self.seen: Counter[str] = Counter()
        self.owners: dict[tuple[str, int], LeaseToken] = {}
        self.max_epochs: dict[str, int] = {}
        names = "abcdef"
        self.peers = {NodeId(name): SimulatedNode(name, self) for name in names[:size]}
        self.spare = [NodeId(name) for name in names[size : size + 2]]
        self.members = {name: self.make_member(name) for name in self.peers}
        """Nodes that send and get lists of voters, never their hashes."""
        self.sides: dict[NodeId, int] = {}
        self.busy_until: dict[NodeId, float] = {}
        self.loss = self.rng.choice((0.0, 0.05, 0.2))
        self.calm = False
        self.idle_until = 0.0

    def make_member(self, name: NodeId, weight: float = 1.0) -> Member:
        return Member(name, Boot(1), 0, MemberState.ALIVE, name, Meta(name=name, weight=weight), 0.0)

    # ---- the network and the disk

    def send(self, source: NodeId, to: NodeId, message: messages.ReplicaMessage) -> None:
        payload = messages.encode_message(message)
        self.seen[type(message).__name__] += 1
        if self.sides.get(source, 0) != self.sides.get(to, 0) or (self.rng.random() < self.loss and not self.calm):
            return
        for _ in range(1 + (self.rng.random() < 0.05)):
            slow = self.rng.random() < 0.03 and not self.calm
            delay = self.rng.uniform(0.5, 8) if slow else self.rng.uniform(0.001, 0.05)
            self.clock.call_later(delay, lambda: self.deliver_message(source, to, payload))

    def deliver_message(self, source: NodeId, to: NodeId, payload: bytes) -> None:
        if to in self.peers:
            self.peers[to].receive(source, payload)

    def after_write(self, name: NodeId, act: Callable[[], None]) -> None:
        at = max(self.busy_until.get(name, 0.0), self.clock.now + self.rng.uniform(0.001, 0.1))
        self.busy_until[name] = at
        self.clock.call_at(at, act)

    # ---- the checker

    def check_grant(self, peer: SimulatedNode, name: str, result: LeaseResult) -> None:
        """Called when a node believes that it holds the lease."""
        now = self.clock.now
        if peer.to_real_time(result.until) <= now:
            return
        for other in self.peers.values():
            hold = other.holds.get(name)
            if other is not peer and other.up and hold is not None and hold.end > now:
                raise InvariantViolation(
                    f"at {now:.3f} {name} is held by {peer.name} {result.token} and, until {hold.end:.3f}, by "
                    f"{other.name} {hold.token}"
                )
        epoch = result.token[0]
        owner = self.owners.setdefault((name, epoch), result.token)
        if owner != result.token:
            raise InvariantViolation(f"epoch {epoch} of {name} is that of {owner} and of {result.token}")
        before = peer.holds.get(name)
        renewed = before is not None and before.token == result.token
        if not renewed and epoch < self.max_epochs.get(name, 0) and self.owners[name, epoch] is result.token:
            raise InvariantViolation(f"{name}: epoch {epoch} after {self.max_epochs[name]}")
        self.max_epochs[name] = max(epoch, self.max_epochs.get(name, 0))
        until = max(result.until, before.until) if renewed and before is not None else result.until
        peer.holds[name] = HeldLease(result.token, until, peer.to_real_time(until))

    # ---- faults

    def run(self) -> None:
        first, *others = self.peers.values()
        for peer in self.peers.values():
            peer.view = dict(self.members)
        first.start(founded=True)
        for peer in others:
            peer.start()
        self.clock.run_for(self.rng.uniform(0, 6))
        changes = 0
        while self.clock.now < self.seconds:
            self.clock.run_for(self.rng.uniform(0.2, 4))
            kind = self.rng.choice(("crash", "freeze", "cut", "heal", "map", "forget", "die", "accuse", "none"))
            if kind == "map":
                changes += 1
                if changes > 2:
                    continue
            self.seen[kind] += 1
            getattr(self, kind)()

    def none(self) -> None:
        """Nothing goes wrong for a while."""

    def crash(self) -> None:
        self.restart(self.rng.choice(list(self.peers.values())))

    def restart(self, peer: SimulatedNode) -> None:
        if peer.up:
            self.seen["unsynced"] += bool(peer.unsynced)
            peer.crash()
            self.clock.call_later(self.rng.choice((0.1, self.rng.uniform(0.1, 5))), peer.start)

    def die(self) -> None:
        """A node is down for long, and the others show it as dead. Often a new node joins meanwhile."""
        peer = self.rng.choice(list(self.peers.values()))
        if not peer.up:
            return
        seconds = self.rng.uniform(5, 20)
        peer.crash()
        self.clock.call_later(seconds, peer.start)
        self.show_as_dead(peer.name, list(self.peers.values()), seconds)
        if self.spare and self.rng.random() < 0.7:
            self.seen["replacement"] += 1
            self.clock.run_for(self.rng.uniform(0, 3))
            self.add_node(self.spare.pop(0))
            self.spread_members()

    def accuse(self) -> None:
        """Some nodes show a node as dead although it runs."""
        peers = list(self.peers.values())
        observers = self.rng.sample(peers, self.rng.randint(1, len(peers)))
        self.show_as_dead(self.rng.choice(peers).name, observers, self.rng.uniform(2, 10))

    def show_as_dead(self, name: NodeId, observers: list[SimulatedNode], seconds: float) -> None:
        """Each observer suspects the node, declares it dead, and sees it alive after `seconds`, at its own times."""
        steps = ((0, MemberState.SUSPECT), (1, MemberState.DEAD), (seconds, MemberState.ALIVE))
        for peer in observers:
            if peer.name != name:
                for delay, state in steps:
                    self.clock.call_later(delay + self.rng.random(), functools.partial(peer.see_state, name, state))

    def freeze(self) -> None:
        peer = self.rng.choice(list(self.peers.values()))
        if peer.up and not peer.frozen:
            peer.frozen = True
            self.clock.call_later(self.rng.uniform(0.5, 9), peer.unfreeze)

    def forget(self) -> None:
        """No node wants the lock for a while. Then voters forget it."""
        self.idle_until = self.clock.now + LOCK_IDLE_SECONDS
        self.clock.call_later(LOCK_IDLE_SECONDS, self.forget_promises)

    def forget_promises(self) -> None:
        peers = list(self.peers.values())
        for peer in self.rng.sample(peers, self.rng.randint(1, len(peers))):
            if peer.up and not peer.frozen:
                known = NAMES[0] in peer.leases.voter.promises
                peer.run(functools.partial(peer.leases.voter.forget_idle_locks, peer.local_time, 0.0))
                self.seen["forgotten"] += known and NAMES[0] not in peer.leases.voter.promises

    def cut(self) -> None:
        self.sides = {name: self.rng.randrange(2) for name in self.peers}

    def heal(self) -> None:
        self.sides = {}

    def map(self) -> None:
        """Nodes join, or the weight of a node changes, so that other nodes vote. Each node learns of it at another
        time.
        """
        if self.spare and self.rng.random() < 0.6:
            for _ in range(self.rng.choice((1, 2))):
                if self.spare:
                    self.add_node(self.spare.pop(0))
        else:
            name = self.rng.choice(list(self.members))
            self.members[name] = self.make_member(name, self.rng.choice((0.02, 50.0)))
        self.spread_members()

    def spread_members(self) -> None:
        longest = self.rng.choice((1, 8))
        for peer in self.peers.values():
            view = dict(self.members)
            self.clock.call_later(self.rng.uniform(0, longest), lambda peer=peer, view=view: peer.see(view))  # type: ignore[misc]

    def add_node(self, name: NodeId) -> None:
        self.members[name] = self.make_member(name)
        peer = self.peers[name] = SimulatedNode(name, self)
        peer.view = dict(self.members)
        peer.start()
