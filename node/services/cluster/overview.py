"""The mesh in numbers: the status of this node, and of all nodes together."""

import asyncio
import heapq
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping
from itertools import zip_longest
from typing import Any

import psutil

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
from gossip.member import State
from node.calls import Call, ListConcerns, ListLaggingTasks, handles
from node.clock import wall_ms
from node.core.task_view import instant
from node.problems import refuse
from node.service import Host
from node.services.cluster.health import HealthReport, NodeStatus, sentence

RATE_WINDOW = 5.0
HISTORY_STEP = 5.0
HISTORY = 120
"""Steps: ten minutes."""


class ReadNodeStatus(Call[NodeStatus], name="status"):
    """Any node -> all nodes: report the node's part of the cluster view."""


class ReadMissingCopies(Call[NodeStatus], name="copies"):
    """Any node -> all nodes: report only `short`, which needs no count of tasks."""


class ReadRecordRates(Call[list[float]], name="history"):
    """Any node -> all nodes: report the records per second of the last ten minutes, oldest first."""


class Overview:
    """`drain()`: the progress of this node's drain; None if it is not draining."""

    def __init__(self, host: Host, drain: Callable[[], DrainProgress | None]) -> None:
        self._host, self._drain, self.core = host, drain, host.core
        self._history: deque[tuple[float, int, int]] = deque()
        self._process = psutil.Process()
        self._past: deque[float] = deque(maxlen=HISTORY)
        self.report = HealthReport(host)

    # ---- status

    @handles
    async def report_status(self, _: ReadNodeStatus) -> NodeStatus:
        tasks = Counter[str]()
        for (_tenant, state), number in (await self._host.counts.read_for_users()).items():
            tasks[state] += number
        return NodeStatus(self.core.copies.short(), dict(tasks), self.load(), self._drain(), self.report.own_warnings())

    @handles
    async def _report_missing_copies(self, _: ReadMissingCopies) -> NodeStatus:
        return NodeStatus(self.core.copies.short())

    @handles
    async def _list_concerns(self, _: ListConcerns) -> list[Concern]:
        answers = await self._host.ask_live_nodes(ReadMissingCopies())
        return self.report.shared({node: status for node, status in answers.items() if status})

    def load(self) -> dict[str, float]:
        tasks, records = self._rates()
        return {
            "cpu": round(self._process.cpu_percent() / 100, 3),
            "rss": float(self._process.memory_info().rss),
            "running": float(self.core.executor.running),
            "queued": float(sum(len(g.pending) for gs in self.core.table.bulk.values() for g in gs)),
            "tasks_per_s": tasks,
            "records_per_s": records,
            "refused": float(self._host.refused()),
            "replica_lag_p99": round(self.core.replicator.ack_latency.p99(), 4),
        }

    def _rates(self) -> tuple[float, float]:
        counters = self._host.run_counters
        now, runs, written = time.monotonic(), counters.runs.total(), counters.records["written"].total()
        self._history.append((now, runs, written))
        while now - self._history[0][0] > RATE_WINDOW and len(self._history) > 2:
            self._history.popleft()
        then, runs_then, written_then = self._history[0]
        seconds = max(now - then, 0.001)
        if len(self._history) < 2:
            return 0.0, 0.0
        return round((runs - runs_then) / seconds, 1), round((written - written_then) / seconds, 1)

    def record(self) -> None:
        """Called every `HISTORY_STEP` seconds."""
        self._past.append(self._rates()[1])
        self.judge_locally()

    def judge_locally(self) -> MeshHealth:
        """Return the health of the mesh as far as this node knows it without asking the others."""
        return self.report.health({self.core.me: NodeStatus(self.core.copies.short())})

    @handles
    async def _report_record_rates(self, _: ReadRecordRates) -> list[float]:
        return list(self._past)

    # ---- the cluster

    async def cluster(self) -> Cluster:
        return Cluster(**await self._cluster())

    async def overview(self) -> MeshOverview:
        cluster, parts = await asyncio.gather(self._cluster(), self._host.ask_live_nodes(ReadRecordRates()))
        newest_first = zip_longest(*(reversed(part) for part in parts.values() if part), fillvalue=0.0)
        history = [round(sum(each), 1) for each in newest_first][::-1]
        return MeshOverview(**cluster, history=history, history_step=HISTORY_STEP)

    async def behind(self, tenant: str | None) -> list[TaskLag]:
        """The tasks that are furthest behind. Each node finds its own while it scans for alerts."""
        answers = await self._host.ask_live_nodes(ListLaggingTasks(tenant))
        return heapq.nlargest(MAX_LAGGING_TASKS, (task for tasks in answers.values() for task in tasks or ()))

    async def _cluster(self) -> dict[str, Any]:
        """The fields of a `Cluster`."""
        answers = await self._host.ask_live_nodes(ReadNodeStatus())
        tasks = Counter[str]()
        for answer in filter(None, answers.values()):
            tasks.update(answer.tasks)
        work = self._stewarded()
        nodes = [self._node(node, answers.get(node), work) for node in sorted(self.core.ownership.members)]
        nodes = [node for node in nodes if node.state != State.LEFT]
        health = self.report.health(answers)
        return {
            "id": self._host.mesh_id,
            "node": self.core.me,
            "nodes": nodes,
            "slots": self.core.config.slots,
            "tasks": dict(tasks),
            "tasks_per_s": round(sum(node.load.get("tasks_per_s", 0.0) for node in nodes), 1),
            "records_per_s": round(sum(node.load.get("records_per_s", 0.0) for node in nodes), 1),
            "backlog": tasks["pending"],
            "as_of": instant(wall_ms()),
            "warnings": list(map(sentence, health.concerns)),
            "health": health,
        }

    def node(self, node: NodeId, answer: NodeStatus | None) -> Node:
        return self._node(node, answer, self._stewarded())

    def _stewarded(self) -> Counter[NodeId | None]:
        """How many slots each node stewards now, across all regions. The key None counts slots without a steward."""
        work: Counter[NodeId | None] = Counter()
        for region in {member.meta.region for member in self.core.ownership.members.values()}:
            work.update(self.core.stewards_in(region))
        return work

    def _node(self, node: NodeId, answer: NodeStatus | None, work: Mapping[NodeId | None, int]) -> Node:
        member = self.core.ownership.members[node]
        facts = self._host.node_facts.get(node)
        roles, drain = member.meta.roles or NODE_ROLES, answer.drain if answer else None
        return Node(
            id=node,
            name=member.meta.name,
            state=str(member.state),
            region=member.meta.region,
            zone=member.meta.zone,
            addresses={"http": member.meta.http, "mesh": member.address, "join": member.meta.join},
            load=answer.load if answer else {},
            slots=work.get(node, 0),
            version=member.meta.version,
            boot=member.boot,
            plugins=dict(facts.plugins) if facts else {},
            weight=member.meta.weight,
            ready=member.meta.ready,
            paused=facts.paused if facts else False,
            reason=member.meta.reason or None,
            draining=member.meta.weight == 0 if "store" in roles else drain is not None,
            roles=list(roles),
            drain=drain,
        )

    def find(self, ref: str, *, also: Collection[NodeId] = ()) -> NodeId:
        """The member with this id, unique id prefix or name. `also`: departed members that a name may also match.
        Raises Refused 404, 409.
        """
        members = self.core.ownership.members
        exact = [
            n
            for n, m in members.items()
            if ref == n or (ref == m.meta.name and (n in also or m.state is not State.LEFT))
        ]
        found = exact or [node for node in members if node.startswith(ref)]
        if not found:
            raise refuse(404, "not-found", f"there is no node {ref!r}")
        if len(found) > 1:
            raise refuse(409, "ambiguous", f"more than one node is called {ref!r}: {', '.join(sorted(found))}")
        return found[0]
