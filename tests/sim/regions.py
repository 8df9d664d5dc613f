"""Three simulated regions, tens of milliseconds apart, with helpers to partition, kill and inspect them."""

import random
from collections.abc import Callable, Mapping
from typing import Any

from gossip.config import SwimConfig
from gossip.member import LIVE
from node.core.protocol.jobs import JobKey
from sharding.slots import get_region
from state.facts import FIRST_RUN
from state.merge import TERMINAL
from tests.sim import checkers
from tests.sim.faults import HEALTHY_LINK
from tests.sim.model import NOTHING
from tests.sim.network import Link
from tests.sim.node import SimNode
from tests.sim.watch import Watch
from tests.sim.workload import SubmittedTask
from tests.sim.world import World

WAN_LINK = Link(delay=(0.02, 0.12), fifo=True)
REGIONS = ("ap", "eu", "us")


class RegionWatcher:
    """Passes on what the world watches, and notes in which regions a task ran."""

    def __init__(self, watch: Watch) -> None:
        self._watch = watch
        self.regions: dict[str, set[str]] = {}
        self.on_node_started, self.on_write_settled, self.on_member_changed = (
            watch.on_node_started,
            watch.on_write_settled,
            watch.on_member_changed,
        )

    def on_job_reported(self, node: SimNode, key: JobKey) -> None:
        self._watch.on_job_reported(node, key)
        self.regions.setdefault(key.task, set()).add(node.config.region)


class MultiRegionWorld:
    """`each`: nodes a region. The world's own faults are off: the script cuts."""

    def __init__(self, seed: int, *, each: int = 2, regions: tuple[str, ...] = REGIONS) -> None:
        self.rng = random.Random(seed)
        self.world = World(
            seed,
            nodes=each * len(regions),
            faults=(),
            regions=regions,
            gossip=SwimConfig.lan(),
            slots=8,
            pausing=0.0,
        )
        self.regions = regions
        reports = RegionWatcher(self.world.watch)
        self.ran = reports.regions
        network = self.world.network
        network.shape_links(HEALTHY_LINK)
        for node_a in self.world.members:
            for node_b in self.world.members:
                if node_a.config.region != node_b.config.region:
                    network.shape_links(WAN_LINK, sources=[node_a.name], destinations=[node_b.name])
        first = [self.nodes_in(region)[0] for region in regions]
        for node in self.world.members:
            node._watcher = reports
            node.seeds = [(node_b.name, node_b.address) for node_b in first if node_b is not node]
            node.start()
        self.world.wait_until(60.0, checkers.members_agree)
        self.run(8.0)

    def nodes_in(self, region: str) -> list[SimNode]:
        return [node for node in self.world.members if node.config.region == region]

    def run(self, seconds: float) -> None:
        self.world.clock.run_for(seconds)

    # ---- what the script does

    def submit_tasks(
        self,
        region: str,
        *,
        many: int = 6,
        records: int | None = None,
        through: SimNode | None = None,
        more: Mapping[str, Any] = NOTHING,
    ) -> list[SubmittedTask]:
        """Tasks at home in the region, through a node of it unless another is named."""
        tasks = []
        for _ in range(many):
            node = through or self.rng.choice(self.nodes_in(region))
            tasks += self.world.workload.submit_tasks(records=records, region=region, through=node, more=more)
        return tasks

    def isolate_region(self, region: str) -> None:
        """The region is alone until `heal`."""
        inside = [node.name for node in self.nodes_in(region)]
        self.world.network.split(inside, [n.name for n in self.world.members if n.name not in inside])

    def heal(self) -> None:
        self.world.network.heal()

    def kill_region(self, region: str) -> None:
        for node in self.nodes_in(region):
            node.crash()

    def revive_region(self, region: str) -> None:
        for node in self.nodes_in(region):
            node.start()

    # ---- what it asks

    def wait_until(self, within: float, check: Callable[[], None]) -> None:
        self.world.wait_until(within, lambda _: check())

    def assert_region_dead(self, region: str, *, by: str) -> None:
        """Assert that no node of the region `by` believes a node of `region` to be alive."""
        names = {node.name for node in self.nodes_in(region)}
        for node in self.nodes_in(by):
            alive = {m.id for m in node.get_members().values() if m.state in LIVE}
            assert not names & alive

    def get_run_state(self, node: SimNode, task: SubmittedTask, run: str = FIRST_RUN) -> str:
        entry = node.find_entry(task.slot, task.submission)
        return checkers.get_run_state(entry, task.index, run) if entry is not None else "unknown"

    def assert_ended(self, tasks: list[SubmittedTask], *, seen_by: list[SimNode]) -> None:
        """Assert that each task is held by at least one of the nodes, and has ended on all that hold it."""
        for task in tasks:
            states = {self.get_run_state(node, task) for node in seen_by if node.core.is_slot_holder(task.slot)}
            assert states, f"{task.id} is held by none of them"
            assert states <= TERMINAL, f"{task.id} is {states}"

    def settle(self) -> None:
        """Whole and at rest: all agree, every slot is stewarded at home, every task has ended, nothing is lost."""
        world = self.world
        world.wait_until(90.0, checkers.members_agree)
        world.wait_until(60.0, checkers.replicas_agree)
        world.wait_until(60.0, checkers.one_steward_each)
        self.wait_until(60.0, self.assert_stewards_at_home)
        world.wait_until(90.0, checkers.tasks_end)
        self.run(1.0)
        checkers.nothing_lost(world)
        checkers.specs_are_as_submitted(world)
        world.wait_until(30.0, checkers.meanings_agree)
        checkers.deleted_stays_deleted(world)
        world.wait_until(30.0, checkers.queues_drain)
        world.wait_until(30.0, checkers.replicas_agree)

    def assert_stewards_at_home(self) -> None:
        """Every slot with tasks is stewarded in its home region."""
        for node in self.world.members:
            abroad = [slot for slot in node.core.scheduler.owned_slots if get_region(slot) != node.config.region]
            assert not abroad, f"{node.name} of {node.config.region} stewards {abroad}"
