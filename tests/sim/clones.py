"""Hosts that change their addresses or are cloned, under load, partitions and stops.

Packets go to addresses here, not to ids. The production `OwnAddress` and `CloneGuard` decide. A hello is a call that
succeeds if both directions are open, and the member list stands in for the roster.
"""

import itertools
from collections import Counter
from typing import cast

from gossip.effects import Contact
from gossip.identity import NodeId
from gossip.member import LIVE
from node.base.address import get_host
from node.mesh.membership.clone_guard import CloneGuard
from node.mesh.membership.clones import POLL_INTERVAL
from node.mesh.membership.own_address import HostNetwork, OwnAddress
from tests.sim import checkers
from tests.sim.disk import RecordId
from tests.sim.node import SimNode
from tests.sim.world import World

ONE_IN = 5
SEED_REMAINDER = 3
"""`make sim` adds this scenario to every fifth seed."""
FAULTS = ("crash", "leave", "halves", "isolate", "one-way", "loss", "clock")
MEETINGS = ("after isolation", "after joining a side", "through peers only", "never")


class HostNode(SimNode):
    """A node that is reached only at `ip`, the current address of its host."""

    world: "HostWorld"
    ip: str
    origins: tuple[str, ...] = ()

    def start(self) -> None:
        self._online_since = self.now
        self._own_address = OwnAddress()
        self._start_boot()

    def _start_boot(self) -> None:
        self.address = f"{self._own_address.choose_host(HostNetwork([self.ip], self.ip))}:1"
        super().start()
        self._peers: set[str] = set()
        self.guard = CloneGuard(
            nonce=self.rng.getrandbits(63),
            boot=self.boot,
            online_since=self._online_since,
            origins=self.origins,
            has_peers=True,
            address=self.address,
        )
        self._call_later(POLL_INTERVAL, self._poll)

    def _restart(self) -> None:
        self.crash()
        self.disk.content.boot = max(self.boot, self.guard.restart_above)
        self._start_boot()

    def _poll(self) -> None:
        if self.has_left:
            return
        if self.guard.must_stop:
            assert self in self.world.clones, f"the original {self.name} has stopped for its clone"
            self.crash()
        elif self.guard.restart_above:
            self.hits["place taken back from a clone"] += 1
            self._restart()
        elif self._own_address.update_host(self.now, HostNetwork([self.ip], self.ip)):
            self.hits["new address followed"] += 1
            self.leave()
            self._call_later(1.5, self._restart)
        else:
            self._run_challenges()
            self._discover_member()
            self._call_later(POLL_INTERVAL, self._poll)

    def _run_challenges(self) -> None:
        peers = {member.address for member in self.swim.members.values() if member.state in LIVE} - {self.address}
        if peers - self._peers:
            self.guard.on_member_met()
        self._peers = peers
        members = peers or {member.address for member in self.swim.members.values()}
        answering = filter(None, map(self._challenge, self.guard.start_round(self.now, members)))
        entries = [node.swim.members.get(self.name) for node in answering if node.name != self.name]
        reports = [(entry.boot, entry.address) for entry in entries if entry]
        for _, address in reports:
            self._challenge(address)
        self.guard.resolve_conflict(reports)

    def _challenge(self, address: str) -> "HostNode | None":
        other = self._connect(address)
        if other and other.name == self.name:
            self.guard.handle_answer(other.guard.answer_challenge(self.guard.build_report(self.now), other.now))
        return other

    def _discover_member(self) -> None:
        """Try one advert."""
        address = self.rng.choice(self.world.members).address
        if address in self._peers or not (other := self._connect(address)):
            return
        if other.name == self.name:
            self.guard.suspect_address(address)
        else:
            self._handle_gossip_event(Contact(other.name, address))

    def _connect(self, address: str) -> "HostNode | None":
        other = self.world.hosts.get(get_host(address))
        can_reach = self.network.can_reach
        if other and other.up and can_reach(self.host, other.host) and can_reach(other.host, self.host):
            return other
        return None

    def _on_conflict(self, boot: int) -> None:
        self.guard.on_conflict(boot)

    def _on_packet(self, source: str, payload: bytes) -> None:
        super()._on_packet(source.partition("/")[0], payload)

    def _transmit(self, to: NodeId, payload: bytes, address: str = "") -> None:
        if not address and to in self.swim.members:
            address = self.swim.members[to].address
        if other := self.world.hosts.get(address.partition(":")[0]):
            self.network.send(self.host, other.host, payload)


class HostWorld(World):
    """`hosts`: by their current addresses. No task uses locks, which a clone that is cut off can break."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, nodes=4, faults=FAULTS, slots=8, pausing=0.0, counted=False, node_class=HostNode)
        self.originals = cast("list[HostNode]", self.members)
        self.clones: list[HostNode] = []
        self.hosts: dict[str, HostNode] = {}
        self._numbers = itertools.count(1)
        for node in self.originals:
            self._assign_address(node)

    def count_copies(self, name: RecordId) -> int:
        return super().count_copies(name) + sum(name in clone.disk.by_name for clone in self.clones)

    def is_boot_running(self, name: NodeId, boot: int) -> bool:
        return any(node.up and (node.name, node.boot) == (name, boot) for node in self.hosts.values())

    def _run_phases(self) -> None:
        self._start_nodes()
        for meeting in self.rng.sample(MEETINGS, 2):
            self._run_clone(meeting)
        for _ in range(3):
            for node in self.rng.sample(self.originals, self.rng.choice((1, 1, 2, len(self.originals)))):
                self._assign_address(node)
            self.injector.inject_random()
            self._run_load(self.rng.randint(1, 8))
        self.clock.run_until(max(self.clock.now, self.injector.until) + 3.0)
        self.wait_until(90.0, lambda _: self._check_addresses())
        self.heal()
        self.settle()

    def _assign_address(self, node: HostNode) -> None:
        self.hosts = {ip: other for ip, other in self.hosts.items() if other is not node}
        node.world = self
        node.ip = f"192.0.2.{next(self._numbers)}"
        self.hosts[node.ip] = node

    def _run_load(self, seconds: int) -> None:
        for _ in range(seconds):
            self.workload.submit_tasks()
            self.clock.run_for(1.0)

    def _run_clone(self, meeting: str) -> None:
        original, *peers = self.rng.sample(self.originals, len(self.originals))
        self._run_load(2)
        clone = self._copy_node(original)
        self._run_load(3)
        side = [] if meeting == "after isolation" else [peer.host for peer in peers[: self.rng.randint(1, len(peers))]]
        self.network.split([clone.host, *side], [node.host for node in self.members if node.host not in side])
        clone.start()
        if meeting != "through peers only" and self.rng.random() < 0.5:
            self._assign_address(original)
        if self.rng.random() < 0.5:
            self.injector.restart_node(self.rng.choice(peers), self.rng.uniform(0.3, 8.0))
        self._run_load(self.rng.randint(2, 10))
        if meeting == "never" and clone.up:
            clone.leave()
            self.clock.run_for(1.5)
            clone.crash()
        self.network.heal()
        if meeting == "through peers only":
            self.network.split([clone.host], [original.host])
        self.wait_until(60.0, lambda _: self._check_addresses())
        self.network.heal()
        self.hits[f"clone met {meeting}"] += 1

    def _copy_node(self, original: HostNode) -> HostNode:
        clone = HostNode(
            original.name, self.clock, self.network, self.sink, self.rng.getrandbits(32),
            config=original.config, gossip=self.gossip, watcher=self.watch, hits=self.hits,
        )  # fmt: skip
        self.clones.append(clone)
        clone.host = f"{original.name}/{len(self.clones)}"
        clone.life = 1000 * len(self.clones)  # the invariants tell processes apart by id and life
        clone.skew = original.skew
        clone.disk.restore(original.disk.snapshot())
        clone.disk.content.contacts = list(original.swim.list_contacts())
        clone.origins = (original.address,)
        self._assign_address(clone)
        return clone

    def _check_addresses(self) -> None:
        """No clone runs, and every member knows each original by its current boot and address."""
        assert not any(clone.up for clone in self.clones), "a clone still runs"
        checkers.members_agree(self)
        for node, observer in itertools.product(self.originals, repeat=2):
            member = observer.swim.members[node.name]
            assert node.up, f"{node.name} is down"
            assert not node.guard.has_result, f"{node.name} has yet to start again"
            assert (member.boot, get_host(member.address)) == (node.boot, node.ip), f"{observer.name} has {member}"


def simulate_clones(seed: int) -> Counter[str]:
    """Run the scenario with all invariants of a world. Returns how often each rare path was met."""
    world = HostWorld(seed)
    world.run()
    return world.hits
