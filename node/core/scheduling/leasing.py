"""Leases waiting work to executors, and takes it back: by eligibility, credit and load."""

import msgspec

from collect_node.schema.tasks import NO_NODE
from gossip.identity import NodeId
from node.core.protocol import messages
from node.core.protocol.jobs import Bundle, Job, JobKey, Jobs
from node.core.protocol.messages import NodeFacts
from node.core.quorum.holder import SlotLeases
from node.core.scheduling.eligibility import Needs, refusals
from node.core.scheduling.executor import Credit, Executor
from node.core.scheduling.past import identify_task
from node.core.scheduling.queue import BulkGroup, Item
from node.core.scheduling.run import LiveRun, LiveShard
from node.core.scheduling.run_start import job_of, prepare
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.task import LiveTask, WorkKey, needs_of
from node.core.scheduling.timing import Speeds
from node.spec import effective
from sharding.ids import TaskId, ids_in, parse
from sharding.ownership import Token
from sharding.placement import choose
from state.facts import FIRST_RUN
from state.merge import Request
from state.replication.messages import Send

BULK_AT_ONCE = 500
BULK_SHARED = 32
"""Tasks per lease while other tenants wait. With larger leases, the shares take longer to match the weights."""
MIN_BUNDLE = 3
"""The smallest bundle. Fewer jobs are cheaper to lease one by one."""
MAX_TURNS = 400
"""Items served in one call of `pump`, to keep the call short. The next event continues."""
MAX_UNITS = 500
"""Jobs leased in one call of `pump`, for the same reason: about 5 ms."""
READ_UNITS = 25
"""Reading the specs of a bulk group costs as much as this many leases, even if no node can take it."""
STARVED_AFTER = 10.0
"""Seconds after which a tenant gets one job beyond this node's credit, if other tenants hold all of it."""
LOST_AFTER = 5.0
"""Seconds after which a job is leased again if its executor does not have it."""


class Leasing:
    """`executor`: this node's executor."""

    def __init__(
        self,
        table: SchedulerState,
        executor: Executor,
        slot_leases: SlotLeases,
    ) -> None:
        self.table = table
        self.facts: dict[NodeId, NodeFacts] = {}
        self.credit: dict[NodeId, Credit] = {}
        self._executor = executor
        self._own_credit = Credit(0, 0)
        """The credit of this node's executor. `pump` reads it before each lease."""
        self._loads: dict[NodeId, float] | None = None
        self._still_parking = False
        """The last `pump` parked items, and ran out of turns."""
        self._waiting_since: dict[str, float] = {}
        """Tenant -> since when it has had work waiting without getting a lease."""
        self._slot_leases = slot_leases
        self.pausing: set[WorkKey] = set()
        """Tasks that run only under the majority lease of their slot."""
        self._awaiting: set[WorkKey] = set()
        """Tasks whose next run waits until this node knows what the run must start from."""

    # ---- majority leases

    def to_begin(self, work: LiveTask) -> Request | None:
        """The run that can start now, or None.

        A run starts from the cursor or the coverage that all earlier runs have left. So this node must first have
        caught up with the other replicas. A task that pauses starts only on the side of a partition that has the
        majority.
        """
        request = self.table.next_run(work)
        held = request is not None and not self._knows_all(work)
        (self._awaiting.add if held else self._awaiting.discard)(work.key)
        return None if held else request

    def _knows_all(self, work: LiveTask) -> bool:
        if work.pauses and not self._may_begin(work.id.slot):
            return False
        if work.effective.spec.mode == "full":
            return True
        owners = self.table.ownership.placement.owners(work.id.slot)
        others = self.table.ownership.live().intersection(owners) - {self.table.me}
        return all(self.table.catch_up.heard(node, self.table.now) for node in others)

    def keep(self) -> None:
        """Update which slot leases are needed: those of slots where a task that pauses runs, or is about to."""
        tasks = self.table.tasks
        self.pausing = {key for key in self.pausing if key in tasks and tasks[key].pauses}
        for work in (tasks[key] for key in self.pausing):
            if work.id.region != self.table.region and self.table.next_run(work) is not None:
                self.table.wake(work, self.table.now)  # its home region may just have lost its last voter
        self._awaiting &= tasks.keys()
        for work in (tasks[key] for key in sorted(self._awaiting)):
            if self._knows_all(work):
                self.table.wake(work, self.table.now)
        wanted = {key[0] for key in self._awaiting & self.pausing}
        wanted |= {key[0] for key in self.pausing if (run := tasks[key].run) is not None and run.phase != "wait"}
        self._slot_leases.wanted = frozenset(wanted & self.table.mine.keys())

    def given_up(self, slot: int) -> None:
        """Another node stewards the slot now."""
        self._slot_leases.given_up(slot, self.table.now)

    def not_leased_here(self, node: NodeId, keys: list[JobKey]) -> list[JobKey]:
        """The jobs that are no longer leased to this executor, for example because it was unreachable and another has
        them now.
        """
        return [key for key in keys if not self._leased(node, key)]

    def _leased(self, node: NodeId, key: JobKey) -> bool:
        task = parse(key.task)
        work = self.table.tasks.get((task.slot, task.batch, task.place)) if task is not None else None
        run = work.run if work is not None else None
        if run is None or run.name != key.run:
            return False
        wanted = run.shard_of(key)
        return any(shard is wanted and shard.node == node for shard in run.leased())

    def _may_begin(self, slot: int) -> bool:
        """Whether this node holds the slot's lease, and all lost executors must have stopped their jobs by now."""
        now = self.table.now
        live = self.table.ownership.live()
        return self._slot_leases.left(slot, now) > 0 and self._slot_leases.clear(slot, live, now)

    # ---- choosing

    def eligible(self, needs: Needs) -> list[NodeId]:
        live = self.table.ownership.live()
        return [
            node
            for node in sorted(self.facts)
            if node in live and not refusals(node, self.facts[node], needs, self.table.region)
        ]

    def refusals(self, needs: Needs) -> dict[NodeId, list[str]]:
        """Every known node, with the reasons why it cannot run the task; no reasons if it can."""
        live, members = self.table.ownership.live(), self.table.ownership.members
        drained = {node for node, member in members.items() if not member.meta.weight}
        return {
            node: ([] if node in live else ["is not alive"])
            + refusals(node, facts, needs, self.table.region, drained=node in drained)
            for node, facts in sorted(self.facts.items())
        }

    def explain_no_node(self, needs: Needs) -> str | None:
        """Say why no node can run a task with these needs. Returns None if a node can."""
        live, region = self.table.ownership.live(), self.table.region
        for node, facts in self.facts.items():
            if node in live and not refusals(node, facts, needs, region):
                return None
        names: dict[str, list[str]] = {}
        for node, reasons in self.refusals(needs).items():
            names.setdefault(" and ".join(reasons), []).append(self.facts[node].name)
        clauses = [
            f"node {min(nodes)}{f' (and {len(nodes) - 1} more)' if len(nodes) > 1 else ''} {reasons}"
            for reasons, nodes in sorted(names.items())
        ]
        return f"{NO_NODE}: {', and '.join(clauses)}" if clauses else None

    def _credit_of(self, node: NodeId) -> Credit:
        if node in self.facts and not self.facts[node].collects:
            return Credit(0, 0)
        return self._own_credit if node == self.table.me else self.credit.get(node, Credit(0, 0))

    def _spend(self, node: NodeId, *, short: int = 0, long: int = 0) -> None:
        if node != self.table.me:
            left = self.credit.get(node, Credit(0, 0))
            self.credit[node] = Credit(max(0, left.short - short), max(0, left.long - long))

    def _node_for_short(self, needs: Needs, speeds: Speeds | None = None) -> NodeId | None:
        """This node if it can, because slots are spread evenly already. Otherwise the node with the most room."""
        nodes = self.eligible(needs)
        if speeds is not None:
            nodes = speeds.preferred([node for node in nodes if self._credit_of(node).short > 0])
        if self.table.me in nodes and self._credit_of(self.table.me).short > 0:
            return self.table.me
        return max(
            (n for n in nodes if self._credit_of(n).short > 0),
            key=lambda n: self._credit_of(n).short,
            default=None,
        )

    def _node_for(self, work: LiveTask, shard: LiveShard) -> NodeId | None:
        speeds = work.speeds_for(shard)
        if work.short:
            return self._node_for_short(work.needs, speeds)
        nodes = [node for node in self.eligible(work.needs) if self._credit_of(node).long > 0]
        if not nodes:
            return None
        if work.run is not None and shard is work.run.step:
            return self.table.me if self.table.me in nodes else nodes[0]
        if shard.node in nodes:
            return shard.node
        if speeds is not None:
            nodes = speeds.preferred(nodes)
        counted = self._shard_loads()
        loads = {node: counted.get(node, 0.0) for node in nodes}
        return choose(shard.plan.affinity or f"{work.id}:{shard.key}", loads)

    # ---- the pump

    def pump(self) -> None:
        """Lease what can be leased now."""
        if self.table.rates_changed:
            self._send_rates()
        self._loads, self._still_parking = None, False
        given, parked = 0, self.table.backlog.parked
        for _ in range(MAX_TURNS):
            if not self.table.backlog.waiting:
                return
            self._own_credit = self._executor.credit()
            room = [self._credit_of(node) for node in self._everyone()]
            item = self.table.backlog.next(short=self._takes_short(room), long=any(credit.long > 0 for credit in room))
            if item is None:
                return
            unread = isinstance(item, BulkGroup) and item.needs is None
            given += self._serve(item) or READ_UNITS * unread
            if given >= MAX_UNITS:
                return
        self._still_parking = self.table.backlog.parked > parked

    def unpark(self) -> None:
        """Try the parked items again, once the last pass is complete. Otherwise later work never gets a turn."""
        if not (self._still_parking and self.table.backlog.waiting):
            self.table.backlog.unpark()

    def serve_starved(self) -> None:
        """Lease one job here to each tenant that has none here and has waited for long, even without credit.

        Otherwise a tenant whose jobs never end could keep all others out.
        """
        heads, now = self.table.backlog.heads(), self.table.now
        self._waiting_since = {tenant: self._waiting_since.get(tenant, now) for tenant in heads}
        starved = [tenant for tenant in heads if now - self._waiting_since[tenant] >= STARVED_AFTER]
        served = self._executor.tenants() if starved and not self._executor.paused else set()
        for tenant in starved:
            if served and tenant not in served:
                self._own_credit, self._loads = Credit(1, 1), None
                self._serve(heads[tenant])

    def _takes_short(self, room: list[Credit]) -> bool:
        """Whether to lease short jobs now. `room`: the credit of each node, this node first.

        Quick jobs wait until this node has room for many. Otherwise each report would start a smaller bundle, as in the
        silly window syndrome of TCP (RFC 813).
        """
        if self._executor.free_soon(self.table.now):
            return room[0].short >= max(1, min(BULK_AT_ONCE, self._executor.bundled))
        return any(credit.short > 0 for credit in room)

    def _send_rates(self) -> None:
        """Tell executors the new rates of their jobs."""
        tasks, self.table.rates_changed = self.table.rates_changed, {}
        for work in tasks.values():
            for node, rates in work.changed_rates().items():
                if work.run is not None:
                    self.table.effects.append(Send(node, messages.Rates(rates, work.run.token)))

    def _everyone(self) -> list[NodeId]:
        return [self.table.me, *self.credit]

    def _shard_loads(self) -> dict[NodeId, float]:
        """Node -> shards that it runs for this steward. Counted at most once per call of `pump`."""
        if self._loads is None:
            self._loads = {}
            for work in self.table.tasks.values():
                if work.run is not None and not work.run.solo:
                    for shard in work.run.leased():
                        if shard.node is not None:
                            self._loads[shard.node] = self._loads.get(shard.node, 0.0) + 1
        return self._loads

    def _serve(self, item: Item) -> int:
        if isinstance(item, BulkGroup):
            given = self._serve_bulk(item)
            empty = not item.pending
        else:
            assert isinstance(item, LiveTask)
            given = self._serve_work(item)
            empty = item.leasable(self.table.now) is None
        if given:
            self.table.backlog.charge(item, given)
            self._waiting_since.pop(item.tenant, None)
        if empty:
            self.table.backlog.done(item)
            if isinstance(item, LiveTask) and (at := item.retry_due(self.table.now)) is not None:
                self.table.wake(item, at)
        elif not given:
            self.table.backlog.park(item)
        return given

    def _serve_bulk(self, group: BulkGroup) -> int:
        if not group.pending:
            return 0
        ledger = self.table.replicator.ledger(group.slot)
        entry = ledger.batches[group.batch]
        if group.needs is None or entry.rivals:
            spec = effective.decode_spec(ledger.spec(group.batch, group.pending[0]))
            group.needs = needs_of(spec, entry.roots, entry.origin)
        node = self._node_for_short(group.needs)
        if node is None:
            return 0
        most = BULK_SHARED if self.table.backlog.contended else BULK_AT_ONCE
        count = min(self._credit_of(node).short, most, self.table.backlog.room(group.tenant))
        places = group.take(count, node, self.table.now)
        self._lease(node, self._jobs_of(group, places))
        self._spend(node, short=len(places))
        return len(places)

    def _jobs_of(self, group: BulkGroup, places: list[int]) -> Jobs:
        ledger = self.table.replicator.ledger(group.slot)
        specs = ledger.specs_at(group.batch, places)
        keys = [JobKey(task, FIRST_RUN, "solo", "0") for task in ids_in(group.slot, group.batch, places)]
        first = Job(
            key=keys[0],
            tenant=group.tenant,
            spec=specs[0],
            token=self.table.token(group.slot),
            shards=("0",),
            replaces=True,  # only tasks with mode "full" are queued in bulk
            past=identify_task(ledger.batches[group.batch], self.table.mesh_id),
        )
        bundle = Bundle(first, dict(zip(keys, specs, strict=True)))
        if b'"limits"' in b"".join(specs):
            return [_with_rate(job) for job in bundle]
        return bundle if len(keys) >= MIN_BUNDLE else list(bundle)

    def _serve_work(self, work: LiveTask) -> int:
        run, shard = work.run, work.leasable(self.table.now)
        if run is not None and shard is run.step and run.phase == "plan" and not run.origin:
            before = run.since, run.ranges
            prepare(self.table, work, run)  # again: the other side of a partition may have begun it
            run.facts_dirty |= before != (run.since, run.ranges)
            shard = work.leasable(self.table.now)
        if run is None or shard is None or not self._may_lease(work):
            return 0
        node = self._node_for(work, shard)
        if node is None:
            return 0
        self._give(work, run, shard, node)
        self._spend(node, short=int(work.short), long=int(not work.short))
        return 1

    def _may_lease(self, work: LiveTask) -> bool:
        """Whether a job of the task can be leased now, to any node."""
        if work.leasable(self.table.now) is None:
            return False
        return not work.pauses or self._may_begin(work.id.slot)

    def _give(self, work: LiveTask, run: LiveRun, shard: LiveShard, node: NodeId) -> None:
        """Lease the job to the node."""
        run.token = self.table.token(work.id.slot)
        shard.state, shard.node, shard.since = "leased", node, self.table.now
        self.table.unrecorded[work.key] = work
        if self._loads is not None:
            self._loads[node] = self._loads.get(node, 0.0) + 1
        run.maybe_published |= run.phase == "publish"
        shard.rate = None if shard is run.step else work.rate_share()
        nodes = len(self.table.ownership.live())
        self._lease(node, [job_of(work, run, shard, nodes=nodes, mesh_id=self.table.mesh_id)])

    def _lease(self, node: NodeId, jobs: Jobs) -> None:
        if node == self.table.me:
            self._executor.lease(node, jobs, self.table.now)
        elif isinstance(jobs, Bundle):
            self.table.effects.append(Send(node, messages.LeaseBundle(jobs)))
        else:
            self.table.effects.append(Send(node, messages.Lease(jobs)))

    # ---- taking back

    def revoke(self, work: LiveTask, *, drain: bool) -> None:
        """Take back every lease of the run. The last reports of the executors say what the sinks hold."""
        run = work.run
        if run is None:
            return
        by_node: dict[NodeId, list[JobKey]] = {}
        for shard in run.leased():
            if shard.node is not None:
                by_node.setdefault(shard.node, []).append(run.job_key(str(work.id), shard))
        for node, keys in by_node.items():
            self.table.effects.append(Send(node, messages.Revoke(keys, run.token, drain)))

    def revoke_bulk(self, group: BulkGroup, token: Token | None) -> None:
        """Take back the leases of a bulk group. The next steward cannot do it, because it did not lease the jobs."""
        if token is None:
            return
        by_node: dict[NodeId, list[JobKey]] = {}
        for index, (node, _) in group.leased.items():
            task = str(TaskId(group.slot, group.batch, index))
            by_node.setdefault(node, []).append(JobKey(task, FIRST_RUN, "solo", "0"))
        for node, keys in by_node.items():
            self.table.effects.append(Send(node, messages.Revoke(keys, token, drain=True)))

    def node_lost(self, node: NodeId) -> None:
        """The node died, left or was restarted. Its jobs must be leased again."""
        self.credit.pop(node, None)
        self._slot_leases.lost(node, self.table.now)
        for groups in self.table.bulk.values():
            for group in groups:
                if group.give_up(node):
                    self.table.backlog.push(group)
        for work in self.table.tasks.values():
            if work.run is not None:
                self._release(work, {shard.key for shard in work.run.leased() if shard.node == node})

    def _release(self, work: LiveTask, lost: set[str]) -> None:
        if work.run is None or not lost:
            return
        for shard in work.run.leased():
            if shard.key in lost:
                shard.release()
                self.table.unrecorded[work.key] = work
        if work.leasable(self.table.now) is not None:
            self.table.backlog.push(work)

    def holding(self, node: NodeId, keys: list[JobKey]) -> None:
        """The executor reports which of this steward's jobs it still has. Old leases that are missing were lost, so
        their jobs are leased again.

        It may also have jobs that are not leased to it any more, because it was unreachable for a while. Such a job
        must stop, or be leased to it again. Otherwise it keeps running while its task is paused, takes a place, and may
        undo the work of another node.
        """
        before = self.table.now - LOST_AFTER
        held = set(keys)
        by_batch: dict[tuple[int, str], set[int]] = {}
        for key in keys:
            task = parse(key.task)
            if task is not None:
                self._reclaim(node, key, task)
                by_batch.setdefault((task.slot, task.batch), set()).add(task.place)
        for where, groups in self.table.bulk.items():
            for group in groups:
                if group.leased and (overdue := group.overdue(node, before, by_batch.get(where, set()))):
                    group.give_back(overdue)
                    self.table.backlog.push(group)
        for work in self.table.tasks.values():
            run = work.run
            if run is not None:
                lost = {
                    shard.key
                    for shard in run.leased()
                    if shard.node == node and shard.since < before and run.job_key(str(work.id), shard) not in held
                }
                self._release(work, lost)

    def _reclaim(self, node: NodeId, key: JobKey, task: TaskId) -> None:
        """Stop the job, or lease it to the node again, if it runs there without a lease."""
        if task.slot not in self.table.mine:
            return
        work = self.table.tasks.get((task.slot, task.batch, task.place))
        if work is None:
            if self._bulk_needs(node, task):
                return
        elif work.run is not None and work.run.name == key.run and (shard := work.run.shard_of(key)):
            leased = shard.node == node and shard.state in ("leased", "running")
            if leased and not work.desired.paused:
                return
            if shard.state == "pending" and shard.retry_at <= self.table.now and self._may_lease(work):
                self._give(work, work.run, shard, node)
                return
        paused = work is not None and work.desired.paused
        self.table.effects.append(Send(node, messages.Revoke([key], self.table.token(task.slot), paused)))

    def _bulk_needs(self, node: NodeId, task: TaskId) -> bool:
        """Whether the node's job for a bulk task is useful: it is leased to that node, or unleased and not done."""
        group = self.table.group_of(task.slot, task.batch, task.place)
        if group is not None:
            return group.leased[task.place][0] == node
        entry = self.table.replicator.ledger(task.slot).batches.get(task.batch)
        return entry is not None and task.place not in entry.done


def _with_rate(job: Job) -> Job:
    limits = effective.decode_spec(job.spec).limits
    return job if limits.rate is None else msgspec.structs.replace(job, rate=limits.rate)
