"""A rolling upgrade: nodes of this version are replaced, one after another, by nodes of a made-up later version."""

import random
from typing import TYPE_CHECKING

from gossip.versions import PROTOCOL
from tests.sim.node import SimNode

if TYPE_CHECKING:
    from tests.sim.world import World

NEXT_PROTOCOL = PROTOCOL + 1
"""The protocol of the later version."""
LEAVE_SECONDS = 1.5
"""Seconds from an orderly leave to the end of the process."""


class Upgrade:
    """Each node goes in order or not, and is started with the newest protocol on the same disk. The last one is due
    when nine tenths of the seconds of faults are over; a node that is down just then is started so later."""

    def __init__(self, world: "World", rng: random.Random) -> None:
        self.world, self.rng = world, rng
        self._over = False
        order = rng.sample(world.members, len(world.members))
        for number, node in enumerate(order):
            share = (number + rng.random()) / len(order)
            world.clock.call_later(3.0 + 0.9 * world.seconds * share, lambda node=node: self._upgrade_node(node))  # type: ignore[misc]

    def finish(self) -> None:
        """The faults are over: who still runs the old version is stopped, and `Faults.end_all` starts the newest."""
        self._over = True
        for node in self.world.members:
            if node.config.protocol < NEXT_PROTOCOL:
                if node.up:
                    node.crash()
                self._install_new_version(node)

    def _upgrade_node(self, node: SimNode) -> None:
        if self._over or node not in self.world.members:
            return
        if node.is_responsive and self.rng.random() < 0.5:
            node.leave()
            self.world.hits["left to be upgraded"] += 1
            life = node.life
            self.world.clock.call_later(LEAVE_SECONDS, lambda: self._stop_node(node, life))
        else:
            self._stop_node(node, node.life)

    def _stop_node(self, node: SimNode, life: int) -> None:
        """Unless it was stopped by something else meanwhile."""
        if self._over:
            return
        if node.up and node.life == life:
            node.crash()
        self.world.clock.call_later(self.rng.uniform(0.2, 3.0), lambda: self._start_node(node))

    def _start_node(self, node: SimNode) -> None:
        if self._over or node not in self.world.members:
            return
        if node.up:  # somebody started the old version again
            node.crash()
        self._install_new_version(node)
        node.start()

    def _install_new_version(self, node: SimNode) -> None:
        """The next start is of the newest version."""
        node.set_protocol(NEXT_PROTOCOL)
        self.world.hits["rolling upgrade"] += 1
