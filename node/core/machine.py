"""One node's core: ties together replication, majority leases, scheduling and execution.

Each method takes one event and the time. `flush` returns the effects of all events since the last flush. A message
that the node sends to itself is handled at once and never becomes an effect.
"""

import random
from collections.abc import Callable, Iterable, Mapping, Sequence

import msgspec

from gossip.identity import Boot, NodeId
from gossip.member import Member, State
from gossip.versions import OLDEST, PROTOCOL, spoken
from node.core.protocol import messages
from node.core.protocol.effects import Effect
from node.core.protocol.jobs import BundleReport, Report
from node.core.protocol.leases import LeaseToken
from node.core.protocol.messages import Message
from node.core.quorum.permit import RunPermits
from node.core.quorum.quorum import LeaseConfig, Leases
from node.core.quorum.request import Result
from node.core.scheduling.executor import Credit, Executor
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.steward import Steward
from node.spec.effective import check
from sharding.ids import parse
from sharding.ownership import NO_TOKEN, Ownership, OwnershipConfig, Token
from sharding.placement import Candidate, Placement
from sharding.slots import LOCAL, SLOTS, slot_in, valid
from state.envelope import Writer, writer_of
from state.facts import Fact
from state.ledger import Change
from state.replication.antientropy import FAR_INTERVAL, SyncSchedule
from state.replication.copies import CopyTracker
from state.replication.lag import ReplicationLag
from state.replication.messages import Send, Settled
from state.replication.replicator import Replicator
from state.snapshot import Kept, batch_of


class CoreConfig(msgspec.Struct, frozen=True, kw_only=True):
    """`slots`: number per region, the same on all its nodes; only the simulator uses fewer than `SLOTS`.
    `concurrency`: long jobs that this node runs at once. `far_interval`: seconds between digests to a node in another
    region. `protocol`: the newest protocol version that this node speaks; only the simulator sets an older one.
    """

    region: str = LOCAL
    replicas: int = 3
    slots: int = SLOTS
    concurrency: int = 8
    far_interval: float = FAR_INTERVAL
    ownership: OwnershipConfig = OwnershipConfig()
    leases: LeaseConfig = LeaseConfig()
    protocol: int = PROTOCOL


class Core:
    """`sharded(name)`: whether this source plugin splits its runs into shards. `client_id()`: a fresh random 53-bit
    id.

    `load_archived(slot, batch)`: the facts of an archived batch, which is live from then on. Empty if the batch is in
    memory already, or not in the archive. `founded`: this node founds the mesh.
    """

    def __init__(
        self,
        me: NodeId,
        boot: Boot,
        config: CoreConfig,
        *,
        rng: random.Random,
        client_id: Callable[[], int],
        sharded: Callable[[str], bool],
        load_archived: Callable[[int, str], Sequence[Kept]] = lambda _slot, _batch: (),
        founded: bool = False,
    ) -> None:
        self.me = me
        self.boot = boot
        self.config = config
        self.writer = writer_of(me, boot)
        self.ownership = Ownership(me, config.ownership, config.region)
        sync = SyncSchedule(me, config.far_interval)
        self.replicator = Replicator(me, self.writer, client_id, self._changed, self._gone, sync, check)
        self.leases = Leases(
            me, boot, config.leases, replicas=config.replicas, slots=config.slots, rng=rng, founded=founded
        )
        mine: dict[int, Token | None] = {}
        self.copies = CopyTracker(self.replicator, self.ownership, mine.__contains__)
        self.table = SchedulerState(
            self.replicator,
            self.ownership,
            boot=boot,
            region=config.region,
            rng=rng,
            mine=mine,
            has_all=self.copies.holds,
            region_has_no_voters=self.leases.maps.region_has_no_voters,
        )
        self.executor = Executor(
            me,
            concurrency=config.concurrency,
            steward_of=self.steward_of_task,
            gate=RunPermits(config.leases.ttl),
        )
        self.steward = Steward(
            self.table,
            sharded=sharded,
            executor=self.executor,
            slot_leases=self.leases.slot_leases,
        )
        self.replication_lag = ReplicationLag(self.replicator)
        self.listeners: list[Callable[[int, list[Change], Writer], None]] = []
        self._archived = load_archived
        self.strangers: set[tuple[int, str]] = set()
        """(slot, batch) for each batch that has facts here, but neither specs nor a row in the archive."""
        self._boots: dict[NodeId, Boot] = {}
        self._now = 0.0
        self._loading = True

    # ---- views

    @property
    def now(self) -> float:
        """The time of the last event."""
        return self._now

    @property
    def protocol(self) -> int:
        """The newest protocol version that the whole mesh speaks. Dead members count: they may come back with the
        same version.
        """
        known = [m.meta for m in self.ownership.members.values() if m.state is not State.LEFT]
        return spoken(known, self.config.protocol)

    def protocol_of(self, node: NodeId) -> int:
        """The newest protocol version that both nodes speak; the oldest one if `node` is unknown."""
        member = self.ownership.members.get(node)
        return OLDEST if member is None else min(self.config.protocol, member.meta.protocol)

    def steward_of(self, slot: int) -> NodeId | None:
        return self.ownership.steward(slot, self._claim(slot), self._now)

    def stewards(self) -> list[NodeId | None]:
        """The steward of each slot of this node's region, by slot number."""
        return self.stewards_in(self.config.region)

    def stewards_in(self, region: str) -> list[NodeId | None]:
        """The steward of each slot of the region, by slot number."""
        first = slot_in(region, 0)
        claims = {slot: ledger.claim() for slot, ledger in self.replicator.ledgers.items()}
        return self.ownership.stewards(range(first, first + self.config.slots), claims, self._now)

    def _claim(self, slot: int) -> Token:
        ledger = self.replicator.ledgers.get(slot)
        return ledger.claim() if ledger is not None else NO_TOKEN

    def voters_in(self, region: str) -> int:
        """How many nodes vote on a slot of the region. Nodes that have just joined count, because they enter the
        electorate within moments.
        """
        soon = self.ownership.placement.owners(slot_in(region, 0))
        return max(self.leases.maps.voters_in(region), len(soon))

    def steward_of_task(self, task: str) -> NodeId | None:
        found = parse(task)
        return self.steward_of(found.slot) if found is not None else None

    def replicates(self, slot: int) -> bool:
        """Whether this node stores the slot, as a replica or as the copy in another region."""
        return self.me in self.ownership.placement.holders(slot)

    # ---- events

    def load(self, data: bytes) -> tuple[int, str, int] | None:
        """Apply an envelope from this node's log at start. Returns `(slot, author, seq)`, or None if it cannot be
        applied.
        """
        item = self.replicator.load(data)
        return None if item is None else (item.slot, str(item.author), item.seq)

    def start(self, now: float, wall_ms: int) -> None:
        """The log has been read. From now on changes take effect."""
        self._loading = False
        self._clock(now, wall_ms)
        self.strangers = {
            (slot, name)
            for slot, ledger in self.replicator.ledgers.items()
            for name, entry in ledger.batches.items()
            if not entry.parts
        }
        self.leases.start(now)
        self.steward.members(())

    def members(self, members: Mapping[NodeId, Member], now: float, wall_ms: int) -> None:
        """Gossip reports the current members."""
        self._clock(now, wall_ms)
        gone = [node for node, boot in self._boots.items() if not _same_life(members.get(node), boot)]
        self._boots = {node: m.boot for node, m in members.items() if m.state in (State.ALIVE, State.SUSPECT)}
        self.ownership.members = members
        self.ownership.damping.observe(members, now)
        self.ownership.regions.observe(members, now)
        placement = self._place(members, now)
        if placement != self.ownership.placement:
            self.ownership.placement = placement
        live = self.ownership.live()
        self.leases.members(members, now)
        far = frozenset(node for node in live if members[node].meta.region != self.config.region)
        self.replicator.members(self.ownership.placement, live, now, far)
        self.table.catch_up.members(live, now)
        self.copies.placed(self.ownership.placement, live)
        self.executor.members(live)
        self.steward.members(sorted(gone))
        for node in gone:
            self.steward.leasing.credit.pop(node, None)

    def _place(self, members: Mapping[NodeId, Member], now: float) -> Placement:
        """Place the slots on live members, and on members that died recently, so that a restart moves no data.
        Drained members have weight 0 and get no slots, unless no other live member is left.
        """
        after = self.config.ownership.replace_after
        ranked = [
            Candidate(member.id, member.meta.weight, member.meta.zone, member.meta.region)
            for member in members.values()
            if member.state in (State.ALIVE, State.SUSPECT)
            or (member.state is State.DEAD and now < member.since + after)
        ]
        if not any(candidate.weight for candidate in ranked if candidate.id in self.ownership.live()):
            ranked = [candidate._replace(weight=1.0) for candidate in ranked]
        return Placement(ranked, replicas=self.config.replicas, slots=self.config.slots)

    def receive(self, sender: NodeId, message: Message, now: float, wall_ms: int) -> None:
        self._clock(now, wall_ms)
        self._dispatch(sender, message)

    def _dispatch(self, sender: NodeId, message: Message) -> None:
        match message:
            case messages.Envelopes() | messages.Stored() | messages.Digest():  # the most frequent first
                self.replicator.receive(sender, message, self._now)
            case messages.Lease(jobs) | messages.LeaseBundle(jobs):
                self.executor.lease(sender, jobs, self._now)
            case messages.Revoke(keys, token, drain):
                self.executor.revoke(keys, token, drain=drain)
            case messages.Rates(rates, token):
                self.executor.pace(rates, token)
            case messages.Reports(reports, credit):
                self.steward.leasing.credit[sender] = Credit(*credit)
                self.steward.reports(sender, reports)
            case messages.Succeeded():
                self.steward.succeeded(sender, message)
            case messages.Holding(keys):
                self.steward.leasing.holding(sender, keys)
            case messages.Acknowledged(keys):
                self.executor.acknowledged(keys)
            case messages.PauseAsk(jobs=jobs):
                self.leases.asked(sender, message, self.steward.leasing.not_leased_here(sender, jobs), self._now)
            case messages.PauseTold():
                self.executor.may_go_on(sender, message, self._now)
            case messages.LeaseAsk() | messages.LeaseTold() | messages.LeaseMaps():
                self.leases.receive(sender, message, self._now)
            case messages.Handover(slots):
                self.steward.handover([slot for slot in slots if valid(slot, self.config.slots)])
            case messages.Hold():
                self.copies.asked(sender, message)
            case messages.Held():
                self.copies.answered(sender, message)
            case messages.Heads(slots, answer):
                self._heads(sender, slots, answer=answer)
            case messages.NodeFacts():
                self.steward.leasing.facts[sender] = message
            case _:
                self.replicator.receive(sender, message, self._now)

    def _heads(self, sender: NodeId, slots: dict[int, dict[str, int]], *, answer: bool) -> None:
        """Another replica reports which envelopes it has. Send it what it lacks; in slots that this node wants, also
        ask for what this node lacks.
        """
        self.replication_lag.heard(sender, slots, self._now)
        wanted = {slot: heads for slot, heads in slots.items() if self.copies.fetched(slot)}
        if len(wanted) < len(slots):
            rest = {slot: heads for slot, heads in slots.items() if slot not in wanted}
            self.replicator.receive(sender, messages.Heads(rest, answer=False), self._now)
        self.replicator.receive(sender, messages.Heads(wanted, answer=answer), self._now)

    def appended(self, batch: int, now: float, wall_ms: int) -> None:
        self._clock(now, wall_ms)
        self.replicator.appended(batch)
        self.copies.appended(batch)
        self.steward.appended(batch)

    def kept(self, batch: int, now: float, wall_ms: int) -> None:
        """The promises that this node made as a voter are on disk."""
        self._clock(now, wall_ms)
        self.leases.kept(batch)

    def reported(self, reports: Iterable[Report | BundleReport], now: float, wall_ms: int) -> None:
        """This node's runner reports on its jobs."""
        self._clock(now, wall_ms)
        for report in reports:
            if isinstance(report, Report):
                self.executor.report(report, now)
                continue
            for success in self.executor.report_bundle(report, now):
                self.steward.results.succeeded(self.me, success)

    def tick(self, now: float, wall_ms: int) -> None:
        self._clock(now, wall_ms)
        self.replicator.tick(now)
        self.leases.tick(now)
        self.copies.tick(now)
        self.executor.tick(now)
        self.steward.tick()

    def write(
        self,
        slot: int,
        facts: Sequence[tuple[str | None, str, Fact]],
        now: float,
        wall_ms: int,
        *,
        disks: int = 2,
    ) -> int:
        """Write a user's facts. Returns the id that a later `Settled` effect names."""
        self._clock(now, wall_ms)
        return self.replicator.write(slot, facts, now, disks=disks)

    def propose(
        self,
        kind: str,
        name: str,
        slot: int,
        token: LeaseToken,
        done: Callable[[Result], None],
        *,
        ttl: float,
        note: str,
        now: float,
        wall_ms: int,
    ) -> None:
        """Ask the voters of a slot for a lease; see `Leases.propose`."""
        self._clock(now, wall_ms)
        self.leases.propose(kind, name, slot, token, done, ttl=ttl, note=note, now=now)

    # ---- inside

    def _clock(self, now: float, wall_ms: int) -> None:
        self._now = self.table.now = now
        self.table.wall_ms = wall_ms
        self.table.catch_up.clock(now)

    def _changed(self, slot: int, changes: list[Change], author: Writer) -> set[str]:
        if self._loading:
            return set()
        newer = self._load_archived(slot, changes)
        if newer:
            changes = [change for change in changes if change[0] not in newer]
        self.steward.changed(slot, changes, author)
        for listener in self.listeners:
            listener(slot, changes, author)
        return newer

    def _load_archived(self, slot: int, changes: list[Change]) -> set[str]:
        """Load archived batches to which new facts refer, before these are mistaken for facts of a new batch. Returns
        the keys of the loaded facts, which are never older than the new ones.
        """
        ledger = self.replicator.ledgers[slot]
        about = [
            batch
            for key, _ in changes
            if (batch := batch_of(key)) and (key[0] == "b" or not ledger.batches[batch].parts)
        ]
        back: set[str] = set()
        for batch in dict.fromkeys(about):
            facts = self._archived(slot, batch)
            if facts:
                back |= self.replicator.unarchive(slot, facts)
            elif not ledger.batches[batch].parts:
                self.strangers.add((slot, batch))
        return back

    def _gone(self, slot: int, batches: list[str]) -> None:
        self.steward.forget(slot, batches)

    def flush(self) -> list[Effect]:
        """All effects since the last flush, in order. Call it after each event or small group of events."""
        out: list[Effect] = []
        while True:
            effects = self.steward.flush()
            executed, reports = self.executor.flush()
            effects += executed
            effects += self.replicator.flush()
            effects += self.leases.flush()
            effects += self.copies.flush()
            local = bool(reports)
            if reports:
                self.steward.reports(self.me, reports)
            for effect in effects:
                if isinstance(effect, Send) and effect.to == self.me:
                    self._dispatch(self.me, effect.message)
                    local = True
                    continue
                if isinstance(effect, Send) and effect.message.since > self.protocol_of(effect.to):
                    continue
                if isinstance(effect, Settled) and effect.write_id in self.steward.results.waiting:
                    self.steward.settled(effect.write_id, effect.level)
                    local = True
                out.append(effect)
            if not local:
                return out


def _same_life(member: Member | None, boot: Boot) -> bool:
    return member is not None and member.boot == boot and member.state in (State.ALIVE, State.SUSPECT)
