"""The faults that the simulator injects, by name. Each lasts for a while."""

import functools
from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING

from tests.sim.disk import RecordId
from tests.sim.network import Link
from tests.sim.node import SimNode
from tests.sim.upgrade import Upgrade

if TYPE_CHECKING:
    from tests.sim.world import World

HEALTHY_LINK = Link(delay=(0.0005, 0.003), fifo=True)


class Faults:
    """`enabled`: the faults of this seed; each is off in half of the seeds."""

    def __init__(self, world: "World", names: tuple[str, ...]) -> None:
        self.world = world
        self.rng = world.rng
        self.enabled = [name for name in names if self.rng.random() < 0.5]
        self.withdrawn: Counter[RecordId] = Counter()
        """Durable copies that went with their disk, perhaps while the news of them was under way"""
        self.until = 0.0
        """When the faults under way have run out"""
        self._over = False
        if "clock" in self.enabled:
            self._set_clocks()
        self.upgrade = Upgrade(world, self.rng) if "rolling upgrade" in self.enabled else None

    def _set_clocks(self) -> None:
        """Each node's clock is wrong in its own way: seconds of any length, another time of day."""
        self.world.hits["clock"] += 1
        for node in self.world.members:
            node.rate = self.rng.uniform(0.96, 1.04)
            node.offset = self.rng.uniform(0.0, 1e5)
            node.skew = self.rng.randint(-60_000, 60_000)

    def inject_random(self) -> None:
        able = [name for name in self.enabled if name in ACTIONS]
        if not able:
            return
        fault = self.rng.choice(able)
        lasts = self.rng.uniform(0.3, 8.0)
        if ACTIONS[fault](self, lasts) is not False:
            self.world.hits[fault] += 1
            self.until = max(self.until, self.world.clock.now + lasts)

    def end_all(self) -> None:
        """End all faults, and restart the nodes that are down."""
        self._over = True
        self.world.network.heal()
        self._reset_links()
        if self.upgrade is not None:
            self.upgrade.finish()
        for node in self.world.members:
            if node.up and node.has_left:
                node.crash()
            node.disk.full, node.disk.delay = False, (0.001, 0.02)
            if node.up and node.frozen:
                node.thaw()
            if not node.up:
                node.start()

    # ---- network

    @property
    def _names(self) -> list[str]:
        return [node.name for node in self.world.members]

    def _call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        self.world.clock.call_later(seconds, callback)

    def _draw_sides(self) -> tuple[list[str], list[str]]:
        left = self.rng.sample(self._names, len(self._names) // 2)
        return left, [name for name in self._names if name not in left]

    def split_in_halves(self, lasts: float) -> None:
        self.world.network.split(*self._draw_sides())
        self._call_later(lasts, self.world.network.heal)

    def isolate_node(self, lasts: float) -> None:
        self.world.network.isolate(self.rng.choice(self._names), self._names)
        self._call_later(lasts, self.world.network.heal)

    def split_with_bridge(self, lasts: float) -> None:
        left, right = self._draw_sides()
        self.world.network.bridge(left, right[0], right[1:])
        self._call_later(lasts, self.world.network.heal)

    def flap_partition(self, lasts: float) -> None:
        until = self.world.clock.now + lasts
        self.world.network.flap(self._draw_sides(), period=self.rng.uniform(0.2, 4.0), until=until)
        self._call_later(lasts + 2.5, self.world.network.heal)

    def cut_one_way(self, lasts: float) -> None:
        self.world.network.cut(*self.rng.sample(self._names, 2))
        self._call_later(lasts, self.world.network.heal)

    def lose_messages(self, lasts: float) -> None:
        self.world.network.set_loss(self.rng.uniform(0.05, 0.3))
        self._call_later(lasts, lambda: self.world.network.set_loss(0.0))

    def duplicate_messages(self, lasts: float) -> None:
        self._shape_links(Link(delay=(0.0005, 0.003), duplication=0.3, fifo=True), lasts)

    def reorder_messages(self, lasts: float) -> None:
        self._shape_links(Link(delay=(0.0005, 0.05), reorder=0.3, hold=self.rng.uniform(0.05, 0.5)), lasts)

    def slow_network(self, lasts: float) -> None:
        self._shape_links(Link(delay=(0.02, self.rng.uniform(0.05, 0.4)), fifo=True), lasts)

    def _shape_links(self, link: Link, lasts: float) -> None:
        self.world.network.shape_links(link)
        self._call_later(lasts, self._reset_links)

    def _reset_links(self) -> None:
        self.world.network.shape_links(HEALTHY_LINK)

    # ---- processes

    def crash_nodes(self, lasts: float) -> None:
        many = self.rng.choice((1, 1, 1, 2, len(self.world.members)))
        if many > 2:
            self.world.hits["crash of all"] += 1
        for node in self.rng.sample(self.world.members, many):
            if node.up:
                self._take_down(node, lasts * self.rng.uniform(0.1, 1.0))

    def _take_down(self, node: SimNode, lasts: float) -> None:
        node.crash()
        self._call_later(lasts, functools.partial(self._revive_node, node))

    def _revive_node(self, node: SimNode) -> None:
        """Start the node again, unless the faults are over: a node that is down then is lost for good."""
        if not node.up and not self._over:
            node.start()

    def freeze_node(self, lasts: float) -> bool:
        node = self.rng.choice(self.world.members)
        if not node.up or node.frozen:
            return False
        node.freeze()
        life = node.life
        self._call_later(lasts, lambda: node.thaw() if node.life == life and node.frozen else None)
        return True

    def restart_random_node(self, lasts: float) -> bool:
        if not all(node.is_responsive for node in self.world.members):
            return False
        self.restart_node(self.rng.choice(self.world.members), lasts)
        return True

    def restart_node(self, node: SimNode, lasts: float) -> None:
        node.leave()
        life = node.life
        self._call_later(1.5, lambda: node.crash() if node.up and node.life == life else None)
        self._call_later(1.6 + lasts, lambda: self._revive_node(node))

    def change_weight(self, lasts: float) -> None:
        node = self.rng.choice(self.world.members)
        node.set_weight(self.rng.choice((0.25, 0.5, 1.0, 2.0)))

    def step_clock(self, lasts: float) -> None:
        """An operator or NTP sets the time of day of a node."""
        node = self.rng.choice(self.world.members)
        node.skew += self.rng.randint(-20_000, 60_000)

    # ---- disks

    def fill_disk(self, lasts: float) -> None:
        node = self.rng.choice(self.world.members)
        node.disk.full = True
        self._call_later(lasts, lambda: setattr(node.disk, "full", False))

    def slow_disk(self, lasts: float) -> None:
        node = self.rng.choice(self.world.members)
        node.disk.delay = (0.05, self.rng.uniform(0.1, 1.5))
        self._call_later(lasts, lambda: setattr(node.disk, "delay", (0.001, 0.02)))

    def restore_older_copy(self, lasts: float) -> bool:
        """A backup is made now and comes back later; in between the node lives on, crashes and restarts as ever."""
        node = self.rng.choice(self.world.members)
        if node.backup is not None or not node.up:
            return False
        node.backup = node.disk.snapshot()
        self._call_later(self.rng.uniform(2.0, 20.0), lambda: self._restore_backup(node, lasts))
        return True

    def _restore_backup(self, node: SimNode, lasts: float) -> None:
        copy, node.backup = node.backup, None
        if copy is not None and node.up and not self._over:
            node.crash()
            self.record_loss(node.disk.restore(copy))
            self.world.hits["older copy restored"] += 1
            self._call_later(3.0 + lasts * 0.3, functools.partial(self._revive_node, node))  # a copy takes its time

    def wipe_disk(self, lasts: float) -> bool:
        """A new disk: only the key is left."""
        node = self.rng.choice(self.world.members)
        if not node.up:
            return False
        node.crash()
        node.backup = None
        self.record_loss(node.disk.wipe())
        self._call_later(3.0 + lasts * 0.3, functools.partial(self._revive_node, node))
        return True

    def record_loss(self, names: list[RecordId]) -> None:
        """Record that these records went with a disk. Excuse the tasks that no disk holds any more."""
        self.withdrawn.update(names)
        gone = {name for name in names if not self.world.count_copies(name)}
        for task in self.world.workload.tasks:
            if gone.intersection(task.names) and not any(map(self.world.count_copies, task.names)):
                task.excused = True
                self.world.hits["lost with its only disk"] += 1
            task.deleted = [name for name in task.deleted if name not in gone]


ACTIONS: dict[str, Callable[[Faults, float], bool | None]] = {
    "crash": Faults.crash_nodes,
    "freeze": Faults.freeze_node,
    "leave": Faults.restart_random_node,
    "halves": Faults.split_in_halves,
    "isolate": Faults.isolate_node,
    "bridge": Faults.split_with_bridge,
    "flapping": Faults.flap_partition,
    "one-way": Faults.cut_one_way,
    "loss": Faults.lose_messages,
    "duplicate": Faults.duplicate_messages,
    "reorder": Faults.reorder_messages,
    "slow network": Faults.slow_network,
    "weight": Faults.change_weight,
    "clock step": Faults.step_clock,
    "disk full": Faults.fill_disk,
    "slow disk": Faults.slow_disk,
    "older copy": Faults.restore_older_copy,
    "empty disk": Faults.wipe_disk,
}
NAMES = (*ACTIONS, "clock", "rolling upgrade")
