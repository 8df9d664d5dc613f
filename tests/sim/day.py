"""`make sim-day`: how many submits a mesh of three answers in a simulated day of faults. Exit 1 below 99.99 %.

The cores, their gossip and their replication are real. The client is a model of `collect_node.client.connection` with
its
pauses: it reaches all nodes, and asks one after the other with the same key. No request is left out of the count.
"""

import sys
from functools import partial
from typing import NamedTuple

from collect_node.client.connection import MIN_ROUNDS, TIMEOUT, compute_retry_delay
from gossip.config import SwimConfig
from node.core.user_facts import group
from sharding.slots import LOCAL
from tests.sim import faults
from tests.sim.disk import Name
from tests.sim.model import spec
from tests.sim.node import SimNode
from tests.sim.run import cheap_processes, tune
from tests.sim.workload import FIRST, Submitted, Workload
from tests.sim.world import World

SECONDS = 600
"""Of one seed. Each begins with a new mesh, and has one of the long faults."""
REQUEST_EVERY, FAULT_EVERY = 4.0, 60.0
LONG = 120.0
LOOK = 0.05
"""Seconds between two looks for an answer."""


class Direct(Workload):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._answered: set[Name] = set()

    def forwarded(self, node: SimNode, slot: int) -> SimNode | None:
        """Each of three nodes is a replica, so it writes itself."""
        return node

    def _acknowledged(self, names: list[Name], level: int) -> None:
        super()._acknowledged(names, level)
        self._answered.update(names)

    def answered(self, task: Submitted) -> bool:
        """Whether its last write has an answer. That may be a refusal, because the disk is full."""
        return task.names[-1] in self._answered


class Outcome(NamedTuple):
    """`found`: the seed, the time, and the state of the nodes when the request began."""

    answered: bool
    seconds: float
    rounds: int
    found: str


class Request:
    def __init__(self, world: World, key: str) -> None:
        self._world, self._key, self._began = world, key, world.clock.now
        assert isinstance(world.workload, Direct)
        self._workload = world.workload
        raw = spec(1, sharded=False, secret=False, name=key)
        (self._group,) = group([raw], tenant=FIRST, key=key, region=LOCAL, slots=world.slots)
        self._task = Submitted(self._group.ids[0], self._group.slot, self._group.batch, 0, raw, FIRST)
        world.workload.owners[self._task.id] = FIRST
        self._found = f"seed {world.seed} at {self._began:.0f} s: {', '.join(map(_state, world.members))}"
        self._nodes = world.rng.sample(world.members, len(world.members))
        self._rounds = 0
        self.outcome: Outcome | None = None
        self._ask(0)

    def _ask(self, place: int) -> None:
        clock = self._world.clock
        self._rounds += place == 0
        if place < len(self._nodes):
            self._wait(place, self._nodes[place].life, clock.now + TIMEOUT, sent=False)
        elif (pause := compute_retry_delay(self._rounds, self._began + TIMEOUT - clock.now)) is not None:
            clock.after(pause, partial(self._ask, 0))
        else:
            self._end(answered=False)

    def _wait(self, place: int, life: int, until: float, *, sent: bool) -> None:
        """A frozen node reads the request when it thaws. The connection to a node breaks when it dies."""
        world, node = self._world, self._nodes[place]
        takes = not sent and _state(node) == "up"
        refuses = self._workload.answered(self._task) if sent else _state(node) not in ("up", "frozen")
        if self._task.acked or (takes and world.workload.entry(node, self._task)):
            self._end(answered=True)
        elif refuses or node.life != life or world.clock.now >= until:
            self._ask(place + 1)
        else:
            if takes:
                world.workload._send(self._group, self._key, [self._task], node)
            world.clock.after(LOOK, partial(self._wait, place, life, until, sent=sent or takes))

    def _end(self, *, answered: bool) -> None:
        self.outcome = Outcome(answered, self._world.clock.now - self._began, self._rounds, self._found)


def _state(node: SimNode) -> str:
    if not node.up or node.left:
        return "down"
    return "frozen" if node.frozen else "disk full" if node.stalled else "up"


def rolling_restart(world: World) -> None:
    def restart(node: SimNode) -> None:
        if _state(node) == "up":
            world.troubles.restart(node, 10.0)

    for turn, node in enumerate(world.members):
        world.clock.after(20.0 * turn, partial(restart, node))


def lost_node(world: World) -> None:
    """It comes back with an empty disk."""
    node = world.rng.choice(world.members)
    if node.up:
        world.troubles._down(node, LONG)
        world.troubles.lost(node.disk.wipe())


def long_cut(world: World) -> None:
    """The end of a short cut heals it too."""
    world.troubles.isolate(LONG)


def play(seed: int) -> tuple[int, list[Outcome]]:
    """The number of short faults, and what became of each request."""
    world = World(seed, nodes=3, seconds=SECONDS, faults=(), gossip=SwimConfig.lan(), counted=False)
    world.workload, world.troubles.enabled = Direct(world), list(faults.ACTIONS)
    world._begin()
    for _ in range(int(SECONDS / FAULT_EVERY)):
        world.clock.after(world.rng.uniform(0, SECONDS), world.troubles.strike)
    long_fault = (rolling_restart, lost_node, long_cut)[seed % 3]
    world.clock.after(world.rng.uniform(0, SECONDS - LONG), partial(long_fault, world))
    requests = []
    for number in range(int(SECONDS / REQUEST_EVERY)):
        requests.append(Request(world, f"request-{number}"))
        world.clock.run_for(REQUEST_EVERY)
    while len(outcomes := [one.outcome for one in requests if one.outcome]) < len(requests):
        world.clock.run_for(1.0)
    return sum(world.hits[name] for name in faults.ACTIONS), outcomes


def main(hours: int) -> int:
    with cheap_processes().Pool(initializer=tune, maxtasksperchild=10) as pool:
        played = pool.map(play, range(1, hours * 3600 // SECONDS + 1), chunksize=1)
    outcomes = [one for _, some in played for one in some]
    for one in outcomes:
        if one.rounds > MIN_ROUNDS or not one.answered:
            print(f"{one.found}; {'answered' if one.answered else 'GIVEN UP'} after {one.seconds:.1f} s")
    times = [one.seconds for one in outcomes if one.answered]
    print(f"{sum(count for count, _ in played):,} short faults and {len(played)} long ones")
    for limit in (1, 5, 10):
        print(f"within {limit} s: {sum(time <= limit for time in times) / len(outcomes):.3%}")
    share = len(times) / len(outcomes)
    print(f"{len(times):,} of {len(outcomes):,} answered: {share:.3%}; the slowest after {max(times):.1f} s")
    return int(share < 0.9999)


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1])))
