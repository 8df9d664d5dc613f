"""The mesh in numbers: the status of this node, and of all nodes together."""

import asyncio
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping
from itertools import zip_longest
from typing import Any

import msgspec
import psutil

from collect_node.schema.cluster import (
    MAX_LAGGING_TASKS,
    NODE_ROLES,
    Cluster,
    DrainProgress,
    MeshHealth,
    MeshOverview,
    Node,
    TaskLag,
)
from gossip.identity import NodeId
from gossip.member import State
from node.clock import wall_ms
from node.core.task_view import instant
from node.problems import refuse
from node.service import Host
from node.services.cluster.health import HealthReport, sentence
from node.services.cluster.warnings import told

RATE_WINDOW = 5.0
HISTORY_STEP = 5.0
HISTORY = 120
"""Steps: ten minutes."""


class Overview:
    """`drain()`: the progress of this node's drain; None if it is not draining."""

    def __init__(self, host: Host, drain: Callable[[], dict[str, Any] | None]) -> None:
        self._host, self._drain, self.core = host, drain, host.core
        self._history: deque[tuple[float, int, int]] = deque()
        self._process = psutil.Process()
        self._past: deque[float] = deque(maxlen=HISTORY)
        self.report = HealthReport(host)

    # ---- status

    async def status(self, _: dict[str, Any]) -> Any:
        """This node's part of the cluster view."""
        tasks = Counter[str]()
        for (_tenant, state), number in (await self._host.counts.read_for_users()).items():
            tasks[state] += number
        return {
            "tasks": dict(tasks),
            "load": self.load(),
            "drain": self._drain(),
            "short": told(self.core.copies.short()),
            "warnings": self.report.own_warnings(),
        }

    async def copies(self, _: dict[str, Any]) -> Any:
        """The part of the status that needs no count of tasks."""
        return {"short": told(self.core.copies.short())}

    async def concerns(self, _: dict[str, Any]) -> Any:
        """For alerts: what is wrong with members and copies."""
        answers = await self._host.rpc.call_all(self.core.ownership.live(), "copies", {})
        return msgspec.to_builtins(self.report.shared({node: part for node, part in answers.items() if part}))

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
        counters = self.core.steward.results.counters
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
        return self.report.health({self.core.me: {"short": told(self.core.copies.short())}})

    async def history(self, _: dict[str, Any]) -> Any:
        """For another node: records per second, oldest first."""
        return list(self._past)

    # ---- the cluster

    async def cluster(self) -> Cluster:
        return Cluster(**await self._cluster())

    async def overview(self) -> MeshOverview:
        cluster, parts = await asyncio.gather(
            self._cluster(), self._host.rpc.call_all(self.core.ownership.live(), "history", {})
        )
        newest_first = zip_longest(*(reversed(part) for part in parts.values() if part), fillvalue=0.0)
        history = [round(sum(each), 1) for each in newest_first][::-1]
        return MeshOverview(**cluster, history=history, history_step=HISTORY_STEP)

    async def behind(self, tenant: str | None) -> list[TaskLag]:
        """The tasks that are furthest behind. Each node finds its own while it scans for alerts."""
        parts = await self._host.rpc.call_all(self.core.ownership.live(), "behind", {"tenant": tenant})
        found = msgspec.convert([task for part in parts.values() for task in part or ()], list[TaskLag])
        return sorted(found, reverse=True)[:MAX_LAGGING_TASKS]

    async def _cluster(self) -> dict[str, Any]:
        """The fields of a `Cluster`."""
        answers = await self._host.rpc.call_all(self.core.ownership.live(), "status", {})
        tasks: dict[str, int] = {}
        for answer in answers.values():
            for state, count in (answer["tasks"] if answer else {}).items():
                tasks[state] = tasks.get(state, 0) + count
        work = self._stewarded()
        nodes = [self._node(node, answers.get(node), work) for node in sorted(self.core.ownership.members)]
        nodes = [node for node in nodes if node.state != State.LEFT]
        health = self.report.health(answers)
        return {
            "id": self._host.mesh_id,
            "node": self.core.me,
            "nodes": nodes,
            "slots": self.core.config.slots,
            "tasks": tasks,
            "tasks_per_s": round(sum(node.load.get("tasks_per_s", 0.0) for node in nodes), 1),
            "records_per_s": round(sum(node.load.get("records_per_s", 0.0) for node in nodes), 1),
            "backlog": tasks.get("pending", 0),
            "as_of": instant(wall_ms()),
            "warnings": list(map(sentence, health.concerns)),
            "health": health,
        }

    def node(self, node: NodeId, answer: Any) -> Node:
        return self._node(node, answer, self._stewarded())

    def _stewarded(self) -> Counter[NodeId | None]:
        """How many slots each node stewards now, across all regions. The key None counts slots without a steward."""
        work: Counter[NodeId | None] = Counter()
        for region in {member.meta.region for member in self.core.ownership.members.values()}:
            work.update(self.core.stewards_in(region))
        return work

    def _node(self, node: NodeId, answer: Any, work: Mapping[NodeId | None, int]) -> Node:
        member = self.core.ownership.members[node]
        facts = self.core.steward.leasing.facts.get(node)
        return Node(
            id=node,
            name=member.meta.name,
            state=str(member.state),
            region=member.meta.region,
            zone=member.meta.zone,
            addresses={"http": member.meta.http, "mesh": member.address, "join": member.meta.join},
            load=answer["load"] if answer else {},
            slots=work.get(node, 0),
            version=member.meta.version,
            boot=member.boot,
            plugins=dict(facts.plugins) if facts else {},
            weight=member.meta.weight,
            ready=member.meta.ready,
            paused=facts.paused if facts else False,
            reason=member.meta.reason or None,
            draining=member.meta.weight == 0
            if "store" in (member.meta.roles or NODE_ROLES)
            else bool(answer and answer.get("drain")),
            roles=list(member.meta.roles or NODE_ROLES),
            drain=msgspec.convert(answer["drain"], DrainProgress) if answer and answer.get("drain") else None,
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
            raise refuse(
                409, "ambiguous", f"more than one node is called {ref!r}: {', '.join(sorted(found))}"
            )
        return found[0]
