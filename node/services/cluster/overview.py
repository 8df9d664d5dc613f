"""The mesh in numbers: the status of this node, and of all nodes together."""

import asyncio
import heapq
import shutil
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import zip_longest

import msgspec
import psutil

from collect_node.grouping import sum_pairs
from collect_node.platform.capacity import count_cores
from collect_node.schema.cluster import (
    MAX_LAGGING_TASKS,
    NODE_ROLES,
    Cluster,
    Concern,
    DrainProgress,
    MeshHealth,
    MeshOverview,
    Node,
    TaskLag,
)
from gossip.identity import NodeId
from gossip.member import Member, MemberState
from node.base.calls import Call, ListConcerns, ListLaggingTasks, handles
from node.base.clock import read_wall_ms
from node.base.problems import build_not_found, build_refusal
from node.core.task_view import format_timestamp
from node.runtime.colours import assign_colours
from node.service import ServiceHost
from node.services.cluster.health import HealthReport, NodeStatus, format_concern, format_state_time
from node.services.cluster.regions import RegionView

RATE_WINDOW = 5.0
HISTORY_STEP = 5.0
HISTORY_LENGTH = 120
"""Steps: ten minutes."""


class ReadNodeStatus(Call[NodeStatus], name="status"):
    """Any node -> all nodes: report the node's part of the cluster view."""


class ReadMissingCopies(Call[NodeStatus], name="copies"):
    """Any node -> all nodes: report only `short`, which needs no count of tasks."""


class ReadRecordRates(Call[list[float]], name="history"):
    """Any node -> all nodes: report the records per second of the last ten minutes, oldest first."""


class ClusterOverview:
    """Gathers the status of all nodes. `drain()`: the progress of this node's drain; None if it is not draining."""

    def __init__(self, host: ServiceHost, drain: Callable[[], DrainProgress | None]) -> None:
        self._host = host
        self._drain = drain
        self.core = host.core
        self._samples: deque[tuple[float, dict[str, float]]] = deque()
        self._process = psutil.Process()
        self._cores = count_cores()
        self._rate_history: deque[float] = deque(maxlen=HISTORY_LENGTH)
        self.report = HealthReport(host)

    # ---- status

    @handles
    async def report_status(self, _: ReadNodeStatus) -> NodeStatus:
        tasks = sum_pairs(
            (state, number) for (_, state), number in (await self._host.counts.read_user_counts()).items()
        )
        return NodeStatus(
            self.core.copies.count_missing_copies(),
            dict(tasks),
            self.measure_load(),
            self._drain(),
            self.report.list_own_warnings(),
        )

    @handles
    async def _report_missing_copies(self, _: ReadMissingCopies) -> NodeStatus:
        return NodeStatus(self.core.copies.count_missing_copies())

    @handles
    async def _list_concerns(self, _: ListConcerns) -> list[Concern]:
        answers = await self._host.ask_live_nodes(ReadMissingCopies())
        return self.report.list_shared_concerns(answers, for_alerts=True)

    def measure_load(self) -> dict[str, float]:
        rates = self._measure_rates()
        queued = sum(len(group.pending) for groups in self.core.scheduler.bulk.values() for group in groups)
        return {
            **{name: round(rate, 1) for name, rate in rates.items()},
            "cpu": round(min(1.0, rates["cpu"] / self._cores), 3),
            "rss": float(self._process.memory_info().rss + self._host.memory.total),
            "running": float(self.core.executor.running_count),
            "queued": float(queued),
            "refused": float(self._host.count_refused()),
            "replica_lag_p99": round(self.core.replicator.ack_latency.compute_p99(), 4),
            "failed_jobs": float(self.core.executor.count_recent_failures(self.core.now)),
            **self._measure_disk(),
        }

    def _measure_disk(self) -> dict[str, float]:
        try:
            usage = shutil.disk_usage(self._host.data)
        except OSError:  # the node is not ready then, and gives the reason
            return {}
        return {"disk_free": float(usage.free), "disk_total": float(usage.total)}

    def _measure_rates(self) -> dict[str, float]:
        counters = self._host.run_counters
        now = time.monotonic()
        totals = {
            "cpu": self._host.measure_cpu_seconds(),
            "tasks_per_s": counters.runs.total(),
            "failed_per_s": sum(number for (_, state), number in counters.runs.items() if state == "failed"),
            "records_per_s": counters.records["written"].total(),
            "written_per_s": self.core.executor.written,
        }
        self._samples.append((now, totals))
        while now - self._samples[0][0] > RATE_WINDOW and len(self._samples) > 2:
            self._samples.popleft()
        then, before = self._samples[0]
        seconds = max(now - then, 0.001)
        # The totals fall when a tenant is deleted.
        return {name: max(0, total - before[name]) / seconds for name, total in totals.items()}

    def record_sample(self) -> None:
        """Extend the history. Call it every `HISTORY_STEP` seconds."""
        self._rate_history.append(self._measure_rates()["records_per_s"])
        self.judge_health_locally()

    def judge_health_locally(self) -> MeshHealth:
        """Return the health of the mesh as far as this node knows it without asking the others."""
        return self.report.assess_health({self.core.me: NodeStatus(self.core.copies.count_missing_copies())})

    @handles
    async def _report_record_rates(self, _: ReadRecordRates) -> list[float]:
        return list(self._rate_history)

    # ---- the cluster

    async def fetch_overview(self) -> MeshOverview:
        cluster, parts = await asyncio.gather(self.fetch_cluster(), self._host.ask_live_nodes(ReadRecordRates()))
        return MeshOverview(
            **msgspec.structs.asdict(cluster),
            history=[round(rate, 1) for rate in sum_histories(filter(None, parts.values()))],
            history_step=HISTORY_STEP,
        )

    async def fetch_lagging_tasks(self, tenant: str | None) -> list[TaskLag]:
        """Fetch the tasks that are furthest behind. Each node finds its own while it scans for alerts."""
        answers = await self._host.ask_live_nodes(ListLaggingTasks(tenant))
        return heapq.nlargest(MAX_LAGGING_TASKS, (task for tasks in answers.values() for task in tasks or ()))

    async def fetch_cluster(self) -> Cluster:
        answers = await self._host.ask_live_nodes(ReadNodeStatus())
        tasks = sum_pairs(pair for answer in answers.values() if answer for pair in answer.tasks.items())
        slot_counts = self._count_stewarded_slots()
        nodes = [self._build_node(node, answers.get(node), slot_counts) for node in sorted(self.core.ownership.members)]
        nodes = [node for node in nodes if node.state != MemberState.LEFT]
        self._add_colours(nodes)
        health = self.report.assess_health(answers)
        has_stewards = None not in slot_counts or self._has_all_stewards()

        return Cluster(
            id=self._host.mesh_id,
            node=self.core.me,
            nodes=nodes,
            slots=self.core.config.slots,
            tasks=dict(tasks),
            tasks_per_s=round(sum(node.load.get("tasks_per_s", 0.0) for node in nodes), 1),
            records_per_s=sum_record_rates([node.load for node in nodes if node.load]),
            backlog=tasks["pending"],
            complete=None not in answers.values() and has_stewards,
            as_of=format_timestamp(read_wall_ms()),
            warnings=list(map(format_concern, health.concerns)),
            health=health,
            hints=list(self._host.hints),
            regions=RegionView(self.core, answers).describe_regions(),
        )

    def _has_all_stewards(self) -> bool:
        """Check that each slot has a steward. The tasks of a slot without one are neither counted nor scanned."""
        members = [member for member in self.core.ownership.members.values() if member.state is not MemberState.LEFT]
        regions = {member.meta.region for member in members if "store" in (member.meta.roles or NODE_ROLES)}
        regions.update(voter.region for voter in self.core.list_remembered_voters())
        return all(None not in self.core.list_region_stewards(region) for region in regions)

    def describe_node(self, node: NodeId, answer: NodeStatus | None) -> Node:
        described = self._build_node(node, answer, self._count_stewarded_slots())
        self._add_colours([described])
        return described

    def _add_colours(self, nodes: Iterable[Node]) -> None:
        colours = assign_colours(self.core.ownership.members)
        for node in nodes:
            node.colour = colours.get(NodeId(node.id))

    def _count_stewarded_slots(self) -> Counter[NodeId | None]:
        """Count the slots that each node stewards, in all regions. The key None counts slots without a steward."""
        regions = {member.meta.region for member in self.core.ownership.members.values()}
        regions |= self.core.ownership.regions.known
        return Counter(steward for region in regions for steward in self.core.list_region_stewards(region))

    def _build_node(self, node: NodeId, answer: NodeStatus | None, slot_counts: Mapping[NodeId | None, int]) -> Node:
        member = self.core.ownership.members[node]
        info = self._host.node_info.get(node)
        roles = member.meta.roles or NODE_ROLES
        drain = answer.drain if answer else None

        # A node that stores data drains by announcing the weight 0. Any other can only report its drain.
        is_draining = member.meta.weight == 0 if "store" in roles else drain is not None
        reason = member.meta.reason or None
        return Node(
            id=node,
            name=member.meta.name,
            state=str(member.state),
            region=member.meta.region,
            zone=member.meta.zone,
            addresses={"http": member.meta.http, "mesh": member.address, "join": member.meta.join},
            load=answer.load if answer else {},
            slots=slot_counts.get(node, 0),
            version=member.meta.version,
            boot=member.boot,
            plugins=dict(info.plugins) if info else {},
            weight=member.meta.weight,
            ready=member.meta.ready,
            paused=info.paused if info else False,
            reason=reason,
            draining=is_draining,
            roles=list(roles),
            drain=drain,
            since=self._format_state_time(member),
        )

    def _format_state_time(self, member: Member) -> str | None:
        """Return when a member got its state, to the second. None if it was already alive when this node started."""
        is_live_peer = member.state is MemberState.ALIVE and member.id != self.core.me
        if is_live_peer and member.since <= self._host.health.synced_at:
            return None
        return format_state_time(member)

    def find_node(self, ref: str, *, also: Collection[NodeId] = ()) -> NodeId:
        """Find the member with this id, unique id prefix or name. `also`: departed members that a name may also match.
        Raises Refused 404, 409.
        """
        members = self.core.ownership.members
        exact = []
        for node, member in members.items():
            may_match_by_name = node in also or member.state is not MemberState.LEFT
            if ref == node or (ref == member.meta.name and may_match_by_name):
                exact.append(node)

        matches = exact or [node for node in members if node.startswith(ref)]
        if not matches:
            raise build_not_found(f"there is no node {ref!r}")
        if len(matches) > 1:
            raise build_refusal(409, "ambiguous", f"more than one node is called {ref!r}: {', '.join(sorted(matches))}")
        return matches[0]


def sum_record_rates(loads: Collection[Mapping[str, float]]) -> float:
    """Add up the rows per second that the nodes copy."""
    return round(sum(load.get("written_per_s", 0.0) for load in loads), 1)


def sum_histories(histories: Iterable[list[float]]) -> list[float]:
    """Add up histories that all end now, and may differ in length."""
    return [sum(rates) for rates in zip_longest(*map(reversed, histories), fillvalue=0.0)][::-1]
