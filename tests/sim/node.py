"""A whole node in the simulator: the production state machines on a simulated clock, network and disk.

`SimNode` does what `node.startup.app` does in production: it feeds events in and carries out the effects.
"""

import functools
import random
from collections import Counter, deque
from collections.abc import Callable, Sequence
from typing import ClassVar, Protocol

from msgspec import structs

from gossip.config import SwimConfig
from gossip.effects import Changed, Conflict, Contact, Leave, Received, SetMeta, Tick
from gossip.effects import Send as Gossip
from gossip.identity import Boot, NodeId
from gossip.member import Member, MemberState, Meta
from gossip.swim import Swim
from gossip.versions import PROTOCOL
from node.core.machine import Core, CoreConfig
from node.core.protocol import messages
from node.core.protocol.effects import Effect, FinishJob, RunJobs, SavePromises, StopJob
from node.core.protocol.jobs import BundleReport, JobKey, JobReport
from node.core.protocol.messages import NodeInfo
from node.core.user_facts import FactWrite
from node.runtime.task_index import TaskIndex
from node.security.keys import compute_boot_floor
from state.entries import SubmissionFacts
from state.ledger import Ledger
from state.replication.messages import Append, Resend, Send, SendSnapshot, WriteSettled
from tests.sim import secrecy
from tests.sim.clock import Clock
from tests.sim.compaction import SimCompactor, SimStorage
from tests.sim.disk import DiskContent, RecordId, SimDisk
from tests.sim.model import FindHostFailure, ModelRunner, ModelSink
from tests.sim.network import Network

WALL = 1_800_000_000_000
KEEP_RUNS = 2
TICK = 0.2
PLUGINS = {"source:model": "1", "source:solo": "1", "sink:model": "1", "sink:plain": "1", "transform:fields": "1"}


class Later(messages.ReplicaMessage, frozen=True, array_like=True):
    """A message of a made-up later version, which this version cannot read."""

    since: ClassVar[int] = PROTOCOL + 1


class Watcher(Protocol):
    """Is notified of what a node does, and checks the invariants."""

    def on_node_started(self, node: "SimNode") -> None: ...
    def on_write_settled(self, node: "SimNode", write_id: int, level: int) -> None: ...
    def on_member_changed(self, node: "SimNode", member: Member) -> None: ...
    def on_job_reported(self, node: "SimNode", key: JobKey) -> None: ...


class SimNode:
    """One node over all its lives. `rate`: its seconds per true second; `skew`: milliseconds of its wall clock."""

    def __init__(
        self,
        name: str,
        clock: Clock,
        network: Network,
        sink: ModelSink,
        seed: int,
        *,
        config: CoreConfig,
        gossip: SwimConfig,
        watcher: Watcher,
        hits: Counter[str],
    ) -> None:
        self.name = NodeId(name)
        self.address = f"{name}:1"
        self.host = name
        self.clock, self.network, self.sink = clock, network, sink
        self.rng = random.Random(f"{seed}:{name}")
        self.config, self.gossip_config = config, gossip
        self.disk = SimDisk(self.rng)
        self.backup: DiskContent | None = None
        self.boot = 0
        self.life = 0
        self.up = False
        self.frozen = False
        self.stalled = False
        self.compared = False
        self.stopping = False
        self.weight = 1.0
        self.rate, self.offset, self.skew = 1.0, 0.0, 0
        self.deferred: list[Callable[[], None]] = []
        self.seeds: list[tuple[NodeId, str]] = []
        self.hits = hits
        self.find_host_failure: FindHostFailure = lambda _job: None
        self._watcher = watcher
        self.swim: Swim
        self.core: Core
        self.runner: ModelRunner
        self.compactor: SimCompactor
        self._appends: deque[Callable[[], None]] = deque()
        self._writing = False

    # ---- time

    @property
    def now(self) -> float:
        """Its own clock of durations, which runs a little fast or slow."""
        return self.clock.now * self.rate + self.offset

    @property
    def wall(self) -> int:
        return WALL + int(self.clock.now * self.rate * 1000) + self.skew

    @property
    def is_responsive(self) -> bool:
        """Whether a client gets an answer from it."""
        return self.up and not self.frozen and not self.stalled

    @property
    def has_left(self) -> bool:
        """Whether it has taken its leave and waits for its end."""
        return self.swim.members[self.name].state is MemberState.LEFT

    # ---- life

    def start(self) -> None:
        """Begin a new life from what the disk holds."""
        assert not self.up
        records = self.disk.read()
        self.boot = self.disk.content.boot = max(self.disk.content.boot, compute_boot_floor(self.wall / 1000)) + 1
        self.life += 1
        self.up, self.frozen, self.deferred = True, False, []
        self.stalled = self.compared = self.stopping = self._writing = False
        self._appends.clear()
        contacts = [(NodeId(a), b) for a, b in self.disk.content.contacts] or self.seeds
        self.swim = Swim(
            me=self.name,
            boot=Boot(self.boot),
            address=self.address,
            meta=self._build_meta(),
            config=self.gossip_config,
            rng=self.rng,
            contacts=contacts,
        )
        storage = SimStorage(self)
        self.core = Core(
            self.name,
            Boot(self.boot),
            self.config,
            rng=self.rng,
            client_id=lambda: self.rng.getrandbits(52),
            sharded=lambda plugin: plugin != "solo",
            load_archived=storage.submissions.take_intact_facts,
        )
        self.core.scheduler.keep_runs = KEEP_RUNS
        self.runner = ModelRunner(
            self.clock, self.sink, self.rng, self._on_report, self._call_later, self.find_host_failure
        )
        for promise in self.disk.content.promises:
            self.core.leases.load_record(promise)
        self.compactor = SimCompactor(self, self.core, storage)
        self.index = TaskIndex(self.compactor)
        self.compactor.load_snapshots()
        for data in records:
            self.core.load_envelope(data)
        self._watcher.on_node_started(self)
        self.compactor.start()
        self.core.start(self.now, self.wall)
        self._tick_compactor()
        self.network.register(self.host, self._on_packet)
        for contact in contacts:
            self._handle_gossip_event(Contact(*contact))
        self._ready_at = self.now + 5.0
        self._broadcast_node_info()
        self._tick_core(self.life)
        self._gossip_tick(self.life)

    def crash(self) -> None:
        self.up = False
        self.life += 1
        self.disk.content.contacts = [(str(a), b) for a, b in self.swim.list_contacts()]
        self.network.unregister(self.host)
        self.disk.crash()

    def _on_conflict(self, boot: int) -> None:
        if boot > self.boot:
            self._call_later(0.0, functools.partial(self._on_boot_reused, boot))

    def _on_boot_reused(self, boot: int) -> None:
        """The mesh knows a later life, as the clock was set back: it stops, and is started again above that."""
        self.hits["stopped for a later life"] += 1
        self.crash()
        self.disk.content.boot = max(self.disk.content.boot, boot)
        self.start()

    def leave(self) -> None:
        self.core.executor.set_paused(paused=True)
        self.core.steward.hand_over_all_slots()
        self.flush()
        self._handle_gossip_event(Leave())

    def freeze(self) -> None:
        self.frozen = True

    def thaw(self) -> None:
        self.frozen = False
        held, self.deferred = self.deferred, []
        for callback in held:
            callback()

    def set_protocol(self, protocol: int) -> None:
        """Use this protocol version from the next start on."""
        self.config = structs.replace(self.config, protocol=protocol)

    def set_weight(self, weight: float) -> None:
        """The operator changed its weight."""
        self.weight = weight
        if self.up and not self.frozen:
            self._handle_gossip_event(SetMeta(self._build_meta()))

    def _build_meta(self) -> Meta:
        ready = self.compared and not self.stalled and (not self.stopping or self.core.executor.is_finishing)
        return Meta(
            name=self.name,
            region=self.config.region,
            ready=ready,
            weight=self.weight,
            protocol=self.config.protocol,
            stopping=self.stopping,
        )

    def _call_later(self, delay: float, callback: Callable[[], None]) -> None:
        """After a while, in this life; held back while frozen."""
        life = self.life

        def run() -> None:
            if self.life != life or not self.up:
                return
            if self.frozen:
                self.deferred.append(lambda: callback() if self.life == life and self.up else None)
            else:
                callback()

        self.clock.call_later(delay / self.rate, run)

    # ---- events

    def write(self, slot: int, facts: Sequence[FactWrite]) -> tuple[int, list[RecordId]]:
        """Write a user's facts; the id of the write, and the names of the envelopes that hold them."""
        writer = self.core.writer
        heads = self.core.replicator.ensure_ledger(slot).heads
        before = heads.get(writer, 0)
        write_id = self.core.write_facts(slot, facts, self.now, self.wall)
        return write_id, [(slot, str(writer), seq) for seq in range(before + 1, heads[writer] + 1)]

    def _on_packet(self, source: str, payload: bytes) -> None:
        if self.frozen:
            life = self.life
            self.deferred.append(lambda: self._on_packet(source, payload) if self.up and self.life == life else None)
        elif payload[:1] == b"g":
            self._handle_gossip_event(Received(NodeId(source), payload[1:]))
        else:
            try:
                message = messages.decode_message(payload[1:])
            except messages.UnknownKind as error:
                if self.config.protocol < Later.since:
                    raise AssertionError(f"{self.name} got a newer message") from error
                return
            if isinstance(message, messages.ArchivedRows | messages.SnapshotChunk):
                self.compactor.received(NodeId(source), message)
            else:
                self.core.handle_message(NodeId(source), message, self.now, self.wall)
            self.flush()

    def _tick_core(self, life: int) -> None:
        self.core.tick(self.now, self.wall)
        self._consider_ready()
        self.flush()
        self._call_later(TICK, lambda: self._tick_core(life))

    def _tick_compactor(self) -> None:
        self.compactor.run_once()
        self.flush()
        self._call_later(1.0, self._tick_compactor)

    def find_ledger(self, slot: int, submission: str) -> Ledger | None:
        """Where the facts of the submission are, in memory or in the archive."""
        return self.compactor.read_archived(slot, submission) or self.core.replicator.ledgers.get(slot)

    def find_entry(self, slot: int, submission: str) -> SubmissionFacts | None:
        ledger = self.find_ledger(slot, submission)
        return ledger.submissions.get(submission) if ledger is not None else None

    def _gossip_tick(self, life: int) -> None:
        self._handle_gossip_event(Tick())
        due = self.swim.next_deadline()
        wait = 0.5 if due is None else max(0.001, due - self.now)
        self._call_later(wait, lambda: self._gossip_tick(life))

    def _handle_gossip_event(self, event: object) -> None:
        changed = False
        for effect in self.swim.handle(event, self.now):  # type: ignore[arg-type]
            match effect:
                case Gossip():
                    self._transmit(effect.to, b"g" + effect.payload, effect.address)
                case Changed():
                    changed = True
                    self._watcher.on_member_changed(self, effect.member)
                case Conflict():
                    self.hits["key seen twice"] += 1
                    if effect.id == self.name:
                        self._on_conflict(effect.boot)
                case _:
                    pass
        if changed:
            self.core.update_members(dict(self.swim.members), self.now, self.wall)
            self._broadcast_node_info()
            self.flush()

    def _consider_ready(self) -> None:
        """Ready once it has compared itself with every live peer, or after a while (as `node.startup.app` does),
        unless it cannot write."""
        others = self.core.ownership.get_live_nodes() - {self.name}
        if self.now >= self._ready_at or (others and others <= self.core.replicator.synced):
            self.compared = True
        if self.swim.members[self.name].meta != self._build_meta():
            self._handle_gossip_event(SetMeta(self._build_meta()))

    def _broadcast_node_info(self) -> None:
        info = NodeInfo(
            name=self.name,
            roots={},
            plugins=PLUGINS,
            secrets=[secrecy.NAME],
            labels={},
            http="",
            version="1",
            paused=self.core.executor.paused,
            region=self.config.region,
        )
        if self.config.protocol >= Later.since:
            peers = sorted(self.core.ownership.get_live_nodes() - {self.name})
            self.core.replicator._effects += [Send(peer, Later()) for peer in peers]
        for peer in self.core.update_own_info(info):
            self.send(peer, info)

    def _on_report(self, report: JobReport | BundleReport) -> None:
        if isinstance(report, JobReport):
            self._watcher.on_job_reported(self, report.key)
        self.core.handle_runner_reports([report], self.now, self.wall)
        self.flush()

    def get_members(self) -> dict[NodeId, Member]:
        return dict(self.swim.members)

    # ---- effects

    def send(self, to: NodeId, message: messages.ReplicaMessage) -> None:
        self._transmit(to, b"m" + messages.encode_message(message))

    def _transmit(self, to: NodeId, payload: bytes, address: str = "") -> None:
        self.network.send(self.host, to, payload)

    def flush(self) -> None:
        for effect in self.core.flush():
            self._carry_out(effect)

    def _carry_out(self, effect: Effect) -> None:
        match effect:
            case Send(to, message):
                self.send(to, message)
            case Append(serial, items):
                self.disk.write(items)
                count = len(items)
                self.run_on_log_thread(
                    lambda: self.disk.sync(count), lambda: self.core.on_log_appended(serial, self.now, self.wall)
                )
            case Resend(to, ranges):
                self._resend_ranges(to, ranges)
            case SendSnapshot(to, slot, heads):
                self.compactor.offer(to, slot, heads)
            case RunJobs(jobs):
                self.runner.run_all(jobs)
            case StopJob(key, drain):
                self.runner.stop(key, drain=drain)
            case FinishJob(key):  # its open request takes a while
                self._call_later(0.3, functools.partial(self.runner.finish, self.runner.jobs.get(key)))
            case SavePromises(serial, items):
                self.disk.content.promises += items
                self._call_later(0.01, lambda: self._on_promises_saved(serial))
            case WriteSettled(write_id, level):
                self._watcher.on_write_settled(self, write_id, level)
            case _:
                pass

    def _on_promises_saved(self, serial: int) -> None:
        self.core.on_promises_saved(serial, self.now, self.wall)
        self.flush()

    def run_on_log_thread(self, work: Callable[[], None], done: Callable[[], None]) -> None:
        """Work of the log's thread, after all that was given to it before; then `done`."""

        def both() -> None:
            work()
            done()

        self._appends.append(both)
        self._start_disk_write()

    def _start_disk_write(self) -> None:
        """As the writer of `state.storage`: one write at a time, of all that has gathered."""
        if not self._writing and self._appends:
            self._writing = True
            count = len(self._appends)
            self._call_later(self.rng.uniform(*self.disk.delay), lambda: self._finish_disk_write(count))

    def _finish_disk_write(self, count: int) -> None:
        if self.disk.full:
            self.stalled = self.core.replicator.stalled = True
            self.hits["write refused by a full disk"] += 1
            self._call_later(0.5, lambda: self._finish_disk_write(count))
            return
        self.stalled = self.core.replicator.stalled = False
        for _ in range(count):
            self._appends.popleft()()
        self._writing = False
        self.flush()
        self._start_disk_write()

    def _resend_ranges(self, to: NodeId, ranges: list[tuple[int, str, int, int]]) -> None:
        """What lies on the disk, as far as it has no hole."""
        items = []
        for slot, author, first, last in ranges:
            for seq in range(first, last + 1):
                data = self.disk.by_name.get((slot, author, seq))
                if data is None:
                    break
                items.append(data)
        if items:
            self.send(to, messages.Envelopes(items))
