"""Chooses the node for the next lease among the eligible ones, by their credit and load.

An executor reports its credit: how many more jobs it would take. The steward spends that with each lease, until the
next report replaces it. The credit of the steward's own executor is read directly.
"""

import math
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from gossip.identity import NodeId
from node.core.scheduling.avoidance import HostAvoidance
from node.core.scheduling.executor import SMALL_LEASE, Credit, Executor
from node.core.scheduling.queue import BulkGroup
from node.core.scheduling.shards import LiveShard
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.task import LiveTask
from node.core.scheduling.timing import NodeSpeeds
from sharding.placement import choose_node

MIN_BUNDLE_SIZE = 3
"""The smallest bundle. Fewer jobs are cheaper to lease one by one."""
CREDIT_TIMEOUT = 0.5
"""Seconds for which jobs are kept for a less busy node that has got a lease, and has not reported new `Credit` yet."""


class LoadBalancer:
    """Tracks the credit of all nodes for one steward, and picks the node for each lease.

    A node's credit is the number of further jobs that it would take. `executor` is this node's own executor.
    """

    def __init__(self, scheduler: SchedulerState, executor: Executor) -> None:
        self._scheduler = scheduler
        self._executor = executor
        self.avoidance = HostAvoidance(scheduler, executor.failing_endpoints)

        self.credit: dict[NodeId, Credit] = {}
        """What is left of the credit of each other node."""
        self._announced: dict[NodeId, int] = {}
        """The credit for short jobs that each node has last reported, before any of it was spent."""
        self._credit_due: dict[NodeId, float] = {}
        """Node that has not answered its last lease -> when `CREDIT_TIMEOUT` ends."""
        self.awaits_credit = False
        """Whether the next short job waits at the head of its queue for a less busy node to report new credit."""

        self._own_credit = Credit(0, 0)
        self._flow_credit = 0
        """The number of short jobs that each node counts as taking within `override_credit`; otherwise 0."""
        self._loads: Counter[NodeId] | None = None

    # ---- credit

    def update_credit(self, node: NodeId, credit: Credit) -> bool:
        """Store the `Credit` that a node has reported: how many more jobs it would take.

        Returns whether the steward was waiting for this report after a lease, and the node has room for more short
        jobs.
        """
        self.credit[node] = credit
        self._announced[node] = credit.short
        return self._credit_due.pop(node, None) is not None and credit.short > 0

    def forget_node(self, node: NodeId) -> None:
        for by_node in (self.credit, self._announced, self._credit_due):
            by_node.pop(node, None)
        self.avoidance.on_node_lost(node)

    def begin_pass(self) -> None:
        """Reset the cached loads and `awaits_credit` before a new pass over the backlog."""
        self._loads = None
        self.awaits_credit = False

    def refresh_credit(self) -> Credit:
        """Read this node's `Credit` again. Returns the most short and the most long jobs that any node would take."""
        self._own_credit = self._executor.compute_credit()
        node_credits = [self._get_credit(node) for node in (self._scheduler.me, *self.credit)]
        return Credit(max(credit.short for credit in node_credits), max(credit.long for credit in node_credits))

    def allow_one_local_job(self) -> None:
        """Give this node credit for one short and one long job, so that it can be picked even if it is full."""
        self._own_credit = Credit(1, 1)
        self._loads = None

    @contextmanager
    def override_credit(self, jobs: int) -> Iterator[None]:
        """Let each node take `jobs` short jobs within the `with` block, however busy it is."""
        self.awaits_credit = False
        self._flow_credit = jobs
        try:
            yield
        finally:
            self._flow_credit = 0

    def _get_credit(self, node: NodeId) -> Credit:
        info = self._scheduler.node_info.get(node)
        if info is not None and not info.collects:
            return Credit(0, 0)
        if self._flow_credit:
            return Credit(0 if node == self._scheduler.me and self._executor.paused else self._flow_credit, 0)
        return self._own_credit if node == self._scheduler.me else self.credit.get(node, Credit(0, 0))

    def _has_credit(self, node: NodeId, task: LiveTask) -> bool:
        credit = self._get_credit(node)
        return (credit.short if task.is_short else credit.long) > 0

    def spend_credit(self, node: NodeId, *, short: int = 0, long: int = 0) -> None:
        if node != self._scheduler.me:
            left = self.credit.get(node, Credit(0, 0))
            self.credit[node] = Credit(max(0, left.short - short), max(0, left.long - long))

    def add_shard_load(self, node: NodeId) -> None:
        """Count a shard that was just leased to the node."""
        if self._loads is not None:
            self._loads[node] += 1

    def _count_shard_loads(self) -> Counter[NodeId]:
        """Count the shards that each node runs for this steward, at most once in each pass."""
        if self._loads is None:
            runs = (task.run for task in self._scheduler.tasks.values() if task.run is not None and not task.run.solo)
            self._loads = Counter(
                shard.node for run in runs for shard in run.list_leased_shards() if shard.node is not None
            )
        return self._loads

    # ---- bulk groups

    def pick_bulk_node(self, group: BulkGroup, eligible: list[NodeId]) -> NodeId | None:
        """Pick the node for the next tasks of the group. None if no node can take them now."""
        if self.avoidance.has_failing_endpoints:
            eligible = self.avoidance.select_bulk_nodes(group.tenant, group.spec, eligible)
        return self._pick_least_busy_node(eligible)

    def count_bulk_room(self, group: BulkGroup, node: NodeId) -> int:
        """Count the tasks of the group that the node can take in one lease."""
        max_places = SMALL_LEASE
        # Small leases let nodes and tenants take turns. Those that this node would get in a row are cheaper as one.
        if node == self._scheduler.me and not self._scheduler.backlog.contended:
            max_places = max(SMALL_LEASE, self._count_surplus_places())
        return min(self._get_credit(node).short, max_places) * self._count_jobs_per_place(group, node)

    def _count_surplus_places(self) -> int:
        """Estimate how many more short jobs this node has room for than any other node.

        A node tells each steward only its share of its room, so that figure is multiplied by the number of stewards.
        """
        stewards = len(self._scheduler.ownership.get_live_nodes())
        return self._own_credit.short - max(self._announced.values(), default=0) * stewards

    def spend_bulk_credit(self, group: BulkGroup, node: NodeId, jobs: int) -> None:
        self.spend_credit(node, short=math.ceil(jobs / self._count_jobs_per_place(group, node)))

    def _count_jobs_per_place(self, group: BulkGroup, node: NodeId) -> int:
        if self._flow_credit:  # a starved flow lacks a number of jobs, not of places
            return 1
        # Another node may have been given few places in order to spare a server.
        may_share = group.spec.limits.rate_key or node == self._scheduler.me
        return self._executor.places.count_jobs_per_place(group.spec) if may_share else 1

    # ---- live tasks

    def pick_node(self, task: LiveTask, shard: LiveShard, eligible: list[NodeId]) -> NodeId | None:
        """Pick the node for a job of the task. None if no node can take it now."""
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
        """Pick a node with `Credit` for long jobs, or None. A shard stays on its node, or goes by affinity and load."""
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

    def _pick_step_node(self, nodes: list[NodeId]) -> NodeId:
        """Pick the node for a job that plans a run or runs its `[[steps]]`.

        This node takes such jobs until it runs `SMALL_LEASE` long jobs, and then the other node with the most `Credit`
        does. Even planning jobs are spread, because they may wait for a server, and often copy the run's only shard.
        """
        me = self._scheduler.me
        if me in nodes and self._executor.concurrency - self._own_credit.long < SMALL_LEASE:
            return me
        return max((node for node in nodes if node != me), key=lambda node: self.credit[node].long, default=me)

    # ---- short jobs of bulk groups and live tasks

    def _pick_short_job_node(self, eligible: list[NodeId], speeds: NodeSpeeds | None = None) -> NodeId | None:
        """Pick this node if it has `Credit` for short jobs, or else the node with the most. None if no node has any.

        Preferring this node does not overload it, because the slots, and so the tasks, are spread evenly over the
        nodes.
        """
        nodes = [node for node in eligible if self._get_credit(node).short > 0]
        if speeds is not None:
            nodes = speeds.pick_preferred_nodes(nodes)
        if self._scheduler.me in nodes:
            return self._scheduler.me
        return max(nodes, key=lambda node: self._get_credit(node).short, default=None)

    def _pick_least_busy_node(self, eligible: list[NodeId], speeds: NodeSpeeds | None = None) -> NodeId | None:
        """Pick a node for solo jobs. This node takes the first few, and more only if no other has more room.

        If another node is picked, its `Credit` is cut to at most `SMALL_LEASE` until it reports again, because other
        stewards may lease to it at the same time. Returns None if no node has room, or if the jobs should wait for such
        a report, in which case `awaits_credit` is set.
        """
        # A starved flow gets its jobs regardless of how busy the nodes are.
        if self._flow_credit:
            return self._pick_short_job_node(eligible, speeds)

        me = self._scheduler.me
        now = self._scheduler.now
        if self.credit and self._executor.places.taken >= SMALL_LEASE and me in eligible:
            own = self._executor.compute_credit_share().short
            less_busy = [node for node in eligible if self._announced.get(node, 0) > own]
            if any(self._get_credit(node).short for node in less_busy):
                eligible = less_busy
            elif any(now < self._credit_due.get(node, now) for node in less_busy):
                self.awaits_credit = True  # keep the job for a node that has yet to answer its last lease
                return None

        node = self._pick_short_job_node(eligible, speeds)
        if node is not None and node != me:
            short, long = self.credit[node]
            share = max(MIN_BUNDLE_SIZE, self._executor.concurrency // len(self.credit))  # all stewards may lease now
            self.credit[node] = Credit(min(short, share, SMALL_LEASE), long)
            self._credit_due.setdefault(node, now + CREDIT_TIMEOUT)
        return node
