"""`make sim-day`: how many submits a mesh of three answers in a simulated day of faults. Exit 1 below 99.99 %.

The cores, their gossip and their replication are real. The client is a model of `collect_node.client.connection` with
its pauses: it reaches all nodes, and asks one after the other with the same key. No request is left out of the count.

A run of 24 hours takes about five minutes of CPU time, and writes the table of docs/internals/benchmarks.md.
"""

import sys
from functools import partial
from typing import NamedTuple

from collect_node.client.connection import MIN_ROUNDS, TIMEOUT, compute_retry_delay
from gossip.config import SwimConfig
from node.core.user_facts import split_submit
from sharding.slots import DEFAULT_REGION
from tests.bench.results_page import publish_table
from tests.sim import faults
from tests.sim.disk import RecordId
from tests.sim.model import make_spec
from tests.sim.node import SimNode
from tests.sim.run import get_forkserver, tune_process
from tests.sim.workload import FIRST_TENANT, SubmittedTask, Workload
from tests.sim.world import World
from tests.tools.references.markdown import render_table

SECONDS = 600
"""Of one seed. Each begins with a new mesh, and has one of the long faults."""
REQUEST_EVERY, FAULT_EVERY = 4.0, 60.0
LONG_FAULT_SECONDS = 120.0
POLL_INTERVAL = 0.05


class DirectWorkload(Workload):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._answered: set[RecordId] = set()

    def find_write_target(self, node: SimNode, slot: int) -> SimNode | None:
        """Each of three nodes is a replica, so it writes itself."""
        return node

    def _check_acknowledgement(self, names: list[RecordId], level: int) -> None:
        super()._check_acknowledgement(names, level)
        self._answered.update(names)

    def is_answered(self, task: SubmittedTask) -> bool:
        """Whether its last write has an answer. That may be a refusal, because the disk is full."""
        return task.names[-1] in self._answered


class Outcome(NamedTuple):
    """`context`: the seed, the time, and the state of the nodes when the request began."""

    answered: bool
    seconds: float
    rounds: int
    context: str


class Request:
    def __init__(self, world: World, key: str) -> None:
        self._world, self._key, self._began = world, key, world.clock.now
        assert isinstance(world.workload, DirectWorkload)
        self._workload = world.workload
        raw = make_spec(1, sharded=False, secret=False, name=key)
        (self._group,) = split_submit([raw], tenant=FIRST_TENANT, key=key, region=DEFAULT_REGION, slots=world.slots)
        self._task = SubmittedTask(self._group.ids[0], self._group.slot, self._group.id, 0, raw, FIRST_TENANT)
        world.workload.owners[self._task.id] = FIRST_TENANT
        self._context = f"seed {world.seed} at {self._began:.0f} s: {', '.join(map(_describe_node, world.members))}"
        self._nodes = world.rng.sample(world.members, len(world.members))
        self._rounds = 0
        self.outcome: Outcome | None = None
        self._ask_node(0)

    def _ask_node(self, index: int) -> None:
        clock = self._world.clock
        self._rounds += index == 0
        if index < len(self._nodes):
            self._await_answer(index, self._nodes[index].life, clock.now + TIMEOUT, sent=False)
        elif (pause := compute_retry_delay(self._rounds, self._began + TIMEOUT - clock.now)) is not None:
            clock.call_later(pause, partial(self._ask_node, 0))
        else:
            self._record_outcome(answered=False)

    def _await_answer(self, index: int, life: int, until: float, *, sent: bool) -> None:
        """A frozen node reads the request when it thaws. The connection to a node breaks when it dies."""
        world, node = self._world, self._nodes[index]
        takes = not sent and _describe_node(node) == "up"
        refuses = self._workload.is_answered(self._task) if sent else _describe_node(node) not in ("up", "frozen")
        if self._task.acked or (takes and world.workload.find_entry(node, self._task)):
            self._record_outcome(answered=True)
        elif refuses or node.life != life or world.clock.now >= until:
            self._ask_node(index + 1)
        else:
            if takes:
                world.workload._send_submission(self._group, self._key, [self._task], node)
            world.clock.call_later(POLL_INTERVAL, partial(self._await_answer, index, life, until, sent=sent or takes))

    def _record_outcome(self, *, answered: bool) -> None:
        self.outcome = Outcome(answered, self._world.clock.now - self._began, self._rounds, self._context)


def _describe_node(node: SimNode) -> str:
    if not node.up or node.has_left:
        return "down"
    return "frozen" if node.frozen else "disk full" if node.stalled else "up"


def restart_in_turn(world: World) -> None:
    def restart(node: SimNode) -> None:
        if _describe_node(node) == "up":
            world.injector.restart_node(node, 10.0)

    for turn, node in enumerate(world.members):
        world.clock.call_later(20.0 * turn, partial(restart, node))


def lose_node(world: World) -> None:
    """Crash a node, which comes back with an empty disk."""
    node = world.rng.choice(world.members)
    if node.up:
        world.injector._take_down(node, LONG_FAULT_SECONDS)
        world.injector.record_loss(node.disk.wipe())


def isolate_for_long(world: World) -> None:
    """The end of a short cut heals it too."""
    world.injector.isolate_node(LONG_FAULT_SECONDS)


def simulate_seed(seed: int) -> tuple[int, list[Outcome]]:
    """The number of short faults, and what became of each request."""
    world = World(seed, nodes=3, seconds=SECONDS, faults=(), gossip=SwimConfig.lan(), counted=False)
    world.workload, world.injector.enabled = DirectWorkload(world), list(faults.ACTIONS)
    world._start_nodes()
    for _ in range(int(SECONDS / FAULT_EVERY)):
        world.clock.call_later(world.rng.uniform(0, SECONDS), world.injector.inject_random)
    long_fault = (restart_in_turn, lose_node, isolate_for_long)[seed % 3]
    world.clock.call_later(world.rng.uniform(0, SECONDS - LONG_FAULT_SECONDS), partial(long_fault, world))
    requests = []
    for number in range(int(SECONDS / REQUEST_EVERY)):
        requests.append(Request(world, f"request-{number}"))
        world.clock.run_for(REQUEST_EVERY)
    while len(outcomes := [request.outcome for request in requests if request.outcome]) < len(requests):
        world.clock.run_for(1.0)
    return sum(world.hits[name] for name in faults.ACTIONS), outcomes


def main(hours: int) -> int:
    with get_forkserver().Pool(initializer=tune_process, maxtasksperchild=10) as pool:
        played = pool.map(simulate_seed, range(1, hours * 3600 // SECONDS + 1), chunksize=1)
    outcomes = [outcome for _, seed_outcomes in played for outcome in seed_outcomes]
    for outcome in outcomes:
        if outcome.rounds > MIN_ROUNDS or not outcome.answered:
            print(f"{outcome.context}; {'answered' if outcome.answered else 'GIVEN UP'} after {outcome.seconds:.1f} s")
    times = [outcome.seconds for outcome in outcomes if outcome.answered]
    share = len(times) / len(outcomes)
    rows = [(f"within {limit} s", f"{sum(time <= limit for time in times) / len(outcomes):.3%}") for limit in (1, 5)]
    rows.append((f"at all, the slowest after {max(times):.1f} s", f"{share:.3%}"))
    fault_count = sum(count + 1 for count, _ in played)
    table = render_table(("answered", f"of {len(outcomes):,} submits, under {fault_count:,} faults"), rows)
    print(table)
    if hours == 24:
        publish_table("availability", table, command="make sim-day")
    return int(share < 0.9999)


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1])))
