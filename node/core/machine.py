"""One node's core: ties together replication, majority leases, scheduling and execution.

Each method takes one event and the time. `flush` returns the effects of all events since the last flush. A message
that the node sends to itself is handled at once and never becomes an effect.
"""

import math
import random
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

import msgspec

from collect_node._plugin.changes import SlotSize
from collect_node.grouping import group_pairs
from collect_node.schema.spec import PluginTable, TaskSpec
from gossip.identity import Boot, NodeId
from gossip.member import LIVE, Member, MemberState, negotiate_protocol
from gossip.versions import OLDEST_PROTOCOL, PROTOCOL
from node.core.name_conflicts import NameConflicts
from node.core.protocol import messages
from node.core.protocol.effects import Effect
from node.core.protocol.jobs import BundleReport, JobReport
from node.core.protocol.leases import LeaseToken
from node.core.protocol.messages import ReplicaMessage
from node.core.protocol.wire import unpack_bundle, unpack_job, unpack_report
from node.core.quorum.permit import RunPermits
from node.core.quorum.quorum import LeaseConfig, QuorumLeases
from node.core.quorum.request import LeaseResult
from node.core.scheduling.eligibility import NodeInfoRecipients, hash_node_info
from node.core.scheduling.executor import Credit, Executor
from node.core.scheduling.sides import InspectPlugin, PluginUse
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.steward import Steward
from node.spec.effective import validate_fact
from sharding.ids import TaskId, parse_task_id
from sharding.ownership import NO_TOKEN, Ownership, OwnershipConfig, Token
from sharding.placement import Candidate, Placement
from sharding.slots import DEFAULT_REGION, SLOTS, is_valid_slot, make_slot
from state.envelope import Writer, make_writer
from state.facts import Fact, FactKind, StewardClaim
from state.ledger import FactChange
from state.replication.antientropy import FAR_INTERVAL, ROUTINE_DIGESTS, SyncSchedule
from state.replication.copies import CopyTracker
from state.replication.lag import ReplicationLag
from state.replication.messages import Send, WriteSettled
from state.replication.replicator import Replicator
from state.snapshot import StoredFact, parse_submission_id

REGION_CHECK_INTERVAL = 1.0
"""Seconds between two looks at the members that gossip does not list. No event reports that they have changed."""


class CoreConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a node's core.

    Attributes:
        slots: The number of slots per region, the same on all its nodes. Only the simulator uses fewer than `SLOTS`.
        concurrency: The number of long jobs, such as shards, that this node runs at once. It is also the number of its
            `Places` for short jobs.
        connections: The most connections that its workers open to one host for tasks without a `rate_key`.
        far_interval: The seconds between digests to a node in another region.
        routine_digests: See `ROUTINE_DIGESTS`. Only the simulator uses fewer, so that its meshes behave like large
            ones.
        protocol: The newest protocol version that this node speaks. Only the simulator sets an older one.

    """

    region: str = DEFAULT_REGION
    replicas: int = 3
    slots: int = SLOTS
    concurrency: int = 8
    connections: float = math.inf
    far_interval: float = FAR_INTERVAL
    routine_digests: int = ROUTINE_DIGESTS
    ownership: OwnershipConfig = OwnershipConfig()
    leases: LeaseConfig = LeaseConfig()
    protocol: int = PROTOCOL


class Core:
    """The state machine of one node.

    Args:
        client_id: Returns a fresh random 53-bit id.
        sharded: Tells whether the source plugin with a given name splits its runs into shards.
        load_archived: Takes a slot and a submission, and returns the archived facts of that submission, which is live
            from then on. The result is empty if the submission is already in memory, or is not in the archive.
        founded: Whether this node founds the mesh.
        list_enrolled: Lists the nodes on the roster that are not revoked.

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
        resumes: Callable[[str], bool] = lambda _: False,
        captures_changes: Callable[[str], bool] = lambda _: False,
        reads_offsets: Callable[[str], bool] = lambda _: False,
        writes_log: Callable[[Sequence[PluginTable]], bool] = lambda _: False,
        needs_batch_key: Callable[[TaskSpec], bool] = lambda _: False,
        inspect_plugin: InspectPlugin = lambda _role, _table: PluginUse(),
        load_archived: Callable[[int, str], Sequence[StoredFact]] = lambda _slot, _submission: (),
        founded: bool = False,
        list_enrolled: Callable[[], Collection[NodeId]] = tuple,
    ) -> None:
        self.me = me
        self.boot = boot
        self.config = config
        self.replication_slot_sizes: dict[TaskId, SlotSize | None] = {}
        """The replication slots of the tasks that this node stewards, as last measured. They are only displayed."""
        self.backlogs: dict[TaskId, int | None] = {}
        """The last measured number of unread records of each task that reads a message log. It is only displayed."""

        self.writer = make_writer(me, boot)
        self.ownership = Ownership(me, config.ownership, config.region)
        sync = SyncSchedule(me, config.far_interval, config.routine_digests)
        self.replicator = Replicator(
            me, self.writer, client_id, self._on_facts_changed, self._on_submissions_removed, sync, validate_fact
        )
        self.leases = QuorumLeases(
            me,
            boot,
            config.leases,
            replicas=config.replicas,
            slots=config.slots,
            rng=rng,
            founded=founded,
            list_enrolled=list_enrolled,
        )

        owned_slots: dict[int, Token | None] = {}
        self.copies = CopyTracker(self.replicator, self.ownership, owned_slots.__contains__)
        self.scheduler = SchedulerState(
            self.replicator,
            self.ownership,
            boot=boot,
            region=config.region,
            rng=rng,
            owned_slots=owned_slots,
            has_all=self.copies.has_replica_confirmed,
            is_region_empty=self.leases.electorates.is_region_empty,
        )
        self.executor = Executor(
            me,
            concurrency=config.concurrency,
            connections=config.connections,
            steward_of=self.find_task_steward,
            permits=RunPermits(config.leases.ttl),
        )

        self.scheduler.reads_offsets = reads_offsets
        self.scheduler.writes_log = writes_log
        self.scheduler.count_voters = self.count_voters
        self.steward = Steward(
            self.scheduler,
            sharded=sharded,
            resumes=resumes,
            captures_changes=captures_changes,
            needs_batch_key=needs_batch_key,
            executor=self.executor,
            slot_leases=self.leases.slot_leases,
        )
        self.steward.eligibility.inspect_plugin = inspect_plugin

        self._info_recipients = NodeInfoRecipients(me)
        self.name_conflicts = NameConflicts(self.scheduler, self.find_steward)
        self.replication_lag = ReplicationLag(self.replicator)
        self.listeners: list[Callable[[int, list[FactChange], Writer], None]] = []
        self.removal_listeners: list[Callable[[int, list[str]], None]] = []
        """Called with a slot and the submissions that have left its ledger."""
        self.pause_listeners: list[Callable[[set[str]], None]] = []
        """Called with the tenants that were paused or resumed."""
        self._read_archived = load_archived
        self.orphan_submissions: set[tuple[int, str]] = set()
        """(slot, submission) for each submission that has facts here, but neither specs nor a row in the archive."""

        self._stewards: dict[str, list[NodeId | None]] = {}
        """Region -> its `list_region_stewards`, until the members or a claim change."""
        self._boots: dict[NodeId, Boot] = {}
        self._next_replacement_at = math.inf
        """When the slots must be placed again without a dead member. Gossip reports no change at that time."""
        self._next_region_check_at = 0.0
        self._unlisted: tuple[list[Candidate], list[NodeId]] = ([], [])
        """The remembered voters and the unmet nodes, when the regions were last counted."""
        self.protocol = config.protocol
        """The newest protocol version that the whole mesh speaks. Dead members count: they may come back with the
        same version. So do members that this node has not met since its start, which may have any version.
        """
        self.now = 0.0
        """The time of the last event."""
        self._loading = True

    # ---- views

    def get_peer_protocol(self, node: NodeId) -> int:
        """Return the newest protocol version that both nodes speak; the oldest one if `node` is unknown."""
        member = self.ownership.members.get(node)
        return OLDEST_PROTOCOL if member is None else min(self.config.protocol, member.meta.protocol)

    def find_steward(self, slot: int) -> NodeId | None:
        ledger = self.replicator.ledgers.get(slot)
        return self.ownership.find_steward(slot, ledger.get_claim() if ledger else NO_TOKEN, self.now)

    def list_region_stewards(self, region: str) -> list[NodeId | None]:
        """Return the steward of each slot of the region, by slot number. Callers share the list: do not change it."""
        if region in self._stewards:
            return self._stewards[region]

        first = make_slot(region, 0)
        claims = {slot: ledger.get_claim() for slot, ledger in self.replicator.ledgers.items()}
        stewards = self.ownership.find_stewards(range(first, first + self.config.slots), claims, self.now)
        if None not in stewards:  # a slot without a steward may get one as time passes
            self._stewards[region] = stewards
        return stewards

    def count_voters(self, region: str) -> int:
        """Count the nodes that vote on the majority lease of a slot in this region.

        Nodes that have just joined count too, because they become voters within moments.
        """
        replicas = self.ownership.placement.get_replicas(make_slot(region, 0))
        return max(self.leases.electorates.count_voters(region), len(replicas))

    def list_remembered_voters(self) -> list[Candidate]:
        """List the members that this node knows only as stored voters of majority leases, and not from gossip.

        After a restart, or after a day, gossip does not list a node that it cannot reach. A node that has stopped in
        good order, or that an operator has forgotten, is left out.
        """
        electorates = self.leases.electorates
        ignored = {self.me, *self.ownership.members, *electorates.removed, *electorates.resignations.resigning}
        voters = {candidate.id: candidate for candidate in electorates.list_candidates()}
        return [candidate for node, candidate in sorted(voters.items()) if node not in ignored]

    def map_node_regions(self) -> dict[NodeId, str]:
        """Return the region of each node that gossip lists, or that is stored as a voter of majority leases."""
        regions = {voter.id: voter.region for voter in self.leases.electorates.list_candidates()}
        return regions | {node: member.meta.region for node, member in self.ownership.members.items()}

    def list_absent_nodes(self) -> list[NodeId]:
        """List the members that have left, or that gossip has forgotten, and that still count for majorities."""
        electorates = self.leases.electorates
        members = self.ownership.members
        counted = electorates.members - electorates.removed - {self.me}
        return sorted(node for node in counted if node not in members or members[node].state is MemberState.LEFT)

    def map_stopped_regions(self) -> dict[str, list[NodeId]]:
        """Map each region whose nodes have all stopped in good order to its nodes that still count for majorities.

        These are the nodes that were neither drained nor forgotten.
        """
        regions = self.map_node_regions()
        absent = group_pairs((regions[node], node) for node in self.list_absent_nodes() if node in regions)
        return {region: nodes for region, nodes in absent.items() if region not in self.ownership.regions.known}

    def list_unlisted_remote_nodes(self) -> list[NodeId]:
        """List the members that gossip does not list, and that may be working in a region that is cut off."""
        unreachable = self.ownership.regions.unreachable
        voters, unmet = self._unlisted
        return [*(voter.id for voter in voters if voter.region in unreachable), *unmet]

    def find_task_steward(self, task: str) -> NodeId | None:
        task_id = parse_task_id(task)
        return self.find_steward(task_id.slot) if task_id is not None else None

    def is_slot_holder(self, slot: int) -> bool:
        """Check whether this node stores the slot, as a replica or as the copy in another region."""
        return self.me in self.ownership.placement.get_holders(slot)

    def measure_staleness(self, now: float) -> float | None:
        """Return the seconds for which changes on other nodes may be missing here. None if that is unknown.

        A dead member counts until it is forgotten, because it may only be cut off and still accept changes. Voters
        count too: after a restart, or after a day, gossip does not list a node that it cannot reach.
        """
        members = self.ownership.members
        electorates = self.leases.electorates
        left = {node for node, member in members.items() if member.state is MemberState.LEFT}
        peers = (members.keys() | (electorates.members - electorates.removed)) - left - {self.me}
        return self.replication_lag.measure_staleness(peers, now)

    # ---- events

    def load_envelope(self, data: bytes) -> tuple[int, str, int] | None:
        """Apply an envelope from this node's log at start. Returns `(slot, author, seq)`, or None if it cannot be
        applied.
        """
        item = self.replicator.load_envelope(data)
        return None if item is None else (item.slot, str(item.author), item.seq)

    def start(self, now: float, wall_ms: int) -> None:
        """Start acting on changes. Call it once the log has been replayed."""
        self._loading = False
        self._stewards.clear()
        self._set_time(now, wall_ms)
        self.orphan_submissions = {
            (slot, name)
            for slot, ledger in self.replicator.ledgers.items()
            for name, submission in ledger.submissions.items()
            if not submission.parts
        }
        self.leases.start(now)
        self.steward.on_members_changed(())

    def update_members(self, members: Mapping[NodeId, Member], now: float, wall_ms: int) -> None:
        """Apply the current member list from gossip."""
        self._set_time(now, wall_ms)
        before = self._boots
        self._boots = {node: m.boot for node, m in members.items() if m.state in LIVE}
        lost_nodes = [node for node, boot in before.items() if self._boots.get(node) != boot]

        self.ownership.members = members
        self._stewards.clear()
        self.ownership.damping.observe_members(members, now)

        placement = self._compute_placement(members, now)
        if placement != self.ownership.placement:
            placement.inherit_rankings(self.ownership.placement)
            self.ownership.placement = placement

        live = self.ownership.get_live_nodes()
        self.leases.update_members(members, now)
        self._observe_regions(now)
        far = frozenset(node for node in live if members[node].meta.region != self.config.region)
        self.replicator.update_members(self.ownership.placement, live, now, far)
        self.scheduler.catch_up.update_members(live, now)
        self.copies.update_placement(self.ownership.placement, live)
        self.executor.update_members(live)
        self.steward.on_members_changed(sorted(lost_nodes))

        self._next_replacement_at = self._find_next_replacement(members, now)

    def forget_node(self, node: NodeId) -> None:
        """Stop counting a node that is gone for good, as a voter and as a member of its region."""
        self.leases.forget_nodes(frozenset([node]))
        self._observe_regions(self.now)

    def _find_unlisted_members(self) -> tuple[list[Candidate], list[NodeId]]:
        return self.list_remembered_voters(), self.leases.list_unmet_nodes()

    def _observe_regions(self, now: float) -> None:
        """Update the known regions and the mesh's protocol version. Both depend on members that gossip may not list."""
        self._unlisted = self._find_unlisted_members()
        voters, unmet = self._unlisted
        members = self.ownership.members
        self.ownership.regions.observe_members(members, now, (voter.region for voter in voters))
        self.ownership.regions.knows_all = not unmet
        self._stewards.clear()

        metas = [member.meta for member in members.values() if member.state is not MemberState.LEFT]
        self.protocol = negotiate_protocol(metas, self.config.protocol)
        if self.list_unlisted_remote_nodes():
            # They may run the oldest version that the known members still admit.
            oldest_admitted = max([OLDEST_PROTOCOL, *(meta.oldest for meta in metas)])
            self.protocol = min(self.protocol, oldest_admitted)

    def _find_next_replacement(self, members: Mapping[NodeId, Member], now: float) -> float:
        """Return when the next dead member stops counting as a replica; infinity if none counts."""
        after = self.config.ownership.replace_after
        times = (member.since + after for member in members.values() if member.state is MemberState.DEAD)
        return min((at for at in times if now < at), default=math.inf)

    def _compute_placement(self, members: Mapping[NodeId, Member], now: float) -> Placement:
        """Place the slots on live members, and on members that died recently, so that a restart moves no data.
        Drained and stopping members get no slots, unless no other live member is left.
        """
        after = self.config.ownership.replace_after
        ranked = []
        for member in members.values():
            has_just_died = member.state is MemberState.DEAD and now < member.since + after
            if member.state in LIVE or has_just_died:
                weight = 0.0 if member.meta.stopping else member.meta.weight
                ranked.append(Candidate(member.id, weight, member.meta.zone, member.meta.region))

        if not any(candidate.weight for candidate in ranked if candidate.id in self.ownership.get_live_nodes()):
            ranked = [candidate._replace(weight=1.0) for candidate in ranked]
        return Placement(ranked, replicas=self.config.replicas, slots=self.config.slots)

    def update_own_info(self, info: messages.NodeInfo) -> list[NodeId]:
        """Record what this node offers. Returns the peers to which the caller must send it.

        Call it when the info changes, when a node joins, and every few seconds, which repeats what was lost.
        """
        self.scheduler.node_info[self.me] = info
        return self._info_recipients.choose_peers(info, self.ownership.members)

    def handle_message(self, sender: NodeId, message: ReplicaMessage, now: float, wall_ms: int) -> None:
        self._set_time(now, wall_ms)
        self._dispatch_message(sender, message)

    def _dispatch_message(self, sender: NodeId, message: ReplicaMessage) -> None:  # noqa: C901 -- one case for each message
        match message:
            case messages.Envelopes() | messages.StoredAck():  # the most frequent first
                self.replicator.handle_message(sender, message, self.now)
            case messages.Digest():
                self.replicator.handle_message(sender, message, self.now)
                self.replication_lag.record_digest(sender, self.now)
            case messages.LeaseJobs(jobs):
                self.executor.accept_jobs(sender, list(map(unpack_job, jobs)), self.now)
            case messages.LeaseBundle(bundle):
                self.executor.accept_jobs(sender, unpack_bundle(bundle), self.now)
            case messages.RevokeJobs(keys, token, drain, finish):
                self.executor.revoke_jobs(keys, token, drain=drain, finish=finish)
            case messages.Rates(rates, token):
                self.executor.update_rates(rates, token)
            case messages.Reports(reports, credit):
                self.steward.handle_credit(sender, Credit(*credit))
                self.steward.handle_reports(sender, list(map(unpack_report, reports)))
            case messages.BundleSucceeded():
                self.steward.handle_bundle_success(sender, message)
            case messages.HeldJobs(keys, failing):
                self.steward.balancer.avoidance.handle_announcement(sender, failing)
                self.steward.reclaimer.handle_held_jobs(sender, keys)
            case messages.HeldJobsQuery():
                self.executor.handle_query(sender)
            case messages.Acknowledged(keys):
                self.executor.handle_ack(keys)
            case messages.PermitRequest(jobs=jobs):
                not_leased = self.steward.reclaimer.find_unleased_jobs(sender, jobs)
                self.leases.handle_permit_request(sender, message, not_leased, self.now)
            case messages.PermitReply():
                self.executor.handle_permit_reply(sender, message, self.now)
            case (
                messages.VoteRequests()
                | messages.VoteReplies()
                | messages.ElectorateSync()
                | messages.ElectorateDigest()
            ):
                self.leases.handle_message(sender, message, self.now)
            case messages.Handover(slots):
                self.steward.accept_handover([slot for slot in slots if is_valid_slot(slot, self.config.slots)])
            case messages.NameQuery() | messages.NameReply():
                self.name_conflicts.handle_message(sender, message)
            case messages.CopyQuery():
                self.copies.handle_query(sender, message)
            case messages.CopyReply():
                self.copies.handle_reply(sender, message)
            case messages.Heads(slots, answer):
                self._handle_heads(sender, slots, answer=answer)
            case messages.NodeInfo():
                self.scheduler.node_info[sender] = message
                self.scheduler.effects.append(
                    Send(sender, messages.NodeInfoReceived(self.boot, hash_node_info(message)))
                )
            case messages.NodeInfoReceived():
                self._info_recipients.record_receipt(sender, message)
            case _:
                self.replicator.handle_message(sender, message, self.now)

    def _handle_heads(self, sender: NodeId, slots: dict[int, dict[str, int]], *, answer: bool) -> None:
        """Handle a replica's `Heads`, which say which envelopes it has: send it those that it lacks.

        With `answer`, also request the envelopes that this node lacks, except in slots that it has given up.
        """
        self.replication_lag.record_heads(sender, slots, self.now)
        wanted = {slot: heads for slot, heads in slots.items() if self.copies.should_fetch_slot(slot)}
        if len(wanted) < len(slots):
            rest = {slot: heads for slot, heads in slots.items() if slot not in wanted}
            self.replicator.handle_message(sender, messages.Heads(rest, answer=False), self.now)
        self.replicator.handle_message(sender, messages.Heads(wanted, answer=answer), self.now)

    def on_log_appended(self, serial: int, now: float, wall_ms: int) -> None:
        self._set_time(now, wall_ms)
        self.replicator.on_log_appended(serial)
        self.copies.on_log_appended(serial)
        self.steward.on_log_appended(serial)

    def on_promises_saved(self, serial: int, now: float, wall_ms: int) -> None:
        """Continue now that this node's promises as a voter are on disk."""
        self._set_time(now, wall_ms)
        self.leases.on_promises_saved(serial)

    def handle_runner_reports(self, reports: Iterable[JobReport | BundleReport], now: float, wall_ms: int) -> None:
        self._set_time(now, wall_ms)
        for report in reports:
            if isinstance(report, JobReport):
                self.executor.handle_report(report, now)
                continue
            for success in self.executor.handle_bundle_report(report, now):
                self.steward.results.handle_bundle_success(self.me, success)

    def tick(self, now: float, wall_ms: int) -> None:
        self._set_time(now, wall_ms)
        if now >= self._next_replacement_at:
            self.update_members(self.ownership.members, now, wall_ms)
        if now >= self._next_region_check_at:
            self._next_region_check_at = now + REGION_CHECK_INTERVAL
            if self._find_unlisted_members() != self._unlisted:
                self._observe_regions(now)

        self.replicator.tick(now)
        self.leases.tick(now)
        self.copies.tick(now)
        self.executor.tick(now)
        self.steward.tick()
        self.steward.reclaimer.query_silent_executors()
        self.name_conflicts.tick()

    def write_facts(
        self,
        slot: int,
        facts: Sequence[tuple[str | None, str, Fact]],
        now: float,
        wall_ms: int,
        *,
        disks: int = 2,
    ) -> int:
        """Write a user's facts. Returns the id that a later `WriteSettled` effect names."""
        self._set_time(now, wall_ms)
        return self.replicator.write(slot, facts, now, disks=disks)

    def set_paused_tenants(self, tenants: Mapping[str, str], now: float, wall_ms: int) -> None:
        """Apply the tenant pauses in the mesh's settings. `tenants` maps each paused tenant to who has paused it."""
        self._set_time(now, wall_ms)
        # The steward of a job may be out of reach, so this node does not wait for it to revoke the lease.
        for tenant in sorted(tenants.keys() - self.scheduler.paused_tenants.keys()):
            self.executor.drain_jobs(tenant)
        changed = tenants.keys() ^ self.scheduler.paused_tenants.keys()
        self.steward.set_paused_tenants(tenants)
        if changed:
            for listener in self.pause_listeners:
                listener(changed)

    def propose_lease(
        self,
        kind: str,
        name: str,
        slot: int,
        token: LeaseToken,
        done: Callable[[LeaseResult], None],
        *,
        ttl: float,
        note: str,
        now: float,
        wall_ms: int,
    ) -> None:
        """Ask the voters of a slot for a lease; see `QuorumLeases.propose_lease`."""
        self._set_time(now, wall_ms)
        self.leases.propose_lease(kind, name, slot, token, done, ttl=ttl, note=note, now=now)

    # ---- inside

    def _set_time(self, now: float, wall_ms: int) -> None:
        self.now = self.scheduler.now = now
        self.scheduler.wall_ms = wall_ms
        self.scheduler.catch_up.advance_clock(now)

    def _on_facts_changed(self, slot: int, changes: list[FactChange], author: Writer) -> set[str]:
        if self._loading:
            return set()
        if self._stewards and any(isinstance(fact, StewardClaim) for _, fact in changes):
            self._stewards.clear()
        if newer := self._load_archived_submissions(slot, changes):
            changes = [change for change in changes if change[0] not in newer]
        self.steward.on_facts_changed(slot, changes, author)
        for listener in self.listeners:
            listener(slot, changes, author)
        return newer

    def _load_archived_submissions(self, slot: int, changes: list[FactChange]) -> set[str]:
        """Load archived submissions to which new facts refer, before these are mistaken for facts of a new submission.

        Returns the keys of the loaded facts, which are never older than the new ones. A submission that is neither in
        memory nor in the archive is added to `orphan_submissions`.
        """
        ledger = self.replicator.ledgers[slot]
        submissions = []
        for key, _ in changes:
            submission = parse_submission_id(key)
            # The fact is a submit, or belongs to a submission whose submit is not in memory.
            if submission and (key[0] == FactKind.SUBMIT or not ledger.submissions[submission].parts):
                submissions.append(submission)

        restored_keys: set[str] = set()
        for submission in dict.fromkeys(submissions):
            if facts := self._read_archived(slot, submission):
                restored_keys |= self.replicator.restore_submission(slot, facts)
            elif not ledger.submissions[submission].parts:
                self.orphan_submissions.add((slot, submission))
        return restored_keys

    def _on_submissions_removed(self, slot: int, submissions: list[str]) -> None:
        self.steward.forget_submissions(slot, submissions)
        for listener in self.removal_listeners:
            listener(slot, submissions)

    def flush(self) -> list[Effect]:
        """Return all effects since the last flush, in order. Call it after each event or small group of events."""
        out: list[Effect] = []
        while True:
            effects = self.steward.flush()
            executed, reports = self.executor.flush()
            effects += executed
            effects += self.replicator.flush()
            effects += self.leases.flush()
            effects += self.copies.flush()
            effects += self.name_conflicts.flush()

            # What concerns this node itself is handled at once, and may cause more effects.
            local = bool(reports)
            if reports:
                self.steward.handle_reports(self.me, reports)
            for effect in effects:
                if isinstance(effect, Send):
                    if effect.to == self.me:
                        self._dispatch_message(self.me, effect.message)
                        local = True
                        continue
                    if effect.message.since > self.get_peer_protocol(effect.to):
                        continue  # the peer runs a version that does not know this message
                elif isinstance(effect, WriteSettled) and effect.write_id in self.steward.results.awaiting_write:
                    self.steward.on_write_settled(effect.write_id, effect.level)
                    local = True
                out.append(effect)
            if not local:
                return out
