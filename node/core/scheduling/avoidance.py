"""Keeps jobs away from hosts on which they fail, and notices when such a host is repaired.

Only a failure with `Fault.may_be_local` counts. Avoidance chooses among the eligible nodes, and always leaves one. So
it never overrides a placement, and never blocks a task. It uses three records, the most specific one first:

1. `LiveShard.failed_nodes`: a job is tried on each node once, before it returns to any.
2. `LiveRun.host_failures`: where the task has failed. They are part of the run's fact, and the next run inherits them.
3. The announcements of `endpoints`: where other tasks have failed at the same server.

A host is avoided until both a backoff and `AVOIDED_RUNS` runs have passed. With only a time, as in Spark, a task that
runs rarely would wait for the same timeout in every run. Afterwards, the host gets one job as a *probe*. If that fails,
it uses up no attempt, so a probe never fails a run.
"""

from collections.abc import Sequence

from cachetools import FIFOCache
from msgspec.structs import replace

from collect_node._plugin.faults import Fault
from collect_node.schema.spec import TaskSpec
from gossip.identity import NodeId
from node.core.protocol.jobs import JobKind, JobReport
from node.core.protocol.messages import EndpointFailure
from node.core.scheduling.endpoints import MIN_BACKOFF, FailingEndpoints, list_endpoints
from node.core.scheduling.fault_hosts import find_failed_node, get_local_fault, has_worked
from node.core.scheduling.run import LiveRun
from node.core.scheduling.shards import LiveShard
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.task import MAX_CLOCK_SKEW_MS, LiveTask, TaskKey
from state.facts import HostFailure

AVOIDED_RUNS = 2
"""The number of runs of a task that avoid a host after a failure, however much later they start."""
MAX_HOST_FAILURES = 16
MAX_SUCCEEDED_ON = 3
MAX_ERROR_LENGTH = 500
"""Limits on the number and size of the host failures that the fact of each run repeats."""
MAX_RECENT_TASKS = 100


class HostAvoidance:
    """Records where the tasks of one steward fail, and chooses the nodes for their jobs accordingly.

    `recent` holds the last tasks that have failed on a host, for alerts. It includes tasks that have ended since.
    """

    def __init__(self, scheduler: SchedulerState, own_endpoints: FailingEndpoints) -> None:
        self.recent = FIFOCache[TaskKey, LiveTask](MAX_RECENT_TASKS)
        self._scheduler = scheduler
        self._own_endpoints = own_endpoints
        self._announced: dict[NodeId, dict[int, tuple[float, float]]] = {}
        """Peer -> endpoint -> when it has failed there, by this node's clock, and the backoff."""

    @property
    def has_failing_endpoints(self) -> bool:
        return bool(self._announced or self._own_endpoints)

    # ---- learning

    def handle_announcement(self, node: NodeId, failures: Sequence[EndpointFailure]) -> None:
        """Replace what is known of the endpoints (servers or connections) at which the jobs of a peer fail.

        If the peer no longer lists an endpoint, this node also forgets its own failure there.
        """
        if node == self._scheduler.me:
            return
        before = self._announced.pop(node, {})
        failing = {failure.endpoint: (self._scheduler.now - failure.age, failure.backoff) for failure in failures}
        if failing:
            self._announced[node] = failing
        # The peer has failed like this node, and has recovered. So it was probably the server that was down.
        self._own_endpoints.forget(before.keys() - failing.keys())

    def on_node_lost(self, node: NodeId) -> None:
        self._announced.pop(node, None)

    def record_report(self, task: LiveTask, run: LiveRun, shard: LiveShard, report: JobReport) -> None:
        """Record a failure or success from the report of the node that has the lease.

        Call it before the report changes the shard.
        """
        assert shard.node is not None
        before = run.host_failures
        if (fault := get_local_fault(report)) is not None:
            node = find_failed_node(fault, run.effective.spec, shard.node, shard.sink_nodes)
            if fault.host not in ("", self._scheduler.get_node_name(node)):
                return  # a target still has the error of the host from which its shard has moved
            shard.mark_node_failed(node, retryable=report.state != "failed" or report.retryable)
            self._record_failure(run, node, report, fault)
        elif has_worked(report, shard.position):
            self._record_success(run, shard, shard.node, report.key.kind)

        run.facts_dirty |= run.host_failures != before
        if run.host_failures:
            self.recent[task.id] = task

    def _record_failure(self, run: LiveRun, node: NodeId, report: JobReport, fault: Fault) -> None:
        host = self._scheduler.get_node_name(node)
        earlier = _map_failures(run).get(node)
        if earlier and report.state == "progress":
            return  # a running job repeats its fault in every report

        stream_plans = report.stream_plans if report.state == "planned" else ()
        error = report.error or next((plan.error for plan in stream_plans if plan.fault == fault), fault.code)
        failure = HostFailure(
            node=node,
            kind=report.key.kind,
            at_ms=self._scheduler.wall_ms,
            error=error[:MAX_ERROR_LENGTH],
            fault=replace(fault, host=host),
            succeeded_on=earlier.succeeded_on if earlier else (),
        )
        # This host no longer shows that the task works elsewhere.
        others = [
            replace(other, succeeded_on=tuple(name for name in other.succeeded_on if name != host))
            for other in run.host_failures
            if other is not earlier
        ]
        run.host_failures = (*others, failure)[-MAX_HOST_FAILURES:]

    def _record_success(self, run: LiveRun, shard: LiveShard, node: NodeId, kind: str) -> None:
        shard.mark_working()
        started_ms = self._to_wall_ms(shard.leased_at)
        tested = [failure for failure in _map_failures(run).values() if self._is_tested(failure, kind, started_ms)]
        repaired = [failure for failure in tested if failure.node in (node, *shard.sink_nodes)]

        kept = []
        for failure in run.host_failures:
            # The task had worked nowhere, and now works where it had failed. So the server was down, not the hosts.
            was_outage = bool(repaired) and not failure.succeeded_on
            if failure not in tested:
                kept.append(failure)
            elif failure not in repaired and not was_outage:
                instead = find_failed_node(failure.fault, run.effective.spec, node, shard.sink_nodes)
                hosts = sorted({*failure.succeeded_on, self._scheduler.get_node_name(instead)})
                kept.append(replace(failure, succeeded_on=tuple(hosts[:MAX_SUCCEEDED_ON])))
        run.host_failures = tuple(kept)

    def _is_tested(self, failure: HostFailure, kind: str, started_ms: float) -> bool:
        """Check whether a job of this kind, begun at this time, shows whether the host's failure persists.

        It does if it began after the failure, unless it only publishes and the failed job was of another kind.
        """
        # A job that publishes needs neither the source nor the transforms.
        if kind == JobKind.PUBLISH and failure.kind != JobKind.PUBLISH:
            return False
        return failure.at_ms <= started_ms + 1 or self._is_in_future(failure.at_ms)  # 1 ms for rounding

    # ---- choosing

    def select_nodes(self, task: LiveTask, shard: LiveShard, nodes: list[NodeId], side: str = "") -> list[NodeId]:
        """Narrow these nodes to the ones on which a job is least likely to fail.

        `side` is "sink" if the nodes would only run a remote sink.
        """
        assert task.run is not None
        if shard.failed_nodes and nodes:
            untried = [node for node in nodes if node not in shard.failed_nodes]
            if not untried:  # take turns, among the nodes whose error may pass
                tried = [node for node in shard.failed_nodes if node in nodes]
                return [next(filter(shard.failed_nodes.get, tried), tried[0])]
            nodes = untried

        failures = _map_failures(task.run)
        nodes = [node for node in nodes if node not in failures] or nodes
        warned = self._list_warned_nodes(task, side)
        return [node for node in nodes if node not in warned] or nodes

    def select_bulk_nodes(self, tenant: str, spec: TaskSpec, nodes: list[NodeId]) -> list[NodeId]:
        """Narrow these nodes to the ones that have not recently failed at a server or connection of a `BulkGroup`.

        `spec` is the spec of the group's first task. If all nodes have failed there, all are returned.
        """
        failures = self._list_endpoint_failures(tenant, spec)
        warned = {node for node, at, backoff in failures if self._scheduler.now < at + backoff}
        return [node for node in nodes if node not in warned] or nodes

    def find_node_to_probe(self, task: LiveTask, shard: LiveShard, eligible: list[NodeId]) -> NodeId | None:
        """Return a node that the task has avoided for long enough, if this job would show whether it is repaired.

        If such a node is not eligible, its failure is removed from `run.host_failures`, because no job would ever clear
        it.
        """
        run = task.run
        assert run is not None
        if shard.attempt > 1 or shard.failed_nodes:  # it has been delayed already
            return None

        kind = run.make_job_key("", shard).kind
        for node, failure in _map_failures(run).items():
            if self._is_avoided(task, failure.at_ms, MIN_BACKOFF):
                continue
            if node not in eligible:
                run.host_failures = tuple(other for other in run.host_failures if other is not failure)
                continue
            is_probed = any(leased.node == node for leased in run.list_leased_shards())
            is_warned = node in self._list_warned_nodes(task)
            if self._is_tested(failure, kind, self._scheduler.wall_ms) and not (is_probed or is_warned):
                return node
        return None

    def is_probe(self, task: LiveTask, shard: LiveShard, node: NodeId, eligible: list[NodeId]) -> bool:
        """Check whether a first attempt goes to a node that is known to have failed, although another one has not."""
        assert task.run is not None
        suspects = {node for node, _, _ in self._list_endpoint_failures(task.tenant, task.run.effective.spec)}
        suspects.update(_map_failures(task.run))
        return shard.attempt == 1 and node in suspects and not suspects.issuperset(eligible)

    def _list_warned_nodes(self, task: LiveTask, side: str = "") -> set[NodeId]:
        """Return the nodes that the task avoids because jobs have failed there at one of its servers or connections."""
        assert task.run is not None
        failures = self._list_endpoint_failures(task.tenant, task.run.effective.spec, side)
        return {node for node, at, backoff in failures if self._is_avoided(task, self._to_wall_ms(at), backoff)}

    def _list_endpoint_failures(self, tenant: str, spec: TaskSpec, side: str = "") -> list[tuple[NodeId, float, float]]:
        """List the node, the time and the backoff of each known failure at a server or connection that `spec` uses."""
        if not self.has_failing_endpoints:
            return []
        own = self._own_endpoints
        failures = []
        for endpoint in list_endpoints(tenant, spec, side):
            failures += [(node, *known[endpoint]) for node, known in self._announced.items() if endpoint in known]
            if endpoint in own:
                failures.append((self._scheduler.me, *own[endpoint]))
        return failures

    def _is_avoided(self, task: LiveTask, failed_ms: float, backoff: float) -> bool:
        """Check whether a failure at this time still keeps the open run of the task away from a host."""
        assert task.run is not None
        if self._is_in_future(failed_ms):
            return False
        if self._scheduler.wall_ms < failed_ms + 1000 * backoff:
            return True

        earlier = sorted(task.facts.runs.keys() - {task.run.name})[-AVOIDED_RUNS:]
        if not earlier:  # if first runs did not probe, a host would never get one-off tasks again
            return False
        if any(fact.started_ms <= failed_ms for fact in task.facts.runs[earlier[0]].facts.values()):
            return True
        return len(earlier) < AVOIDED_RUNS and not task.facts.summaries

    def _is_in_future(self, ms: float) -> bool:
        """Check whether a time was recorded by a steward whose clock was ahead."""
        return ms > self._scheduler.wall_ms + MAX_CLOCK_SKEW_MS

    def _to_wall_ms(self, at: float) -> float:
        return self._scheduler.wall_ms - 1000 * (self._scheduler.now - at)


def _map_failures(run: LiveRun) -> dict[NodeId, HostFailure]:
    """Return, by node, the host failures that concern the run's current work: its `[[steps]]`, or else its rows.

    The two are kept apart, because a host may fail at one and work for the other.
    """
    runs_steps = run.loaded is not None
    return {NodeId(failure.node): failure for failure in run.host_failures if (failure.kind == "steps") == runs_steps}
