"""A simulated mesh under a seeded script of faults and a workload, with the invariants checked as it goes.

One seed decides everything: how many nodes, which faults are on (each is off in half of the seeds), when they strike,
what is submitted and through whom. `World.run` has three phases: faults, a healed mesh that must come to rest, and
the checks of the end.
"""

import contextlib
import hashlib
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from msgspec import structs

from gossip.config import SwimConfig
from gossip.identity import NodeId
from node.core.machine import CoreConfig
from node.core.quorum.quorum import LeaseConfig
from node.spec.rules import MIN_PAUSE_REPLICAS
from sharding.ownership import OwnershipConfig
from sharding.slots import DEFAULT_REGION, make_slot
from state import merge
from state.entries import TaskFacts
from tests.sim import checkers, coverage, faults, secrecy, tenants
from tests.sim.batches import Batches
from tests.sim.clock import Clock
from tests.sim.disk import RecordId
from tests.sim.edits import Edits
from tests.sim.index import compare_index
from tests.sim.lost_pushes import check_lost_pushes
from tests.sim.model import ModelSink, decode_spec
from tests.sim.network import Network
from tests.sim.node import SimNode
from tests.sim.schedules import Schedules
from tests.sim.sessions import Sessions
from tests.sim.shared_records import SimSharedRecords
from tests.sim.watch import Watch
from tests.sim.workload import SubmittedTask, Workload

SLOTS = 32
SIZES = (5, 5, 5, 5, 6, 7)
BUNDLE_SEED_DIGIT = 9
"""Worlds whose seed ends with this digit have many bundles."""
BULK_COMMAND_SEEDS = (19, 49, 59, 69, 79, 99)
"""Worlds whose seed ends with these digits have bulk commands too. No documented seed of a mutant does."""
LARGE_NODE_SEEDS = (38, 48, 58, 68, 78, 88, 98)
"""Worlds whose seed ends with these digits have many bundles too, on nodes with `LARGE_CONCURRENCY`."""
SMALL_CONCURRENCY = 4
"""So few places that work often waits. A steward gets one place of each other node: too little for a bundle."""
LARGE_CONCURRENCY = 24
"""Each of seven stewards gets enough places of another node for a bundle, as with the default settings."""
OWNERSHIP = structs.replace(OwnershipConfig.local(), region_takeover=10.0)
MAX_MESSAGE_RATE = 500
"""Mean messages per second and node. About 60 are usual; many more mean a feedback loop between nodes."""


@dataclass
class World:
    """`nodes` None: 5 to 7, by the seed. `regions`: they are dealt to the nodes in turn. `pausing`: the share of tasks
    with `on_partition = "pause"`, where they may be. `counted`: rare paths are. `logged`: messages are, for the
    digest. Each takes a little of the time."""

    seed: int
    nodes: int | None = None
    seconds: float = 60.0
    faults: tuple[str, ...] = faults.NAMES
    hits: Counter[str] = field(default_factory=Counter)
    slots: int = SLOTS
    regions: tuple[str, ...] = (DEFAULT_REGION,)
    gossip: SwimConfig = field(default_factory=SwimConfig.local)
    pausing: float = 0.08
    counted: bool = True
    logged: bool = False
    node_class: type[SimNode] = SimNode

    def __post_init__(self) -> None:
        self.rng = random.Random(self.seed)
        self.clock = Clock()
        self.network = Network(self.clock, random.Random(self.seed + 1), faults.HEALTHY_LINK, logged=self.logged)
        self.network.inspect = secrecy.check_message
        self.sink = ModelSink()
        self.watch = Watch(self)
        self.workload = Workload(self)
        self.gone: list[NodeId] = []
        count = self.nodes or self.rng.choice(SIZES)
        self.network.limit = int(MAX_MESSAGE_RATE * count * (self.seconds + 300))
        config = CoreConfig(
            slots=self.slots,
            concurrency=LARGE_CONCURRENCY if self._has_large_nodes else SMALL_CONCURRENCY,
            far_interval=1.0,
            routine_digests=1,
            ownership=OWNERSHIP,
            leases=LeaseConfig.local(),
        )
        self.members = [
            self.node_class(
                f"{number:016x}", self.clock, self.network, self.sink, self.seed,
                config=structs.replace(config, region=self.regions[number % len(self.regions)]),
                gossip=self.gossip, watcher=self.watch, hits=self.hits,
            )
            for number in range(1, count + 1)
        ]  # fmt: skip
        self.sessions = Sessions(self, self.seed)
        self.schedules = Schedules(self)
        self.edits = Edits(self)
        self.batches = Batches(self)
        self.commons = SimSharedRecords(self)
        self.injector = faults.Faults(self, self.faults)

    @property
    def _has_large_nodes(self) -> bool:
        return self.seed % 100 in LARGE_NODE_SEEDS

    @property
    def enabled(self) -> list[str]:
        return self.injector.enabled

    @property
    def tasks(self) -> list[SubmittedTask]:
        return self.workload.tasks

    @property
    def all_slots(self) -> list[int]:
        """Of all regions."""
        return [make_slot(region, number) for region in self.regions for number in range(self.slots)]

    def count_copies(self, name: RecordId) -> int:
        """How many disks hold this envelope, synced."""
        return sum(name in node.disk.by_name for node in self.members)

    def may_pause(self, region: str) -> bool:
        """Whether enough nodes vote on leases there, and none is of a version that knows no leases."""
        voters = sum(node.config.region == region for node in self.members)
        return voters >= MIN_PAUSE_REPLICAS

    def get_source_options(self, task: SubmittedTask) -> dict[str, Any]:
        options: dict[str, Any] = decode_spec(task.raw)["source"]
        return options

    # ---- the run

    def run(self) -> None:
        with coverage.count_paths(self.hits) if self.counted else contextlib.nullcontext():
            self._run_phases()

    def _run_phases(self) -> None:
        self._start_nodes()
        end = self.clock.now + self.seconds
        while self.clock.now < end:
            self._run_step()
        self.heal()
        self.settle()
        check_lost_pushes(self)
        self._count_fault_hits()

    def _start_nodes(self) -> None:
        first, second = self.members[:2]
        for node in self.members:
            node.seeds = [(other.name, other.address) for other in (first, second) if other is not node]
            node.start()
        self.clock.run_for(3.0)

    def _run_step(self) -> None:
        for _ in range(self.rng.randint(0, 2)):
            self.workload.submit_tasks()
        self.workload.maybe_burst(0.005)
        has_many_bundles = self.seed % 10 == BUNDLE_SEED_DIGIT or self._has_large_nodes
        if has_many_bundles and self.rng.random() < 0.15:
            self._disturb_bundles()
        if self.rng.random() < 0.1:
            self.workload.submit_again()
        if self.rng.random() < 0.3:
            self.workload.send_random_command()
        self.sessions.step()
        self.schedules.step()
        self.edits.step()
        self.commons.step()
        self.batches.step()
        if self.rng.random() < 0.2:
            self.injector.inject_random()
        if self.rng.random() < 0.1:
            checkers.copies_are_kept(self)
            self._compare_index()
        self.clock.run_for(self.rng.uniform(0.3, 1.1))

    def _compare_index(self) -> None:
        """Always that of the first live node, so that it has to follow the changes in between."""
        if node := next((member for member in self.members if member.up), None):
            compare_index(node.index, list(self.all_slots))

    def _disturb_bundles(self) -> None:
        """A burst of small tasks. While its bundles run, users control some of them, and a fault may strike."""
        tasks = self.workload.submit_burst()
        self.clock.run_for(0.1)
        for _ in range(3):
            self.workload.send_random_command(tasks[:8])
        if self.seed % 100 in BULK_COMMAND_SEEDS:
            for _ in range(3):
                self.workload.send_bulk_command(tasks[6:])
        if self.rng.random() < 0.5:
            self.injector.inject_random()

    def heal(self) -> None:
        """End of the safety phase: everything is up, connected and calm."""
        self.clock.run_until(max(self.clock.now, self.injector.until) + 1.0)
        self.injector.end_all()
        if self.rng.random() < 0.25:
            self._lose_node(self.rng.choice(self.members))

    def _lose_node(self, node: SimNode) -> None:
        """A node dies under load and never comes back; before that everybody catches up, as it may hold the only copy
        of something old, and who lost its file of promises votes again only when it has heard everybody."""
        self._wait_for_busy_replicas(40.0)
        self.wait_until(40.0, checkers.all_vote)
        for _ in range(4):
            self.workload.submit_tasks(records=60)
        self.clock.run_for(0.6)
        self.workload.submit_burst()
        self.clock.run_for(0.2)
        node.crash()
        self.members.remove(node)
        self.gone.append(node.name)
        self.injector.record_loss(list(node.disk.by_name))
        self.hits["lost for good"] += 1

    def settle(self) -> None:
        """The liveness phase: bounds on how long it takes until all is as it should be; then the end's invariants."""
        for _ in range(10):
            self.workload.submit_tasks()
        self.wait_until(30.0, checkers.members_agree)
        self._wait_for_busy_replicas(30.0)
        self.wait_until(30.0, checkers.one_steward_each)
        self.schedules.settle()
        self.edits.settle()
        self._check_pause_and_cancel()
        self._resume_all()
        self._cancel_orphaned_runs()
        self.wait_until(60.0, checkers.tasks_end)
        self._run_growing_again()
        self.clock.run_for(1.0)
        self.wait_until(60.0, checkers.tasks_end)
        checkers.nothing_lost(self)
        checkers.cursors_skip_nothing(self)
        checkers.specs_are_as_submitted(self)
        self.wait_until(10.0, checkers.meanings_agree)
        checkers.deleted_stays_deleted(self)
        self.sessions.check_order(self)
        self.commons.settle()
        tenants.lists_are_apart(self)
        self._compare_index()
        secrecy.check_answers(self)
        secrecy.check_disks(self)
        self.wait_until(30.0, checkers.queues_drain)
        self.wait_until(30.0, checkers.replicas_agree)
        self.members[0].core.leases.forget_nodes(frozenset(self.gone))
        self.wait_until(30.0, checkers.voters_agree)
        self.wait_until(10.0, self.batches.check_counts)
        checkers.log_is_the_state(self, self.rng.choice(self.members))

    def _check_pause_and_cancel(self) -> None:
        """I9: what is paused or cancelled in a healthy mesh, begun or not, reaches the sink no more two seconds later,
        and what is cancelled never again, whatever is wished afterwards."""
        tasks = [task for _ in range(3) for task in self.workload.submit_tasks(records=200)]
        self.clock.run_for(1.5)
        tasks += self.workload.maybe_burst(0.2)[-6:]
        self.clock.run_for(0.05)
        held = []
        for task in tasks:
            node = next((n for n in self.members if n.core.is_slot_holder(task.slot)), None)
            if node is not None and self.workload.find_entry(node, task) is not None:
                self.workload.send_command(node, task, self.rng.choice(("pause", "cancel", "delete")))
                held.append(task)
        self.clock.run_for(2.0)
        since = self.clock.now
        self.clock.run_for(1.5)
        checkers.nothing_emitted(self, held, since)
        cancelled = [task for task in held if task.cancelled]
        for task, node, _ in self._list_known_tasks():
            if task in cancelled:
                self.workload.send_command(node, task, "resume")
        self.clock.run_for(1.0)
        checkers.nothing_emitted(self, cancelled, since)

    def wait_until(self, bound: float, check: Callable[["World"], None]) -> None:
        """Retry the check for `bound` simulated seconds, then raise its failure."""
        end = self.clock.now + bound
        while True:
            try:
                return check(self)
            except AssertionError:
                if self.clock.now >= end:
                    raise
            self.clock.run_for(1.0)

    def _wait_for_busy_replicas(self, bound: float) -> None:
        """Wait until the replicas agree, while tasks still run.

        With the backlog of a long run and the latency between regions, some envelope is on its way at every moment.
        Then all that was written before the wait must have arrived. `settle` ends with the exact comparison.
        """
        earlier = checkers.collect_heads(self)
        try:
            self.wait_until(bound, checkers.replicas_agree)
        except AssertionError:
            if checkers.collect_heads(self) == earlier:  # nothing is being written
                raise
            checkers.replicas_have_caught_up(self, earlier)

    def _resume_all(self) -> None:
        for task, node, entry in self._list_known_tasks():
            if merge.merge_commands(entry.list_commands(task.index)).paused:
                self.workload.send_command(node, task, "resume")

    def _cancel_orphaned_runs(self) -> None:
        """A run whose request was lost with a disk waits, and its status tells the user to cancel it. Do that."""
        for task, node, entry in self._list_known_tasks():
            facts = entry.tasks.get(task.index) or TaskFacts()
            lost = [run for run, names in task.runs.items() if not any(map(self.count_copies, names))]
            if any(run in facts.runs and not self.workload.has_run_ended(node, task, run) for run in lost):
                self.hits["run cancelled after its request was lost"] += 1
                self.workload.send_command(node, task, "cancel")

    def _run_growing_again(self) -> None:
        for task, node, _ in self._list_known_tasks():
            if task.is_incremental and not task.excused:
                self.workload.run_again(node, task)

    def _list_known_tasks(self) -> list[tuple[SubmittedTask, SimNode, Any]]:
        known = []
        for task in self.tasks:
            holder = next((n for n in self.members if n.core.is_slot_holder(task.slot)), None)
            entry: Any = self.workload.find_entry(holder, task) if holder is not None else None
            if holder is not None and entry is not None:
                known.append((task, holder, entry))
        return known

    def _count_fault_hits(self) -> None:
        self.hits["commit refused by the sink"] += self.sink.refused
        self.hits["unsynced write lost"] += sum(node.disk.lost for node in self.members)
        self.hits["torn write cut off"] += sum(node.disk.torn for node in self.members)
        for kind in ("lost", "cut", "duplicated", "nobody"):
            self.hits[f"message {kind}"] += self.network.kinds[kind]

    def is_boot_running(self, name: NodeId, boot: int) -> bool:
        node = self.find_node(name)
        return node is not None and node.up and node.boot == boot

    def find_node(self, name: str) -> SimNode | None:
        return next((node for node in self.members if node.name == name), None)

    def digest(self) -> str:
        """Hash of everything that happened: the network's log and what all replicas hold at the end."""
        digest = hashlib.blake2b(self.network.hash_log().encode(), digest_size=16)
        for node in self.members:
            for slot in sorted(node.core.replicator.ledgers):
                digest.update(node.core.replicator.ledgers[slot].hash_content())
        return digest.hexdigest()
