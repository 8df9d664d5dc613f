"""The mesh as a tenant sees it: its own tasks and rates, and which nodes are alive.

Node load and the reasons behind the mesh's health are left out, because they reveal other tenants' activity.
"""

import asyncio
from collections import Counter, deque
from itertools import pairwise
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from collect_node.grouping import sum_pairs
from collect_node.schema.cluster import CONFLICTS, Concern, MeshHealth, MeshOverview
from node.base.calls import Call, handles
from node.base.clock import read_boottime
from node.service import ServiceHost
from node.services.cluster.health import judge_health
from node.services.cluster.overview import HISTORY_LENGTH, HISTORY_STEP, ClusterOverview, sum_histories

SUMMARIES = {
    "good": "all nodes work",
    "impaired": "tasks run, but the mesh needs its admin",
    "failing": "some tasks cannot continue: the mesh needs its admin",
}


class CounterSample(NamedTuple):
    """Tenant -> what this node has counted up to the time `at`."""

    at: float
    runs: Counter[str]
    failed_runs: Counter[str]
    records: Counter[str]


class TenantStatus(msgspec.Struct):
    """One node's part of a tenant's view. `tasks`: state -> count. `history`: records per second, oldest first."""

    tasks: dict[str, int]
    load: dict[str, float]
    history: list[float]


class ReadTenantStatus(Call[TenantStatus], name="tenant-status"):
    """Any node -> all nodes: report the tasks and rates of one tenant."""

    tenant: str


class TenantView:
    def __init__(self, host: ServiceHost, mesh: ClusterOverview) -> None:
        self._host = host
        self._mesh = mesh
        self._samples = deque([self._take_sample()], maxlen=HISTORY_LENGTH + 1)

    def _take_sample(self) -> CounterSample:
        counters = self._host.run_counters
        runs = sum_pairs((tenant, number) for (tenant, _), number in counters.runs.items())
        failed = Counter({tenant: number for (tenant, state), number in counters.runs.items() if state == "failed"})
        return CounterSample(read_boottime(), runs, failed, counters.records["written"].copy())

    def record_sample(self) -> None:
        """Extend the history. Call it every `HISTORY_STEP` seconds."""
        self._samples.append(self._take_sample())

    def forget_tenant(self, tenant: str) -> None:
        for sample in self._samples:
            sample.runs.pop(tenant, None)
            sample.failed_runs.pop(tenant, None)
            sample.records.pop(tenant, None)

    @handles
    async def _report_status(self, call: ReadTenantStatus) -> TenantStatus:
        counts = await self._host.counts.read_user_counts()
        samples = list(self._samples)
        return TenantStatus(
            tasks={state: number for (owner, state), number in counts.items() if owner == call.tenant},
            load=_compute_rates(call.tenant, samples[-2:][0], self._take_sample()),
            history=[_compute_rates(call.tenant, *pair)["records_per_s"] for pair in pairwise(samples)],
        )

    async def fetch_overview(self, tenant: str) -> MeshOverview:
        mesh, answers = await asyncio.gather(
            self._mesh.fetch_cluster(), self._host.ask_live_nodes(ReadTenantStatus(tenant))
        )
        parts = {str(node): answer for node, answer in answers.items() if answer}
        tasks = sum((Counter(part.tasks) for part in parts.values()), Counter[str]())
        loads = {node: part.load for node, part in parts.items()}
        health = self._assess_health(tenant, mesh.health)

        nodes = [replace(node, load=loads.get(node.id, {}), reason=None, drain=None) for node in mesh.nodes]
        history = sum_histories(part.history for part in parts.values())
        return MeshOverview(
            id=mesh.id,
            node=mesh.node,
            nodes=nodes,
            slots=mesh.slots,
            tasks=dict(tasks),
            tasks_per_s=sum(part.load["tasks_per_s"] for part in parts.values()),
            records_per_s=sum(part.load["records_per_s"] for part in parts.values()),
            backlog=tasks["pending"],
            as_of=mesh.as_of,
            complete=mesh.complete and None not in answers.values(),
            warnings=[concern.what for concern in health.concerns],
            health=health,
            history=history,
            history_step=HISTORY_STEP,
            tenant=tenant,
            regions=mesh.regions,
        )

    def _assess_health(self, tenant: str, mesh: MeshHealth | None) -> MeshHealth:
        if (exhausted := self._host.quotas.find_exhausted_quota(tenant)) is not None:
            concern = Concern(id="quota", what=str(exhausted), remedy="ask an admin of the mesh", failing=True)
            return MeshHealth(state="failing", summary="your tasks wait: a quota is used up", concerns=[concern])
        node_health = judge_health([concern for concern in (mesh.concerns if mesh else ()) if _is_about_nodes(concern)])
        own = self._mesh.report.list_task_concerns(tenant)
        if not own:
            return MeshHealth(state=node_health.state, summary=SUMMARIES[node_health.state])
        if node_health.concerns:
            own.append(Concern(id="mesh", what="the mesh needs its admin", failing=node_health.state == "failing"))
        return judge_health(own)


def _is_about_nodes(concern: Concern) -> bool:
    return not concern.tenant and concern.code != CONFLICTS


def _compute_rates(tenant: str, before: CounterSample, after: CounterSample) -> dict[str, float]:
    seconds = max(after.at - before.at, 0.001)
    return {
        "tasks_per_s": round((after.runs[tenant] - before.runs[tenant]) / seconds, 1),
        "failed_per_s": round((after.failed_runs[tenant] - before.failed_runs[tenant]) / seconds, 1),
        "records_per_s": round((after.records[tenant] - before.records[tenant]) / seconds, 1),
    }
