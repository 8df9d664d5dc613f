"""Leases waiting work to executors, and takes it back: by eligibility, credit and load."""

import math
from collections import Counter
from collections.abc import Callable
from functools import partial
from itertools import islice

import msgspec

from collect_node.plugin.faults import Fault
from collect_node.schema.tasks import NO_NODE
from gossip.identity import NodeId
from gossip.member import PeerRotation
from node.core.protocol import messages
from node.core.protocol.jobs import NO_SINK_NODE, BatchMembership, Job, JobBundle, JobKey, Jobs, ShardResults
from node.core.protocol.wire import pack_bundle, pack_job
from node.core.quorum.holder import SlotLeases
from node.core.scheduling.avoidance import HostAvoidance
from node.core.scheduling.eligibility import TaskRequirements, explain_ineligible_node
from node.core.scheduling.executor import (
    HOLDING_INTERVAL,
    REPORTS_PER_TURN,
    SMALL_LEASE,
    Credit,
    Executor,
)
from node.core.scheduling.fault_hosts import find_remote_sink
from node.core.scheduling.flows import Flows
from node.core.scheduling.past import build_initial_past
from node.core.scheduling.queue import UNLIMITED, BacklogItem, BulkGroup, BulkLease
from node.core.scheduling.run import LiveRun
from node.core.scheduling.run_start import build_job, set_starting_point
from node.core.scheduling.shards import LEASED_STATES, LiveShard
from node.core.scheduling.sides import InspectPlugin, PluginUse, derive_sides, remove_placement
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.task import LiveTask, TaskKey, derive_requirements
from node.core.scheduling.timing import NodeSpeeds
from node.spec import effective
from sharding.ids import TaskId, format_task_ids, parse_task_id
from sharding.ownership import Token
from sharding.placement import choose_node
from state.entries import SubmissionFacts
from state.facts import FIRST_RUN
from state.merge import RunRequest
from state.replication.messages import Send

MAX_CONTENDED_BULK_LEASE = 32
"""Tasks per lease while other tenants wait. With larger leases, the shares take longer to match the weights."""
MIN_BUNDLE_SIZE = 3
"""The smallest bundle. Fewer jobs are cheaper to lease one by one."""
MAX_ITEMS_PER_PASS = 400
"""Items served in one call of `assign_jobs`, to keep the call short. The next event continues."""
MAX_JOBS_PER_PASS = 500
"""Jobs leased in one call of `assign_jobs`, for the same reason: about 5 ms."""
FIRST_ATTEMPT_COST = 25
"""The first attempt to lease a bulk group costs as much as this many leases, even if no node can take it."""
MAX_UNPLACEABLE_RETRIES = 50
"""Items that no node is eligible for, tried in one call of `retry_parked_items`. They may wait for days, and each
attempt decodes the options of their plugins.
"""
STARVED_AFTER = 10.0
"""Seconds after which a tenant gets one job beyond this node's credit, if other tenants hold all of it."""
LOST_AFTER = 5.0
"""Seconds after which a job is leased again if its executor does not have it."""
QUERY_INTERVAL = 1.25 * HOLDING_INTERVAL
"""Seconds between two searches for silent executors. An executor that has jobs of this steward reports more often."""
CREDIT_TIMEOUT = 0.5
"""Seconds for which jobs are kept for a less busy node, until it answers its last lease with new credit."""
MAX_REFILLED_FLOWS = 8
"""If more flows wait, they get their share only at ticks. Checking all of them after each event would cost too much."""

SelectNodes = Callable[[list[NodeId]], list[NodeId]]
"""Returns the most promising of some eligible nodes."""


class Leasing:
    """Leases a steward's waiting work to executors. `executor`: this node's executor."""

    def __init__(self, scheduler: SchedulerState, executor: Executor, slot_leases: SlotLeases) -> None:
        self.scheduler = scheduler
        self.node_facts = scheduler.node_facts
        self.inspect_plugin: InspectPlugin = lambda _role, _table: PluginUse()

        self.credit: dict[NodeId, Credit] = {}
        self._announced: dict[NodeId, int] = {}
        """The credit for short jobs that each node has last reported, before any of it was spent."""
        self._credit_due: dict[NodeId, float] = {}
        """Node that has not answered its last lease -> when `CREDIT_TIMEOUT` ends."""
        self._awaits_credit = False
        """The next short job is kept for such a node. It stays at the head of its queue."""

        self._heard_from: set[NodeId] = set()
        """The executors that have listed their jobs since the last search for silent ones."""
        self._next_query_at = 0.0
        self._query_rotation = PeerRotation(scheduler.me, REPORTS_PER_TURN)

        self._executor = executor
        self.avoidance = HostAvoidance(scheduler, executor.failing_endpoints)
        self.flows = Flows(scheduler, executor)
        self._flow_credit = 0
        """While a starved flow is served: the jobs that it lacks. This replaces the credit of each node."""
        self._own_credit = Credit(0, 0)
        """The credit of this node's executor. `assign_jobs` reads it before each lease."""
        self._loads: Counter[NodeId] | None = None

        self._still_parking = False
        """The last `assign_jobs` parked items, and ran out of turns."""
        self._found_place = False
        """An unplaceable task has found a node since the last retry, so the others may find one too."""
        self._waiting_since: dict[str, float] = {}
        """Tenant -> since when it has had work waiting without getting a lease."""

        self._slot_leases = slot_leases
        self.quorum_tasks: set[TaskKey] = set()
        """Tasks that run only under the majority lease of their slot."""
        self._awaiting_catch_up: set[TaskKey] = set()
        """Tasks whose next run waits until this node knows what the run must start from."""

    # ---- majority leases

    def find_startable_run(self, task: LiveTask) -> RunRequest | None:
        """Return the run that can start now, or None.

        A run starts from the cursor or the coverage that all earlier runs have left. So this node must first have
        caught up with the other replicas. A deferred run needs that too: another steward may have done it meanwhile.
        A task that pauses starts only on the side of a partition that has the majority.
        """
        request = self.scheduler.find_next_run(task)
        if request is not None and not self._is_caught_up_for_task(task):
            self._awaiting_catch_up.add(task.id)
            return None
        self._awaiting_catch_up.discard(task.id)
        return request

    def _is_caught_up_for_task(self, task: LiveTask) -> bool:
        if task.needs_quorum and not self._can_start_in_slot(task.id.slot):
            return False
        spec = task.effective.spec
        if spec.mode == "full" and not (spec.after or spec.is_deferred):
            return True  # such a run does not start from anything that earlier runs have left
        owners = self.scheduler.ownership.placement.get_replicas(task.id.slot)
        others = self.scheduler.ownership.get_live_nodes().intersection(owners) - {self.scheduler.me}
        return all(self.scheduler.catch_up.is_caught_up(node, self.scheduler.now) for node in others)

    def update_slot_leases(self) -> None:
        """Update which slot leases are needed: those of slots where a task that pauses runs, or is about to."""
        tasks = self.scheduler.tasks
        self.quorum_tasks = {key for key in self.quorum_tasks if key in tasks and tasks[key].needs_quorum}
        for task in (tasks[key] for key in self.quorum_tasks):
            if task.id.region != self.scheduler.region and self.scheduler.find_next_run(task) is not None:
                self.scheduler.schedule_wakeup(task, self.scheduler.now)  # its home region may have lost its last voter

        self._awaiting_catch_up &= tasks.keys()
        for task in (tasks[key] for key in sorted(self._awaiting_catch_up)):
            if self._is_caught_up_for_task(task):
                self.scheduler.schedule_wakeup(task, self.scheduler.now)

        wanted = {key[0] for key in self._awaiting_catch_up & self.quorum_tasks}
        for key in self.quorum_tasks:
            run = tasks[key].run
            # In the phase "wait", no job runs, because the plan is not durable yet. `key[0]` is the slot of the task.
            if run is not None and run.phase != "wait":
                wanted.add(key[0])
        self._slot_leases.wanted = frozenset(wanted & self.scheduler.owned_slots.keys())

    def find_unleased_jobs(self, node: NodeId, keys: list[JobKey]) -> list[JobKey]:
        """Return the jobs that are no longer leased to this executor, for example because it was unreachable and
        another has them now.
        """
        return [key for key in keys if not self._is_job_leased_to_node(node, key)]

    def _is_job_leased_to_node(self, node: NodeId, key: JobKey) -> bool:
        task_id = parse_task_id(key.task)
        live_task = self.scheduler.tasks.get(task_id) if task_id is not None else None
        run = live_task.run if live_task is not None else None
        if run is None or run.name != key.run:
            return False
        shard = run.find_shard(key)
        return shard is not None and shard.node == node and shard.state in LEASED_STATES

    def _can_start_in_slot(self, slot: int) -> bool:
        """Check whether this node holds the slot's lease, and all lost executors must have stopped
        their jobs by now.
        """
        now = self.scheduler.now
        live = self.scheduler.ownership.get_live_nodes()
        return self._slot_leases.get_time_left(slot, now) > 0 and self._slot_leases.have_grants_expired(slot, live, now)

    # ---- choosing

    def list_eligible_nodes(self, needs: TaskRequirements) -> list[NodeId]:
        """List the nodes that can run a whole job. If there are none, list those that can run it with remote sinks."""
        if not needs.has_placed_sides:
            nodes = self._list_matching_nodes(needs)
            if nodes:
                return nodes

        readers, *writers = map(self._list_matching_nodes, self.split_needs(needs))
        whole = [node for node in readers if all(node in nodes for nodes in writers)]
        if whole:
            return whole
        return readers if all(writers) else []

    def _list_matching_nodes(self, needs: TaskRequirements) -> list[NodeId]:
        live = self.scheduler.ownership.get_live_nodes()
        return [
            node
            for node in sorted(self.node_facts)
            if node in live and not explain_ineligible_node(node, self.node_facts[node], needs, self.scheduler.region)
        ]

    def split_needs(self, needs: TaskRequirements) -> list[TaskRequirements]:
        """See `derive_sides`."""
        return derive_sides(needs, self.node_facts, self.inspect_plugin)

    def list_sink_nodes(self, needs: TaskRequirements) -> list[list[NodeId]]:
        """List the nodes that can run each sink of a task by itself, for work that needs no source."""
        whole = [] if needs.has_placed_sides or needs.steps else self._list_matching_nodes(needs)
        sinks = [] if whole else self.split_needs(msgspec.structs.replace(needs, steps=None))[1:]
        count = len(needs.spec.sink) if needs.spec else 1
        return list(map(self._list_matching_nodes, sinks)) or [whole or self._list_matching_nodes(needs)] * count

    def choose_sink_nodes(
        self, needs: TaskRequirements, node: NodeId, seed: str = "", select: SelectNodes = list
    ) -> tuple[str, ...]:
        """Return `Job.sink_nodes` for a job on this node. Jobs with different seeds are spread over the candidates."""

        def is_local(side: TaskRequirements) -> bool:
            if (facts := self.node_facts.get(node)) is None:
                return not needs.has_placed_sides
            if facts.paused:  # it finishes its jobs
                facts = msgspec.structs.replace(facts, paused=False)
            return not explain_ineligible_node(node, facts, side, self.scheduler.region)

        def choose_remote(side: TaskRequirements) -> str:
            nodes = select(self._list_matching_nodes(side))
            return (choose_node(seed, dict.fromkeys(nodes, 0)) if nodes else None) or NO_SINK_NODE

        if not needs.has_placed_sides and is_local(needs):
            return ()
        chosen = tuple("" if is_local(side) else choose_remote(side) for side in self.split_needs(needs)[1:])
        return chosen if any(chosen) else ()

    def list_alternative_nodes(self, task: LiveTask, shard: LiveShard, fault: Fault) -> list[NodeId]:
        """List the nodes that can do what has failed: the job, or its remote sink. The failed node is among them."""
        assert task.run is not None
        sink = find_remote_sink(fault, task.run.effective.spec, shard.sink_nodes)
        return self.list_eligible_nodes(task.needs) if sink is None else self.list_sink_nodes(task.needs)[sink]

    def explain_node_eligibility(self, needs: TaskRequirements) -> dict[NodeId, list[str]]:
        """Return every known node, with the reasons why it gets no job of the task; no reasons if it can get one."""
        eligible = self.list_eligible_nodes(needs)
        sides = self.split_needs(needs) if needs.has_placed_sides else [needs]
        objections = [self._explain_nodes(side) for side in sides]
        explained: dict[NodeId, list[str]] = {node: [] for node in objections[0]}
        for node in explained.keys() - eligible:
            explained[node] = list(dict.fromkeys(reason for side in objections for reason in side[node]))
        return explained

    def _explain_nodes(self, needs: TaskRequirements) -> dict[NodeId, list[str]]:
        live = self.scheduler.ownership.get_live_nodes()
        members = self.scheduler.ownership.members
        drained = {node for node, member in members.items() if not member.meta.weight}
        return {
            node: ([] if node in live else ["is not alive"])
            + explain_ineligible_node(node, facts, needs, self.scheduler.region, drained=node in drained)
            for node, facts in sorted(self.node_facts.items())
        }

    def explain_no_node(self, needs: TaskRequirements) -> str | None:
        """Say why no node can run a task with these needs. Returns None if a node can."""
        if not self.node_facts or self.list_eligible_nodes(needs):
            return None

        sides = self.split_needs(needs)
        blocked = [index for index, side in enumerate(sides) if not self._list_matching_nodes(side)]
        has_open_side = len(blocked) < len(sides)
        reason = self._summarize_objections(needs)
        parts = [self._summarize_objections(sides[index]) for index in blocked]
        if needs.has_placed_sides or (has_open_side and parts != [reason]):
            labels = _label_sides(len(sides))
            reason = "; ".join(labels[index] + part for index, part in zip(blocked, parts, strict=True))

        # If only the task's placement blocks these sides, a placement for each side would help.
        unplaced = (remove_placement(sides[index], needs, self.node_facts) for index in blocked)
        if not needs.has_placed_sides and has_open_side and all(map(self._list_matching_nodes, unplaced)):
            reason += "; to read and write on different nodes, set placement in [source] or [sink]"
        return f"{NO_NODE}: {reason}"

    def _summarize_objections(self, needs: TaskRequirements) -> str:
        names: dict[str, list[str]] = {}
        for node, reasons in self._explain_nodes(needs).items():
            names.setdefault(" and ".join(reasons), []).append(self.node_facts[node].name)
        return ", and ".join(
            f"node {min(nodes)}{f' (and {len(nodes) - 1} more)' if len(nodes) > 1 else ''} {reasons}"
            for reasons, nodes in sorted(names.items())
        )

    def update_credit(self, node: NodeId, credit: Credit) -> bool:
        """Store what a node has reported. Returns whether it answers a small lease, and has room for the next."""
        self.credit[node] = credit
        self._announced[node] = credit.short
        return self._credit_due.pop(node, None) is not None and credit.short > 0

    def _get_credit(self, node: NodeId) -> Credit:
        if node in self.node_facts and not self.node_facts[node].collects:
            return Credit(0, 0)
        if self._flow_credit:
            return Credit(0 if node == self.scheduler.me and self._executor.paused else self._flow_credit, 0)
        return self._own_credit if node == self.scheduler.me else self.credit.get(node, Credit(0, 0))

    def _spend_credit(self, node: NodeId, *, short: int = 0, long: int = 0) -> None:
        if node != self.scheduler.me:
            left = self.credit.get(node, Credit(0, 0))
            self.credit[node] = Credit(max(0, left.short - short), max(0, left.long - long))

    def _pick_short_job_node(self, eligible: list[NodeId], speeds: NodeSpeeds | None = None) -> NodeId | None:
        """Pick this node if it has credit, because slots are spread evenly already. Otherwise the node with the
        most.
        """
        nodes = [node for node in eligible if self._get_credit(node).short > 0]
        if speeds is not None:
            nodes = speeds.pick_preferred_nodes(nodes)
        if self.scheduler.me in nodes:
            return self.scheduler.me
        return max(nodes, key=lambda node: self._get_credit(node).short, default=None)

    def _pick_least_busy_node(self, eligible: list[NodeId], speeds: NodeSpeeds | None = None) -> NodeId | None:
        """Pick a node for solo jobs. This node takes the first few, and more only if no other has more room.

        Another node gets one small lease until it answers, because other stewards may lease to it at the same time.
        """
        # A starved flow gets its jobs regardless of how busy the nodes are.
        if self._flow_credit:
            return self._pick_short_job_node(eligible, speeds)

        me = self.scheduler.me
        now = self.scheduler.now
        if self.credit and self._executor.places.taken >= SMALL_LEASE and me in eligible:
            own = self._executor.compute_credit_share().short
            less_busy = [node for node in eligible if self._announced.get(node, 0) > own]
            if any(self._get_credit(node).short for node in less_busy):
                eligible = less_busy
            elif any(now < self._credit_due.get(node, now) for node in less_busy):
                self._awaits_credit = True  # keep the job for a node that has yet to answer its last lease
                return None

        node = self._pick_short_job_node(eligible, speeds)
        if node is not None and node != me:
            short, long = self.credit[node]
            share = max(MIN_BUNDLE_SIZE, self._executor.concurrency // len(self.credit))  # all stewards may lease now
            self.credit[node] = Credit(min(short, share, SMALL_LEASE), long)
            self._credit_due.setdefault(node, now + CREDIT_TIMEOUT)
        return node

    def _pick_step_node(self, nodes: list[NodeId]) -> NodeId:
        """Pick this node for the first few plans. A plan may wait for a server too, and often runs the only shard."""
        me = self.scheduler.me
        if me in nodes and self._executor.concurrency - self._own_credit.long < SMALL_LEASE:
            return me
        return max((node for node in nodes if node != me), key=lambda node: self.credit[node].long, default=me)

    def _record_eligible_nodes(self, item: LiveTask | BulkGroup, eligible: list[NodeId]) -> None:
        """Note whether any node can run the item. Only a few of those without one are tried again in each pass."""
        if item.is_unplaceable and eligible:
            self._found_place = True
        item.is_unplaceable = not eligible

    def _pick_node(self, task: LiveTask, shard: LiveShard) -> NodeId | None:
        """Pick the node for a job of the task. None if no node can take it now."""
        eligible = self.list_eligible_nodes(task.needs)
        self._record_eligible_nodes(task, eligible)

        planner = NodeId(shard.plan.affinity or "") if shard.plan.pinned else None
        # A pinned shard waits for the node that planned it, unless it has failed there.
        if planner is not None and planner in eligible and planner not in (shard.failed_nodes or ()):
            return planner if self._has_credit(planner, task) else None
        if not (task.host_failures or self.avoidance.has_failing_endpoints):
            return self._pick_by_load(task, shard, eligible)

        node = self.avoidance.find_node_to_probe(task, shard, eligible)
        if node is None or not self._has_credit(node, task):
            node = self._pick_by_load(task, shard, self.avoidance.select_nodes(task, shard, eligible))
        shard.is_probe = node is not None and self.avoidance.is_probe(task, shard, node, eligible)
        return node

    def _has_credit(self, node: NodeId, task: LiveTask) -> bool:
        credit = self._get_credit(node)
        return (credit.short if task.is_short else credit.long) > 0

    def _pick_by_load(self, task: LiveTask, shard: LiveShard, eligible: list[NodeId]) -> NodeId | None:
        speeds = task.get_node_speeds(shard)
        if not task.is_short:
            return self._pick_long_job_node(task, shard, eligible, speeds)
        # The run only needs to be published, so it is not kept back for a less busy node.
        if task.is_urgent:
            return self._pick_short_job_node(eligible, speeds)
        return self._pick_least_busy_node(eligible, speeds)

    def _pick_long_job_node(
        self, task: LiveTask, shard: LiveShard, eligible: list[NodeId], speeds: NodeSpeeds | None
    ) -> NodeId | None:
        """Pick a node with credit for long jobs. A shard stays on its last node, or else goes by affinity and load."""
        nodes = [node for node in eligible if self._get_credit(node).long > 0]
        if not nodes:
            return None
        if task.run is not None and shard is task.run.step:
            return self._pick_step_node(nodes)
        if shard.node in nodes:
            return shard.node

        if speeds is not None:
            nodes = speeds.pick_preferred_nodes(nodes)
        loads = self._count_shard_loads()
        if task.run is not None and task.effective.spec.targets:  # its shards are few, and of equal size
            own = Counter(leased.node for leased in task.run.list_leased_shards())
            nodes = [node for node in nodes if own[node] == min(own[other] for other in nodes)]
        return choose_node(shard.plan.affinity or f"{task.id}:{shard.key}", {node: loads[node] for node in nodes})

    # ---- assigning

    def assign_jobs(self) -> None:
        """Lease what can be leased now."""
        if self.scheduler.rates_changed:
            self._send_rates()
        self._loads = None
        self._still_parking = False
        self._awaits_credit = False
        # Decided once, so that a refill takes all free places.
        awaits_room = self._executor.awaits_more_room(self.scheduler.now)

        assigned = 0
        parked = self.scheduler.backlog.parked_count
        for _ in range(MAX_ITEMS_PER_PASS):
            if not self.scheduler.backlog.has_waiting:
                return
            self._own_credit = self._executor.compute_credit()
            node_credits = [self._get_credit(node) for node in (self.scheduler.me, *self.credit)]
            holds_short_jobs = self._awaits_credit or awaits_room
            item = self.scheduler.backlog.peek_next_item(
                short=not holds_short_jobs and any(credit.short > 0 for credit in node_credits),
                long=any(credit.long > 0 for credit in node_credits),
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
        self._still_parking = self.scheduler.backlog.parked_count > parked

    def retry_parked_items(self) -> None:
        """Try the parked items again, once the last pass is complete. Otherwise later work never gets a turn."""
        if not (self._still_parking and self.scheduler.backlog.has_waiting):
            self.scheduler.backlog.unpark_items(UNLIMITED if self._found_place else MAX_UNPLACEABLE_RETRIES)
            self._found_place = False

    def serve_starved_tenants(self) -> None:
        """Lease one job here to each tenant that has none here and has waited for long, even without credit.

        Otherwise a tenant whose jobs never end could keep all others out.
        """
        heads = self.scheduler.backlog.peek_item_per_tenant()
        now = self.scheduler.now
        self._waiting_since = {tenant: self._waiting_since.get(tenant, now) for tenant in heads}
        starved = [tenant for tenant in heads if now - self._waiting_since[tenant] >= STARVED_AFTER]
        served = self._executor.collect_tenants() if starved and not self._executor.paused else set()
        for tenant in starved:
            if served and tenant not in served:
                self._own_credit = Credit(1, 1)
                self._loads = None
                self._assign_backlog_item(heads[tenant])

    def serve_starved_flows(self) -> None:
        """Lease each flow its share of short jobs, even without credit."""
        if not self.flows.queues:
            return
        self._awaits_credit = False
        for item, missing in islice(self.flows.iter_starved_items(), MAX_ITEMS_PER_PASS):
            self._flow_credit = missing
            self._assign_backlog_item(item)
        self._flow_credit = 0

    def _send_rates(self) -> None:
        """Tell executors the new rates of their jobs."""
        tasks = self.scheduler.rates_changed
        self.scheduler.rates_changed = {}
        for task in tasks.values():
            for node, rates in task.update_shard_rates().items():
                if task.run is not None:
                    self.scheduler.effects.append(Send(node, messages.Rates(rates, task.run.token)))

    def _count_shard_loads(self) -> Counter[NodeId]:
        """Count the shards that each node runs for this steward, at most once per call of `assign_jobs`."""
        if self._loads is None:
            runs = (task.run for task in self.scheduler.tasks.values() if task.run is not None and not task.run.solo)
            self._loads = Counter(
                shard.node for run in runs for shard in run.list_leased_shards() if shard.node is not None
            )
        return self._loads

    def _assign_backlog_item(self, item: BacklogItem) -> int:
        """Lease jobs of the item, and return how many. Remove an item without more work; park one that got no node."""
        if isinstance(item, BulkGroup):
            assigned = self._assign_bulk_group(item)
            empty = item.is_paused or not item.pending
        else:
            assert isinstance(item, LiveTask)
            assigned = self._assign_task(item)
            empty = item.find_leasable_shard(self.scheduler.now) is None

        if assigned:
            self.scheduler.backlog.charge_tenant(item, assigned)
            self.scheduler.backlog.spend_admissions(item, assigned)
            self._waiting_since.pop(item.tenant, None)
        if empty:
            self.scheduler.backlog.remove(item)
            if isinstance(item, LiveTask) and (retry_at := item.next_retry_time(self.scheduler.now)) is not None:
                self.scheduler.schedule_wakeup(item, retry_at)
        elif not assigned and not (self._awaits_credit and item.is_short):
            self.scheduler.backlog.park_item(item, is_unplaceable=item.is_unplaceable)
        return assigned

    def _assign_bulk_group(self, group: BulkGroup) -> int:
        """Lease the next tasks of the group to one node, and return how many."""
        if group.is_paused or not group.pending:
            return 0
        if self.scheduler.closing_slots and self.scheduler.is_slot_closing(group.slot):
            return 0

        submission = self.scheduler.replicator.ensure_ledger(group.slot).submissions[group.submission]
        # If different submits have used the same name or key, each task may now have another spec than the group.
        has_mixed_specs = bool(submission.conflicting_submits)
        if has_mixed_specs:
            group.needs = self._derive_next_needs(group)
        elif group.needs is None:
            group.needs = derive_requirements(group.spec, submission.roots, submission.origin)
        eligible = self._list_matching_nodes(group.needs)
        is_split = not eligible
        if is_split:  # no node can run a whole job, and each task may need other nodes for its sides
            group.needs = self._derive_next_needs(group)
            eligible = self.list_eligible_nodes(group.needs)
        self._record_eligible_nodes(group, eligible)
        if self.avoidance.has_failing_endpoints:
            eligible = self.avoidance.select_bulk_nodes(group.tenant, group.spec, eligible)

        node = self._pick_least_busy_node(eligible)
        if node is None:
            return 0

        # A starved flow lacks a number of jobs, not of places.
        shares_places = group.spec.limits.rate_key and not self._flow_credit
        jobs_per_place = self._executor.places.keyed_jobs_per_place if shares_places else 1
        room = min(self._get_credit(node).short, SMALL_LEASE) * jobs_per_place
        count = self._limit_lease(group, 1 if is_split or has_mixed_specs else room)

        indices = group.lease_tasks(count, BulkLease(node, self.scheduler.now, self.scheduler.wall_ms))
        jobs = self._build_bulk_jobs(group, indices)
        self._send_jobs(node, [self._route_job(job, group.needs, node) for job in jobs] if is_split else jobs)
        self._spend_credit(node, short=math.ceil(len(indices) / jobs_per_place))
        return len(indices)

    def _limit_lease(self, group: BulkGroup, count: int) -> int:
        """Return how many of `count` tasks the group's tenant and its `rate_key` allow in one lease."""
        backlog = self.scheduler.backlog
        if backlog.contended:
            count = min(count, MAX_CONTENDED_BULK_LEASE)
        return backlog.rate_queues.limit_jobs(group, min(count, backlog.get_capacity(group.tenant)))

    def _derive_next_needs(self, group: BulkGroup) -> TaskRequirements:
        """Make the next task of the group its `spec`, and return what that task needs."""
        ledger = self.scheduler.replicator.ensure_ledger(group.slot)
        submission = ledger.submissions[group.submission]
        group.spec = effective.decode_spec(ledger.get_spec(group.submission, group.pending[0]))
        return derive_requirements(group.spec, submission.roots, submission.origin)

    def _build_bulk_jobs(self, group: BulkGroup, indices: list[int]) -> Jobs:
        """Build the jobs that `build_job` would build for the first attempts of these tasks."""
        ledger = self.scheduler.replicator.ensure_ledger(group.slot)
        submission = ledger.submissions[group.submission]
        specs = ledger.get_specs(group.submission, indices)
        keys = [JobKey(task, FIRST_RUN, "solo", "0") for task in format_task_ids(group.slot, group.submission, indices)]
        spec = group.spec
        # A job asks its rate key for turns with the priority in its spec.
        if spec.limits.rate_key and group.priority != spec.priority:
            changed = (msgspec.structs.replace(effective.decode_spec(raw), priority=group.priority) for raw in specs)
            specs = [msgspec.json.encode(each) for each in changed]

        first = Job(
            key=keys[0],
            tenant=group.tenant,
            spec=specs[0],
            token=self.scheduler.ensure_claim(group.slot),
            results=ShardResults(shards=("0",)),
            rate=spec.limits.rate,
            dead_budget=spec.errors.max if spec.errors.dead_letters else 0,
            min_records=spec.expect.records or 0,
            replaces=True,  # only tasks with mode "full" are queued in bulk
            is_first_run=True,
            load_ms=self.scheduler.wall_ms,
            is_command=self.scheduler.is_command,
            is_mesh_upgraded=self.scheduler.is_mesh_upgraded,
            past=build_initial_past(submission, self.scheduler.mesh_id),
            checkpoint_key=self._choose_checkpoint_key(submission) if spec.transform else "",
            batch=_find_batch_membership(submission),
        )
        bundle = JobBundle(first, dict(zip(keys, specs, strict=True)))
        return bundle if len(keys) >= MIN_BUNDLE_SIZE else list(bundle)

    def _assign_task(self, task: LiveTask) -> int:
        run = task.run
        shard = task.find_leasable_shard(self.scheduler.now)
        if run is not None and shard is run.step and run.phase == "plan" and not run.origin:
            before = run.since, run.ranges
            set_starting_point(self.scheduler, task, run)  # again: the other side of a partition may have begun it
            run.facts_dirty |= before != (run.since, run.ranges)
            shard = task.find_leasable_shard(self.scheduler.now)

        if run is None or shard is None or not self._can_lease(task):
            return 0
        node = self._pick_node(task, shard)
        if node is None:
            return 0
        self._lease_shard(task, run, shard, node)
        self._spend_credit(node, short=int(task.is_short), long=int(not task.is_short))
        return 1

    def _can_lease(self, task: LiveTask) -> bool:
        """Check whether a job of the task can be leased now, to any node."""
        if task.find_leasable_shard(self.scheduler.now) is None or self.scheduler.is_slot_closing(task.id.slot):
            return False
        return not task.needs_quorum or self._can_start_in_slot(task.id.slot)

    def _lease_shard(self, task: LiveTask, run: LiveRun, shard: LiveShard, node: NodeId) -> None:
        run.token = self.scheduler.ensure_claim(task.id.slot)
        shard.state = "leased"
        shard.node = node
        shard.leased_at = self.scheduler.now
        self.scheduler.unrecorded[task.id] = task
        if self._loads is not None:
            self._loads[node] += 1
        run.has_begun = True
        run.maybe_published |= run.phase == "publish"
        shard.rate = None if shard is run.step else task.get_rate_share()

        has_targets = run.effective.spec.targets is not None
        nodes = len(self.list_eligible_nodes(task.needs) if has_targets else self.scheduler.ownership.get_live_nodes())
        job = build_job(
            task, run, shard, nodes=nodes, mesh_id=self.scheduler.mesh_id, is_command=self.scheduler.is_command
        )
        job = msgspec.structs.replace(
            job,
            checkpoint_key=self._choose_checkpoint_key(task.submission, task.desired.checkpoint_key),
            host=self.scheduler.get_node_name(node),
            is_mesh_upgraded=self.scheduler.is_mesh_upgraded,
            batch=_find_batch_membership(task.submission),
        )
        job = self._route_job(job, task.needs, node, partial(self.avoidance.select_nodes, task, shard, side="sink"))
        shard.sink_nodes = job.sink_nodes
        self._send_jobs(node, [job])

    def _choose_checkpoint_key(self, submission: SubmissionFacts, edit_key: str = "") -> str:
        """A task without a key of its own uses its Idempotency-Key, which clients choose at random."""
        return submission.checkpoint_key or edit_key or submission.key

    def _route_job(self, job: Job, needs: TaskRequirements, node: NodeId, select: SelectNodes = list) -> Job:
        sink_nodes = self.choose_sink_nodes(needs, node, f"{job.key.task}:{job.key.shard}:{job.attempt}", select)
        return msgspec.structs.replace(job, sink_nodes=sink_nodes) if sink_nodes else job

    def _send_jobs(self, node: NodeId, jobs: Jobs) -> None:
        if node == self.scheduler.me:
            self._executor.accept_jobs(node, jobs, self.scheduler.now)
        elif isinstance(jobs, JobBundle):
            self.scheduler.effects.append(Send(node, messages.LeaseBundle(pack_bundle(jobs))))
        else:
            self.scheduler.effects.append(Send(node, messages.LeaseJobs(list(map(pack_job, jobs)))))

    # ---- taking back

    def revoke_leases(self, task: LiveTask, *, drain: bool, keep_publishing: bool = False) -> None:
        """Take back every lease of the run. The last reports of the executors say what the sinks hold.

        `keep_publishing`: let the streams that are being published finish.
        """
        run = task.run
        if run is None:
            return
        by_node: dict[NodeId, list[JobKey]] = {}
        for shard in run.list_leased_shards():
            if shard.node is not None and not (keep_publishing and run.is_stream_publish(shard)):
                by_node.setdefault(shard.node, []).append(run.make_job_key(str(task.id), shard))
        for node, keys in by_node.items():
            self.scheduler.effects.append(Send(node, messages.RevokeJobs(keys, run.token, drain)))

    def revoke_bulk_leases(self, group: BulkGroup, token: Token | None) -> None:
        """Take back the leases of a bulk group. The next steward cannot do it, because it did not lease the jobs."""
        if token is None:
            return
        by_node: dict[NodeId, list[JobKey]] = {}
        for index, lease in group.leased.items():
            task = str(TaskId(group.slot, group.submission, index))
            by_node.setdefault(lease.node, []).append(JobKey(task, FIRST_RUN, "solo", "0"))
        for node, keys in by_node.items():
            self.scheduler.effects.append(Send(node, messages.RevokeJobs(keys, token, drain=True)))

    def on_node_lost(self, node: NodeId) -> None:
        """Queue the jobs of a node again after it died, left or was restarted."""
        for by_node in (self.credit, self._announced, self._credit_due):
            by_node.pop(node, None)
        self.avoidance.on_node_lost(node)
        self._slot_leases.on_executor_lost(node, self.scheduler.now)
        for groups in self.scheduler.bulk.values():
            for group in groups:
                if group.requeue_node_tasks(node):
                    self.scheduler.backlog.push(group)
        for task in self.scheduler.tasks.values():
            if task.run is not None:
                self._release_shards(task, {shard.key for shard in task.run.list_leased_shards() if shard.node == node})

    def _release_shards(self, task: LiveTask, lost: set[str]) -> None:
        if task.run is None or not lost:
            return
        for shard in task.run.list_leased_shards():
            if shard.key in lost:
                shard.release()
                self.scheduler.unrecorded[task.id] = task
        if task.find_leasable_shard(self.scheduler.now) is not None:
            self.scheduler.backlog.push(task)

    def query_silent_executors(self) -> None:
        """Ask for a report where a lost message could hold up work. Call it at each tick.

        In a large mesh, an executor without news reports to this steward only every few minutes. It cannot know that a
        lease has not reached it, or that its last credit has not reached this steward.
        """
        scheduler = self.scheduler
        if scheduler.now < self._next_query_at:
            return
        self._next_query_at = scheduler.now + QUERY_INTERVAL
        silent = scheduler.ownership.get_live_nodes() - self._heard_from - {scheduler.me}
        self._heard_from.clear()
        if not silent:
            return

        nodes = (silent - self.credit.keys()) | (silent & self._collect_lease_holders())
        if scheduler.backlog.has_waiting or scheduler.backlog.parked_count:
            full = [node for node in silent - nodes if 0 in self.credit[node] and self._takes_jobs(node)]
            nodes = nodes.union(self._query_rotation.take_turn(full))
        scheduler.effects += [Send(node, messages.HeldJobsQuery()) for node in sorted(nodes)]

    def _takes_jobs(self, node: NodeId) -> bool:
        facts = self.node_facts.get(node)
        return facts is not None and facts.collects and not facts.paused

    def _collect_lease_holders(self) -> set[NodeId | None]:
        runs = (task.run for task in self.scheduler.tasks.values() if task.run is not None)
        groups = (group for groups in self.scheduler.bulk.values() for group in groups)
        holders = {shard.node for run in runs for shard in run.list_leased_shards()}
        return holders.union(lease.node for group in groups for lease in group.leased.values())

    def handle_held_jobs(self, node: NodeId, keys: list[JobKey]) -> None:
        self._heard_from.add(node)
        self.reconcile_jobs(node, keys)

    def reconcile_jobs(self, node: NodeId, keys: list[JobKey]) -> None:
        """Compare the jobs that an executor still has with this steward's leases. Old leases that are missing were
        lost, so their jobs are leased again.

        It may also have jobs that are not leased to it any more, because it was unreachable for a while. Such a job
        must stop, or be leased to it again. Otherwise it keeps running while its task is paused, uses capacity, and may
        undo the work of another node.
        """
        before = self.scheduler.now - LOST_AFTER
        held_keys = set(keys)
        by_submission: dict[tuple[int, str], set[int]] = {}
        for key in keys:
            if (task_id := parse_task_id(key.task)) is not None:
                self._reclaim_job(node, key, task_id)
                by_submission.setdefault((task_id.slot, task_id.submission), set()).add(task_id.task_index)

        for submission_key, groups in self.scheduler.bulk.items():
            for group in groups:
                if not group.leased:
                    continue
                if overdue := group.find_lost_leases(node, before, by_submission.get(submission_key, set())):
                    group.requeue_tasks(overdue)
                    self.scheduler.backlog.push(group)

        for live_task in self.scheduler.tasks.values():
            if (run := live_task.run) is not None:
                old = [shard for shard in run.list_leased_shards() if shard.node == node and shard.leased_at < before]
                lost = {shard.key for shard in old if run.make_job_key(str(live_task.id), shard) not in held_keys}
                self._release_shards(live_task, lost)

    def _reclaim_job(self, node: NodeId, key: JobKey, task_id: TaskId) -> None:
        """Stop the job, or lease it to the node again, if it runs there without a lease."""
        if task_id.slot not in self.scheduler.owned_slots:
            return

        live_task = self.scheduler.tasks.get(task_id)
        if live_task is None:
            if self._is_bulk_job_needed(node, task_id):
                return
        elif self._keep_job_leased(live_task, node, key):
            return

        paused = live_task is not None and live_task.desired.paused
        self.scheduler.effects.append(
            Send(node, messages.RevokeJobs([key], self.scheduler.ensure_claim(task_id.slot), paused))
        )

    def _keep_job_leased(self, task: LiveTask, node: NodeId, key: JobKey) -> bool:
        """Return whether the node may continue the job. A job that waits for a lease is leased to it now."""
        run = task.run
        if run is None or run.name != key.run:
            return False
        shard = run.find_shard(key)
        if shard is None:
            return False

        if shard.node == node and shard.state in LEASED_STATES and not task.desired.paused:
            return True
        if shard.state == "pending" and shard.retry_at <= self.scheduler.now and self._can_lease(task):
            self._lease_shard(task, run, shard, node)
            return True
        return False

    def _is_bulk_job_needed(self, node: NodeId, task_id: TaskId) -> bool:
        """Check whether the node's job for a bulk task is leased to that node, or is unleased and may run."""
        if (group := self.scheduler.find_bulk_group(task_id)) is not None:
            return group.leased[task_id.task_index].node == node
        submission = self.scheduler.replicator.ensure_ledger(task_id.slot).submissions.get(task_id.submission)
        if submission is None or task_id.task_index in submission.done:
            return False
        commands = submission.list_commands(task_id.task_index)
        desired = self.scheduler.compute_desired_state(submission.tenant, commands)
        return not desired.paused and desired.cancelled_at < 0


def _find_batch_membership(submission: SubmissionFacts) -> BatchMembership | None:
    return BatchMembership(submission.batch, submission.created_ms) if submission.batch else None


def _label_sides(count: int) -> list[str]:
    """Return the words that introduce the objections for each side of a task: its source, then its sinks."""
    if count == 1:
        return [""]
    if count == 2:
        return ["for its source, ", "for its sink, "]
    return ["for its source, ", *(f"for its sink {number}, " for number in range(1, count))]
