"""All hosts of a mesh are replaced, each stopped with SIGTERM, while clients submit tasks and compete for locks.

Always: no lock has two holders, and its epochs grow (I3). Without faults: each stop ends before its timeout, and a
holder that renews its lock keeps it. While one host is dead, new hosts cost no lock, and can take locks themselves.
In the end the new hosts alone have all tasks, and grant locks in every slot.
"""

import functools
from collections import Counter
from collections.abc import Callable, Sequence

from node.core.departure import (
    FINISH_TIMEOUT,
    HANDOVER_TIMEOUT,
    begin_finishing,
    find_pending_handover,
    has_running_jobs,
)
from node.core.protocol.leases import LOCK_PREFIX, LeaseToken
from node.core.quorum.request import LeaseResult
from tests.sim import checkers
from tests.sim.node import SimNode
from tests.sim.world import World

ONE_IN = 3
"""`make sim` adds this scenario to every third seed."""
SLOTS = 12
LOCK_TTL = 8.0


class LockClients:
    """One lock in each slot. Its holder renews it and a rival tries to take it, each through any node.

    `always_competes`: rivals also try while the voters change. That may cost the holder its lock: see `_merge_promise`.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self.always_competes = False
        self.holders: dict[int, tuple[LeaseToken, float]] = {}
        """Slot -> the token that was granted last, and when it expires."""

    def send_requests(self) -> None:
        clock = self._world.clock
        is_changing = any(node.core.leases.electorates.needs_confirmation for node in self._world.members)
        for slot in range(SLOTS):
            if self._is_held(slot):
                self._propose_lease("renew", slot, self.holders[slot][0])
            if self.always_competes or not is_changing:
                self._propose_lease("take", slot, (0, f"client at {clock.now}", 0))
        clock.call_later(1.0, self.send_requests)

    def list_tokens(self) -> list[LeaseToken]:
        assert all(map(self._is_held, range(SLOTS))), "a lock is not available"
        return [self.holders[slot][0] for slot in range(SLOTS)]

    def _is_held(self, slot: int) -> bool:
        return slot in self.holders and self._world.clock.now < self.holders[slot][1]

    def _propose_lease(self, kind: str, slot: int, token: LeaseToken) -> None:
        if nodes := [node for node in self._world.members if node.up and node.core.leases.electorates.for_requests]:
            node = self._world.rng.choice(nodes)
            done = functools.partial(self._check_result, slot)
            node.core.leases.propose_lease(kind, f"{LOCK_PREFIX}{slot}", slot, token, done, ttl=LOCK_TTL, now=node.now)
            node.flush()

    def _check_result(self, slot: int, result: LeaseResult) -> None:
        if not result.won:
            return
        if slot in self.holders and (former := self.holders[slot][0]) != result.token:
            assert not self._is_held(slot), f"I3: lock {slot} is held by {former} and {result.token}"
            assert result.token[0] > former[0], f"I3: lock {slot} went from {former} back to {result.token}"
        self.holders[slot] = (result.token, result.until)


class Replacement:
    def __init__(self, seed: int, size: int) -> None:
        self.world = World(seed, nodes=2 * size, faults=(), slots=SLOTS, counted=False)
        self.old = self.world.members[:size]
        self.new = self.world.members[size:]
        self.world.members = []
        self.locks = LockClients(self.world)
        self.start_nodes(self.old)
        self.locks.send_requests()
        self.wait_until_settled()

    def start_nodes(self, nodes: Sequence[SimNode]) -> None:
        world = self.world
        world.members += [node for node in nodes if node not in world.members]
        for node in nodes:
            node.seeds = [(other.name, other.address) for other in world.members if other is not node]
            node.disk.content.contacts = []
            node.start()

    def send_sigterm(self, node: SimNode) -> None:
        """Take the steps of `NodeApp.stop`."""
        begin_finishing(node.core)
        node.stopping = True
        node.set_weight(node.weight)  # gossips the metadata
        began = node.now
        deadline = began + HANDOVER_TIMEOUT

        def finish() -> None:
            if has_running_jobs(node.core) and node.now < began + FINISH_TIMEOUT:
                node._call_later(0.1, finish)
                return
            node.core.executor.set_paused(paused=True)
            node.core.steward.hand_over_all_slots()
            node.set_weight(node.weight)
            poll()

        def poll() -> None:
            pending = find_pending_handover(node.core)
            if pending and node.now < deadline:
                node._call_later(0.1, poll)
                return
            self.world.hits["hand-over timed out" if pending else "hand-over ended"] += 1
            node.leave()
            node._call_later(0.5, node.crash)

        finish()

    def stop_nodes(self, nodes: Sequence[SimNode]) -> None:
        """Stop the nodes at once, and take their disks away."""
        world = self.world
        for _ in range(3):
            world.workload.submit_tasks(records=5)
        world.clock.run_for(0.1)
        began = world.clock.now
        for node in nodes:
            self.send_sigterm(node)
        while any(node.up for node in nodes):
            world.clock.run_for(0.2)
        assert world.clock.now < began + HANDOVER_TIMEOUT / 2, "a stop without faults was slow"
        world.members = [node for node in world.members if node not in nodes]

    def wait_until_settled(self) -> None:
        world = self.world
        world.wait_until(60.0, checkers.members_agree)
        world.wait_until(30.0, checkers.voters_agree)
        world.wait_until(30.0, checkers.replicas_agree)
        world.clock.run_for(3.0)
        world.wait_until(40.0, self._check_locks_are_renewed)

    def _check_locks_are_renewed(self, world: World) -> None:
        self.locks.list_tokens()
        assert all(until > world.clock.now + LOCK_TTL / 2 for _, until in self.locks.holders.values()), "no renewal"

    # ---- ways to replace the hosts

    def replace_starting_first(self) -> None:
        for old, new in zip(self.old, self.new, strict=True):
            self._add_hosts([new])
            self.stop_nodes([old])

    def replace_stopping_first(self) -> None:
        for old, new in zip(self.old, self.new, strict=True):
            self.stop_nodes([old])
            self._add_hosts([new])

    def replace_at_once(self) -> None:
        self._add_hosts([node for node in self.new if not node.up])
        self.stop_nodes(self.old)

    def replace_dead_host(self) -> None:
        """Kill a host, add all new hosts, and only then forget the dead one. The other old hosts stop in good order."""
        world = self.world
        dead, *rest = self.old
        dead.crash()
        world.members.remove(dead)
        world.wait_until(30.0, lambda _: self._check_is_shown_as_dead(dead))
        for node in self.new:
            self.start_nodes([node])
            world.wait_until(30.0, lambda _: self._check_is_shown_as_dead(dead))
            world.clock.run_for(3 * node.core.config.leases.stable_after)
            self.check_all_take_locks()

        for node in world.members:
            node.core.leases.forget_nodes(frozenset([dead.name]))
        world.wait_until(30.0, checkers.voters_agree)
        self.stop_nodes(rest)

    def _check_is_shown_as_dead(self, dead: SimNode) -> None:
        for node in self.world.members:
            assert node.core.leases.live == {other.name for other in self.world.members}, f"{dead.name} seems alive"

    def check_all_take_locks(self) -> None:
        """Check that every running node gets a free lock in every slot."""
        for node in self.world.members:
            results: list[LeaseResult] = []
            for slot in range(SLOTS):
                name = f"{LOCK_PREFIX}{node.name}/{slot}/{node.now}"
                node.core.leases.propose_lease("take", name, slot, (0, "new", 0), results.append, ttl=1, now=node.now)
            node.flush()
            self.world.clock.run_for(0.5)
            won = sum(result.won for result in results)
            assert won == SLOTS, f"{node.name} gets only {won} of {SLOTS} locks"

    def _add_hosts(self, nodes: Sequence[SimNode]) -> None:
        """Wait only until they are members: they may have neither data nor a vote yet."""
        self.start_nodes(nodes)
        self.world.wait_until(30.0, checkers.members_agree)

    # ---- what may happen before

    def restart_mesh(self) -> None:
        self.stop_nodes(self.old)
        self.start_nodes(self.old)
        self.wait_until_settled()

    def inject_faults(self) -> None:
        """Start, stop and kill old and new hosts, several at once, while partitions come and go."""
        world = self.world
        rng = world.rng
        hosts = self.old + self.new
        self.start_nodes(self.new)
        world.wait_until(30.0, checkers.members_agree)
        self.locks.always_competes = True
        for _ in range(16):
            for node in rng.sample(hosts, rng.randint(1, 3)):
                if not node.up:
                    self.start_nodes([node])
                elif rng.random() < 0.1:
                    node.crash()
                elif not node.stopping:
                    self.send_sigterm(node)
            world.clock.run_for(rng.uniform(0.0, 1.0))
            if rng.random() < 0.25:
                world.injector.split_in_halves(rng.uniform(1.0, 2 * LOCK_TTL))
            world.workload.submit_tasks(records=5)
            world.clock.run_for(rng.uniform(0.0, 4.0))
        world.network.heal()
        self.locks.always_competes = False
        while any(node.up and node.stopping for node in hosts):
            world.clock.run_for(1.0)
        self.start_nodes([node for node in hosts if not node.up])
        self.wait_until_settled()


PLANS: dict[str, tuple[Callable[[Replacement], None], ...]] = {
    "starting first": (Replacement.replace_starting_first,),
    "stopping first": (Replacement.replace_stopping_first,),
    "at once": (Replacement.restart_mesh, Replacement.replace_at_once),
    "after partitions": (Replacement.inject_faults, Replacement.replace_at_once),
    "while one is dead": (Replacement.replace_dead_host,),
}


def simulate_replacement(seed: int) -> Counter[str]:
    """Replace three or four hosts by the plan that the seed selects."""
    variant, index = divmod(seed, len(PLANS))
    return run_plan(list(PLANS)[index], seed=seed, size=3 + variant % 2)


def run_plan(name: str, *, seed: int, size: int) -> Counter[str]:
    """Replace all hosts by one of the `PLANS`. Then the first one returns with its old disk."""
    *preparations, replace = PLANS[name]
    mesh = Replacement(seed, size)
    world = mesh.world
    for prepare in preparations:
        prepare(mesh)
    tokens = mesh.locks.list_tokens()
    replace(mesh)
    mesh.wait_until_settled()
    world.wait_until(60.0, checkers.tasks_end)
    checkers.nothing_lost(world)
    mesh.start_nodes(mesh.old[:1])
    mesh.wait_until_settled()
    assert mesh.locks.list_tokens() == tokens, "a holder has lost its lock"
    return Counter({f"hosts replaced {name}": 1, "hand-over timed out": world.hits["hand-over timed out"]})
