"""`make sim-day`: how many submits a mesh of three answers in a simulated day of faults. Exit 1 below 99.99 %.

The cores, their gossip and their replication are real. The client is a model of `node.client.connection`: it reaches
all nodes, and asks one after the other with the same key. An answer is the word of a node that the task is on disk.
"""

import sys
from collections import Counter

from gossip.config import SwimConfig
from node.client.connection import PAUSE, ROUNDS, TIMEOUT
from node.core.user_facts import group
from sharding.slots import LOCAL
from tests.sim import faults
from tests.sim.model import spec
from tests.sim.node import SimNode
from tests.sim.run import cheap_processes, tune
from tests.sim.workload import FIRST, Submitted, Workload
from tests.sim.world import World

SECONDS = 600
"""Of one seed. Each begins with a new mesh."""
REQUEST_EVERY, FAULT_EVERY = 4.0, 60.0


class Direct(Workload):
    def forwarded(self, node: SimNode, slot: int) -> SimNode | None:
        """Each of three nodes is a replica, so it writes itself."""
        return node


class Request:
    def __init__(self, world: World, key: str) -> None:
        self._world, self._key = world, key
        raw = spec(1, sharded=False, secret=False, name=key)
        (self._group,) = group([raw], tenant=FIRST, key=key, region=LOCAL, slots=world.slots)
        self.task = Submitted(self._group.ids[0], self._group.slot, self._group.batch, 0, raw, FIRST)
        world.workload.owners[self.task.id] = FIRST
        self.all_down = not any(node.up for node in world.members)
        self._nodes = world.rng.sample(world.members, len(world.members))
        self._ask(0)

    def _ask(self, attempt: int) -> None:
        turn, place = divmod(attempt, len(self._nodes))
        if self.task.acked or turn == ROUNDS:
            return
        world, node = self._world, self._nodes[place]
        if node.able and world.workload.entry(node, self.task):
            self.task.acked = 1  # an earlier attempt has arrived
        elif node.able:
            world.workload._send(self._group, self._key, [self.task], node)
        waited = TIMEOUT if node.able or (node.up and node.frozen) else 0.0
        pause = PAUSE * 2**turn if node is self._nodes[-1] else 0.0
        world.clock.after(waited + pause, lambda: self._ask(attempt + 1))


def play(seed: int) -> Counter[str]:
    world = World(seed, nodes=3, seconds=SECONDS, faults=(), gossip=SwimConfig.lan(), counted=False)
    world.workload, world.troubles.enabled = Direct(world), list(faults.ACTIONS)
    world._begin()
    for _ in range(int(SECONDS / FAULT_EVERY)):
        world.clock.after(world.rng.uniform(0, SECONDS), world.troubles.strike)
    requests = []
    for number in range(int(SECONDS / REQUEST_EVERY)):
        requests.append(Request(world, f"request-{number}"))
        world.clock.run_for(REQUEST_EVERY)
    world.clock.run_for(2 * TIMEOUT)
    found = Counter(
        "answered" if one.task.acked else "all down" if one.all_down else "refused" for one in requests
    )
    return found + Counter(faults=sum(world.hits[name] for name in faults.ACTIONS))


def main(hours: int) -> int:
    with cheap_processes().Pool(initializer=tune, maxtasksperchild=10) as pool:
        found = sum(pool.imap_unordered(play, range(1, hours * 3600 // SECONDS + 1)), Counter[str]())
    asked = found["answered"] + found["refused"] + found["all down"]
    print(
        f"{found['faults']:,} faults; {found['answered']:,} of {asked:,} answered: {found['answered'] / asked:.3%}"
    )
    print(f"{found['all down']} of the others came while all three nodes were down")
    return int(found["answered"] < 0.9999 * asked)


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1])))
