"""Leases waiting work to executors: takes the next item of the backlog, builds its jobs and sends them.

`readiness` says whether a run may be leased, `eligible_nodes` which nodes can run it, and `balancing` which of them
gets it. `reclaiming` takes leases back.
"""

from functools import partial
from itertools import islice

import msgspec

from gossip.identity import NodeId
from node.core.protocol import messages
from node.core.protocol.jobs import Job, JobBundle, JobKey, JobKind, Jobs, ShardResults, TaskBatchMembership
from node.core.protocol.wire import pack_bundle, pack_job
from node.core.scheduling.balancing import MIN_BUNDLE_SIZE, LoadBalancer
from node.core.scheduling.eligibility import TaskRequirements
from node.core.scheduling.eligible_nodes import EligibleNodes, SelectNodes
from node.core.scheduling.executor import Executor
from node.core.scheduling.flows import Flows
from node.core.scheduling.outages import Outages
from node.core.scheduling.past import build_initial_past
from node.core.scheduling.queue import UNLIMITED, BacklogItem, BulkGroup, BulkLease
from node.core.scheduling.readiness import RunReadiness
from node.core.scheduling.run import LiveRun
from node.core.scheduling.run_start import build_job, set_starting_point
from node.core.scheduling.shards import LiveShard
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.task import LiveTask, derive_requirements
from node.spec import effective
from sharding.ids import format_task_ids
from state.entries import SubmissionFacts
from state.facts import FIRST_RUN, Totals
from state.replication.messages import Send

MAX_CONTENDED_BULK_LEASE = 32
"""Tasks per lease while other tenants wait. With larger leases, the shares take longer to match the weights."""
MAX_ITEMS_PER_PASS = 400
"""Items served in one call of `assign_jobs`, to keep the call short. The next event continues."""
MAX_JOBS_PER_PASS = 500
"""The most jobs that one call of `assign_jobs` leases, which keeps the call to about 5 ms."""
FIRST_ATTEMPT_COST = 25
"""The first attempt to lease a bulk group costs as much as this many leases, even if no node can take it."""
MAX_UNPLACEABLE_RETRIES = 50
"""The most items without an eligible node that one call of `retry_parked_items` queues again.

They may wait for days, and each attempt decodes the options of their plugins.
"""
STARVED_AFTER = 10.0
"""Seconds after which a waiting tenant gets one job on this node, even if other tenants' jobs fill the node."""
MAX_REFILLED_FLOWS = 8
"""The most waiting `Flows` that are served after each event. More would cost too much, and are served only at ticks."""


class Leasing:
    """Leases a steward's waiting work to executors. `executor` is this node's own executor."""

    def __init__(
        self,
        scheduler: SchedulerState,
        executor: Executor,
        *,
        readiness: RunReadiness,
        eligibility: EligibleNodes,
        balancer: LoadBalancer,
        outages: Outages,
    ) -> None:
        self._scheduler = scheduler
        self._executor = executor
        self._readiness = readiness
        self._eligibility = eligibility
        self._balancer = balancer
        self._outages = outages
        self.flows = Flows(scheduler, executor)

        self._still_parking = False
        """Whether the last `assign_jobs` parked items, and stopped at `MAX_ITEMS_PER_PASS`."""
        self._found_place = False
        """Whether an unplaceable task has found a node since the last retry, so that the others may find one too."""
        self._waiting_since: dict[str, float] = {}
        """Tenant -> since when it has had work waiting without getting a lease."""

    # ---- the backlog

    def assign_jobs(self) -> None:
        """Lease what can be leased now."""
        if self._scheduler.rates_changed:
            self._send_rates()
        self._still_parking = False
        self._balancer.begin_pass()
        # Decided once, so that a refill takes all free places.
        awaits_room = self._executor.awaits_more_room(self._scheduler.now)

        assigned = 0
        parked = self._scheduler.backlog.parked_count
        for _ in range(MAX_ITEMS_PER_PASS):
            if not self._scheduler.backlog.has_waiting:
                return
            credit = self._balancer.refresh_credit()
            holds_short_jobs = self._balancer.awaits_credit or awaits_room
            item = self._scheduler.backlog.peek_next_item(
                short=credit.short > 0 and not holds_short_jobs, long=credit.long > 0
            )
            if item is None:
                if self.flows.queues and len(self.flows.queues) <= MAX_REFILLED_FLOWS:
                    self.serve_starved_flows()
                return

            is_first_attempt = isinstance(item, BulkGroup) and item.needs is None
            leased = self._assign_backlog_item(item)
            if leased:
                assigned += leased
            elif is_first_attempt:
                assigned += FIRST_ATTEMPT_COST
            if assigned >= MAX_JOBS_PER_PASS:
                return
        self._still_parking = self._scheduler.backlog.parked_count > parked

    def retry_parked_items(self) -> None:
        """Queue the items again that were set aside (parked) because no node could take them.

        This does nothing while `assign_jobs` is still parking items, or the work behind them would never get a turn.
        """
        if not (self._still_parking and self._scheduler.backlog.has_waiting):
            self._scheduler.backlog.unpark_items(UNLIMITED if self._found_place else MAX_UNPLACEABLE_RETRIES)
            self._found_place = False

    def serve_starved_tenants(self) -> None:
        """Lease one job to each tenant that has waited `STARVED_AFTER` and has no job on this node, even if it is full.

        Otherwise a tenant whose jobs never end could keep all others out.
        """
        heads = self._scheduler.backlog.peek_item_per_tenant()
        now = self._scheduler.now
        self._waiting_since = {tenant: self._waiting_since.get(tenant, now) for tenant in heads}
        starved = [tenant for tenant in heads if now - self._waiting_since[tenant] >= STARVED_AFTER]
        served = self._executor.collect_tenants() if starved and not self._executor.paused else set()
        for tenant in starved:
            if served and tenant not in served:
                self._balancer.allow_one_local_job()
                self._assign_backlog_item(heads[tenant])

    def serve_starved_flows(self) -> None:
        """Lease each flow (the work for the same servers; see `Flows`) its share of short jobs, even on full nodes."""
        if not self.flows.queues:
            return
        for item, missing in islice(self.flows.iter_starved_items(), MAX_ITEMS_PER_PASS):
            with self._balancer.override_credit(missing):
                self._assign_backlog_item(item)

    def _assign_backlog_item(self, item: BacklogItem) -> int:
        """Lease jobs of the item, and return how many.

        An item without more work leaves the backlog. One whose server is down moves to the queue of that outage, and
        one that got no node is set aside until `retry_parked_items`.
        """
        if self._outages.closed and self._outages.hold_item(item):
            return 0

        if isinstance(item, BulkGroup):
            assigned = self._assign_bulk_group(item)
            empty = item.is_paused or not item.pending
        else:
            assert isinstance(item, LiveTask)
            assigned = self._assign_task(item)
            empty = item.find_leasable_shard(self._scheduler.now) is None

        if assigned:
            self._scheduler.backlog.charge_tenant(item, assigned)
            self._scheduler.backlog.spend_admissions(item, assigned)
            self._waiting_since.pop(item.tenant, None)
        if empty:
            self._scheduler.backlog.remove(item)
            if isinstance(item, LiveTask) and (retry_at := item.next_retry_time(self._scheduler.now)) is not None:
                self._scheduler.schedule_wakeup(item, retry_at)
        elif not assigned and not (self._balancer.awaits_credit and item.is_short):
            self._scheduler.backlog.park_item(item, is_unplaceable=item.is_unplaceable)
        return assigned

    def _record_eligible_nodes(self, item: LiveTask | BulkGroup, eligible: list[NodeId]) -> None:
        """Record whether any node can run the item. Each pass retries only a few items that have no eligible node."""
        if item.is_unplaceable and eligible:
            self._found_place = True
        item.is_unplaceable = not eligible

    # ---- bulk groups

    def _assign_bulk_group(self, group: BulkGroup) -> int:
        """Lease the next tasks of the group to one node, and return how many."""
        if group.is_paused or not group.pending:
            return 0
        if self._scheduler.closing_slots and self._scheduler.is_slot_closing(group.slot):
            return 0

        submission = self._scheduler.replicator.ensure_ledger(group.slot).submissions[group.submission]
        # If different submits have used the same name or key, each task may now have another spec than the group.
        has_mixed_specs = bool(submission.conflicting_submits)
        if has_mixed_specs:
            group.needs = self._derive_next_needs(group)
        elif group.needs is None:
            group.needs = derive_requirements(group.spec, submission.roots, submission.origin)
        needs = self._eligibility.choose_versions(group.needs, {})
        eligible = self._eligibility.list_matching_nodes(needs)
        is_split = not eligible
        if is_split:  # no node can run a whole job, and each task may need other nodes for its sides
            group.needs = self._derive_next_needs(group)
            needs = self._eligibility.choose_versions(group.needs, {})
            eligible = self._eligibility.list_eligible_nodes(needs)
        self._record_eligible_nodes(group, eligible)

        node = self._balancer.pick_bulk_node(group, eligible)
        if node is None:
            return 0

        room = 1 if is_split or has_mixed_specs else self._balancer.count_bulk_room(group, node)
        count = self._limit_lease(group, room)
        indices = group.lease_tasks(count, BulkLease(node, self._scheduler.now, self._scheduler.wall_ms))
        jobs = self._build_bulk_jobs(group, indices)
        self._send_jobs(node, [self._route_job(job, needs, node) for job in jobs] if is_split else jobs)
        self._balancer.spend_bulk_credit(group, node, len(indices))
        return len(indices)

    def _limit_lease(self, group: BulkGroup, count: int) -> int:
        """Return how many of `count` tasks the group's tenant and its `rate_key` allow in one lease."""
        backlog = self._scheduler.backlog
        if backlog.contended:
            count = min(count, MAX_CONTENDED_BULK_LEASE)
        return backlog.rate_queues.limit_jobs(group, min(count, backlog.get_capacity(group.tenant)))

    def _derive_next_needs(self, group: BulkGroup) -> TaskRequirements:
        """Set `group.spec` to the spec of the group's next task, and return what that task needs from a node."""
        ledger = self._scheduler.replicator.ensure_ledger(group.slot)
        submission = ledger.submissions[group.submission]
        group.spec = effective.decode_spec(ledger.get_spec(group.submission, group.pending[0]))
        return derive_requirements(group.spec, submission.roots, submission.origin)

    def _build_bulk_jobs(self, group: BulkGroup, indices: list[int]) -> Jobs:
        """Build the jobs that `build_job` would build for the first attempts of these tasks."""
        ledger = self._scheduler.replicator.ensure_ledger(group.slot)
        submission = ledger.submissions[group.submission]
        specs = ledger.get_specs(group.submission, indices)
        keys = [
            JobKey(task, FIRST_RUN, JobKind.SOLO, "0")
            for task in format_task_ids(group.slot, group.submission, indices)
        ]
        spec = group.spec
        # A job asks its rate key for reservations with the priority in its spec.
        if spec.limits.rate_key and group.priority != spec.priority:
            changed = (msgspec.structs.replace(effective.decode_spec(raw), priority=group.priority) for raw in specs)
            specs = [msgspec.json.encode(each) for each in changed]

        first = Job(
            key=keys[0],
            tenant=group.tenant,
            spec=specs[0],
            token=self._scheduler.ensure_claim(group.slot),
            results=ShardResults(shards=("0",)),
            base=Totals(),
            rate=spec.limits.rate,
            dead_budget=spec.errors.max if spec.errors.dead_letters else 0,
            min_records=spec.expect.records or 0,
            replaces=True,  # only tasks with mode "full" are queued in bulk
            is_first_run=True,
            load_ms=self._scheduler.wall_ms,
            is_command=self._scheduler.is_command,
            past=build_initial_past(submission, self._scheduler.mesh_id),
            checkpoint_key=_choose_checkpoint_key(submission) if spec.transform else "",
            batch=_find_batch_membership(submission),
        )
        bundle = JobBundle(first, dict(zip(keys, specs, strict=True)))
        return bundle if len(keys) >= MIN_BUNDLE_SIZE else list(bundle)

    # ---- live tasks

    def _assign_task(self, task: LiveTask) -> int:
        run = task.run
        shard = task.find_leasable_shard(self._scheduler.now)
        if run is not None and shard is run.step and run.phase == "plan" and not run.origin:
            before = run.since, run.ranges
            set_starting_point(self._scheduler, task, run)  # again: the other side of a partition may have begun it
            run.facts_dirty |= before != (run.since, run.ranges)
            shard = task.find_leasable_shard(self._scheduler.now)

        if run is None or shard is None or not self._readiness.can_lease(task):
            return 0
        eligible = self._eligibility.list_eligible_nodes(self._eligibility.choose_run_versions(task))
        self._record_eligible_nodes(task, eligible)
        node = self._balancer.pick_node(task, shard, eligible)
        if node is None:
            return 0
        self.lease_shard(task, run, shard, node)
        self._balancer.spend_credit(node, short=int(task.is_short), long=int(not task.is_short))
        return 1

    def lease_shard(self, task: LiveTask, run: LiveRun, shard: LiveShard, node: NodeId) -> None:
        """Lease the shard to `node` and send it the job, however busy that node is."""
        run.token = self._scheduler.ensure_claim(task.id.slot)
        if shard.lost_node and shard.lost_node != node:
            run.record_takeover(self._scheduler.build_takeover(node, shard.lost_node))
        shard.lost_node = None
        shard.state = "leased"
        shard.node = node
        shard.leased_at = self._scheduler.now
        self._scheduler.unrecorded[task.id] = task
        self._balancer.add_shard_load(node)
        run.has_begun = True
        run.maybe_published |= run.phase == "publish"
        shard.rate = None if shard is run.step else task.get_rate_share()

        needs = self._eligibility.choose_run_versions(task)
        run.pin_versions(needs.versions)

        if run.effective.spec.targets is not None:
            nodes = len(self._eligibility.list_eligible_nodes(needs))
        else:
            nodes = len(self._scheduler.ownership.get_live_nodes())
        job = build_job(
            task, run, shard, nodes=nodes, mesh_id=self._scheduler.mesh_id, is_command=self._scheduler.is_command
        )
        job = msgspec.structs.replace(
            job,
            checkpoint_key=_choose_checkpoint_key(task.submission, task.desired.checkpoint_key),
            host=self._scheduler.get_node_name(node),
            batch=_find_batch_membership(task.submission),
            plugin_versions=run.plugin_versions,
        )
        if job.past is not None and (regions := self._list_unheard_regions(task)):
            job = msgspec.structs.replace(job, past=msgspec.structs.replace(job.past, unheard_regions=regions))
        select = partial(self._balancer.avoidance.select_nodes, task, shard, side="sink")
        job = self._route_job(job, needs, node, select)
        shard.sink_nodes = job.sink_nodes
        self._send_jobs(node, [job])

    def _list_unheard_regions(self, task: LiveTask) -> tuple[str, ...]:
        """List the regions that may have run the task during a partition, and have not reported that yet."""
        is_pinned = task.effective.spec.placement.region is not None
        if is_pinned or task.waits_for_home_region:  # no other region runs it
            return ()
        return tuple(self._scheduler.ownership.regions.list_out_of_step(self._scheduler.now))

    # ---- sending

    def _route_job(self, job: Job, needs: TaskRequirements, node: NodeId, select: SelectNodes = list) -> Job:
        sink_nodes = self._eligibility.choose_sink_nodes(
            needs, node, f"{job.key.task}:{job.key.shard}:{job.attempt}", select
        )
        return msgspec.structs.replace(job, sink_nodes=sink_nodes) if sink_nodes else job

    def _send_jobs(self, node: NodeId, jobs: Jobs) -> None:
        if node == self._scheduler.me:
            self._executor.accept_jobs(node, jobs, self._scheduler.now)
        elif isinstance(jobs, JobBundle):
            self._scheduler.effects.append(Send(node, messages.LeaseBundle(pack_bundle(jobs))))
        else:
            self._scheduler.effects.append(Send(node, messages.LeaseJobs(list(map(pack_job, jobs)))))

    def _send_rates(self) -> None:
        """Tell executors the new rates of their jobs."""
        tasks = self._scheduler.rates_changed
        self._scheduler.rates_changed = {}
        for task in tasks.values():
            for node, rates in task.update_shard_rates().items():
                if task.run is not None:
                    self._scheduler.effects.append(Send(node, messages.Rates(rates, task.run.token)))


def _choose_checkpoint_key(submission: SubmissionFacts, edit_key: str = "") -> str:
    """Return the `Job.checkpoint_key` of a task.

    A task without a key of its own uses its Idempotency-Key, which clients choose at random.
    """
    return submission.checkpoint_key or edit_key or submission.key


def _find_batch_membership(submission: SubmissionFacts) -> TaskBatchMembership | None:
    return TaskBatchMembership(submission.batch, submission.created_ms) if submission.batch else None
