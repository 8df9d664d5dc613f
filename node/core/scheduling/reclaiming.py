"""Takes leases back: when a run stops, when an executor is lost, or when it turns out not to have the job.

It also deals with the opposite case: an executor has a job that is not leased to it any more.
"""

from gossip.identity import NodeId
from gossip.member import PeerRotation
from node.core.protocol import messages
from node.core.protocol.jobs import JobKey, JobKind
from node.core.scheduling.balancing import LoadBalancer
from node.core.scheduling.eligible_nodes import EligibleNodes
from node.core.scheduling.executor import HOLDING_INTERVAL, REPORTS_PER_TURN
from node.core.scheduling.leasing import Leasing
from node.core.scheduling.queue import BulkGroup
from node.core.scheduling.readiness import RunReadiness
from node.core.scheduling.shards import LEASED_STATES
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.task import LiveTask
from sharding.ids import TaskId, parse_task_id
from sharding.ownership import Token
from state.facts import FIRST_RUN
from state.replication.messages import Send

LOST_AFTER = 5.0
"""Seconds after which a job is leased again if its executor does not have it."""
QUERY_INTERVAL = 1.25 * HOLDING_INTERVAL
"""Seconds between two searches for silent executors. An executor that has jobs of this steward reports more often."""


class LeaseReclaimer:
    """Revokes the leases of one steward, and keeps them in agreement with the jobs that executors have."""

    def __init__(
        self,
        scheduler: SchedulerState,
        *,
        leasing: Leasing,
        readiness: RunReadiness,
        eligibility: EligibleNodes,
        balancer: LoadBalancer,
    ) -> None:
        self._scheduler = scheduler
        self._leasing = leasing
        self._readiness = readiness
        self._eligibility = eligibility
        self._balancer = balancer

        self._heard_from: set[NodeId] = set()
        """The executors that have listed their jobs since the last search for silent ones."""
        self._next_query_at = 0.0
        self._query_rotation = PeerRotation(scheduler.me, REPORTS_PER_TURN)

    # ---- revoking

    def revoke_leases(
        self, task: LiveTask, *, drain: bool, keep_publishing: bool = False, finish: bool = False
    ) -> None:
        """Take back every lease of the run. The last reports of the executors say what the sinks hold.

        With `keep_publishing`, the streams that are being published may finish. `finish`: see `RevokeJobs`.
        """
        run = task.run
        if run is None:
            return
        by_node: dict[NodeId, list[JobKey]] = {}
        for shard in run.list_leased_shards():
            if shard.node is not None and not (keep_publishing and run.is_stream_publish(shard)):
                by_node.setdefault(shard.node, []).append(run.make_job_key(str(task.id), shard))
        for node, keys in by_node.items():
            self._scheduler.effects.append(Send(node, messages.RevokeJobs(keys, run.token, drain, finish)))

    def revoke_bulk_leases(self, group: BulkGroup, token: Token | None, *, finish: bool = False) -> None:
        """Take back the leases of a bulk group. The next steward cannot do it, because it did not lease the jobs."""
        if token is None:
            return
        by_node: dict[NodeId, list[JobKey]] = {}
        for index, lease in group.leased.items():
            task = str(TaskId(group.slot, group.submission, index))
            by_node.setdefault(lease.node, []).append(JobKey(task, FIRST_RUN, JobKind.SOLO, "0"))
        for node, keys in by_node.items():
            self._scheduler.effects.append(Send(node, messages.RevokeJobs(keys, token, drain=True, finish=finish)))

    # ---- lost and silent executors

    def requeue_node_jobs(self, node: NodeId) -> None:
        """Queue the jobs of a node again after it died, left or was restarted."""
        for groups in self._scheduler.bulk.values():
            for group in groups:
                if group.requeue_node_tasks(node):
                    self._scheduler.backlog.push(group)
        for task in self._scheduler.tasks.values():
            if task.run is not None:
                self._release_shards(task, {shard.key for shard in task.run.list_leased_shards() if shard.node == node})

    def _release_shards(self, task: LiveTask, lost: set[str]) -> None:
        if task.run is None or not lost:
            return
        for shard in task.run.list_leased_shards():
            if shard.key in lost:
                shard.lost_node = shard.node
                shard.release()
                self._scheduler.unrecorded[task.id] = task
        if task.find_leasable_shard(self._scheduler.now) is not None:
            self._scheduler.backlog.push(task)

    def query_silent_executors(self) -> None:
        """Ask executors that have not reported lately for their jobs and free capacity. Call it at each tick.

        In a large mesh, an executor without news reports to this steward only every few minutes. It cannot know that a
        lease has not reached it, or that its last report has not arrived, so a dropped message could hold up work.
        """
        scheduler = self._scheduler
        if scheduler.now < self._next_query_at:
            return
        self._next_query_at = scheduler.now + QUERY_INTERVAL
        silent = scheduler.ownership.get_live_nodes() - self._heard_from - {scheduler.me}
        self._heard_from.clear()
        if not silent:
            return

        credit = self._balancer.credit
        nodes = (silent - credit.keys()) | (silent & self._collect_lease_holders())
        if scheduler.backlog.has_waiting or scheduler.backlog.parked_count:
            full = [node for node in silent - nodes if 0 in credit[node] and self._takes_jobs(node)]
            nodes = nodes.union(self._query_rotation.take_turn(full))
        scheduler.effects += [Send(node, messages.HeldJobsQuery()) for node in sorted(nodes)]

    def _takes_jobs(self, node: NodeId) -> bool:
        info = self._scheduler.node_info.get(node)
        return info is not None and info.collects and not info.paused

    def _collect_lease_holders(self) -> set[NodeId | None]:
        runs = (task.run for task in self._scheduler.tasks.values() if task.run is not None)
        groups = (group for groups in self._scheduler.bulk.values() for group in groups)
        holders = {shard.node for run in runs for shard in run.list_leased_shards()}
        return holders.union(lease.node for group in groups for lease in group.leased.values())

    # ---- the jobs that an executor has

    def find_unleased_jobs(self, node: NodeId, keys: list[JobKey]) -> list[JobKey]:
        """Return the jobs that are no longer leased to this executor, for example because it was unreachable and
        another has them now.
        """
        return [key for key in keys if not self._is_job_leased_to_node(node, key)]

    def _is_job_leased_to_node(self, node: NodeId, key: JobKey) -> bool:
        task_id = parse_task_id(key.task)
        live_task = self._scheduler.tasks.get(task_id) if task_id is not None else None
        run = live_task.run if live_task is not None else None
        if run is None or run.name != key.run:
            return False
        shard = run.find_shard(key)
        return shard is not None and shard.node == node and shard.state in LEASED_STATES

    def handle_held_jobs(self, node: NodeId, keys: list[JobKey]) -> None:
        self._heard_from.add(node)
        self.reconcile_jobs(node, keys)

    def reconcile_jobs(self, node: NodeId, keys: list[JobKey]) -> None:
        """Compare the jobs that an executor still has with this steward's leases, and repair the differences.

        A job that was leased over `LOST_AFTER` seconds ago and is missing is queued again. A job that runs there
        without a lease, because the executor was unreachable for a while, is stopped or leased to it again. Otherwise
        it would keep running while its task is paused, use capacity, and might undo the work of another node.
        """
        before = self._scheduler.now - LOST_AFTER
        held_keys = set(keys)
        by_submission: dict[tuple[int, str], set[int]] = {}
        for key in keys:
            if (task_id := parse_task_id(key.task)) is not None:
                self._reclaim_job(node, key, task_id)
                by_submission.setdefault((task_id.slot, task_id.submission), set()).add(task_id.task_index)

        for submission_key, groups in self._scheduler.bulk.items():
            for group in groups:
                if not group.leased:
                    continue
                if overdue := group.find_lost_leases(node, before, by_submission.get(submission_key, set())):
                    group.requeue_tasks(overdue)
                    self._scheduler.backlog.push(group)

        for live_task in self._scheduler.tasks.values():
            if (run := live_task.run) is not None:
                old = [shard for shard in run.list_leased_shards() if shard.node == node and shard.leased_at < before]
                lost = {shard.key for shard in old if run.make_job_key(str(live_task.id), shard) not in held_keys}
                self._release_shards(live_task, lost)

    def _reclaim_job(self, node: NodeId, key: JobKey, task_id: TaskId) -> None:
        """Stop the job, or lease it to the node again, if it runs there without a lease."""
        if task_id.slot not in self._scheduler.owned_slots:
            return

        live_task = self._scheduler.tasks.get(task_id)
        if live_task is None:
            if self._is_bulk_job_needed(node, task_id):
                return
        elif self._keep_job_leased(live_task, node, key):
            return

        paused = live_task is not None and live_task.desired.paused
        self._scheduler.effects.append(
            Send(node, messages.RevokeJobs([key], self._scheduler.ensure_claim(task_id.slot), paused))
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

        self._eligibility.pin_node_versions(task, run, node)
        is_waiting = shard.state == "pending" and shard.retry_at <= self._scheduler.now
        if is_waiting and self._readiness.can_lease(task) and self._eligibility.has_run_versions(task, node):
            self._leasing.lease_shard(task, run, shard, node)
            return True
        return False

    def _is_bulk_job_needed(self, node: NodeId, task_id: TaskId) -> bool:
        """Check whether the node may continue its job for a task of a `BulkGroup`.

        It may if the task is leased to it, or is leased to no node and is neither finished, paused nor cancelled.
        """
        if (group := self._scheduler.find_bulk_group(task_id)) is not None:
            return group.leased[task_id.task_index].node == node
        submission = self._scheduler.replicator.ensure_ledger(task_id.slot).submissions.get(task_id.submission)
        if submission is None or task_id.task_index in submission.done or submission.find_failure(task_id.task_index):
            return False
        commands = submission.list_commands(task_id.task_index)
        desired = self._scheduler.compute_desired_state(submission.tenant, commands)
        return not desired.paused and desired.cancelled_at < 0
