"""/v1/cluster: the mesh as this node sees it. /v1/systems: the servers that it knows. /healthz and /readyz: probes."""

import asyncio
import contextlib
from collections.abc import Iterable

from aiohttp import web

from collect_node.plugin import System
from collect_node.schema.cluster import CONFLICTS, MAX_CLUSTER_CONFLICTS, Cluster, Health, MeshHealth, MeshOverview
from node.api.context import ANONYMOUS, Caller
from node.api.response import Reply
from node.api.route import get
from node.base.calls import ListConflicts, ReadTaskScan, TaskScan
from node.base.clock import read_boottime
from node.base.problems import build_refusal
from node.base.site_calls import CountSites, ListSiteProblems
from node.base.systems import load_systems
from node.service import Metric, Service, ServiceHost
from node.services.cluster.history_growth import HistoryGrowth
from node.services.cluster.metrics import collect_node_metrics
from node.services.cluster.nodes import NodeControl
from node.services.cluster.overview import HISTORY_STEP
from node.services.cluster.placement import PlacementReport
from node.services.cluster.plugins import PluginLists
from node.services.cluster.tenant_view import TenantView
from node.services.cluster.verdict import judge_data, mention_conflicts, mention_regions, merge_scans
from state.storage.archive import CorruptData

PROBES = ("/healthz", "/readyz", "/metrics")


class ClusterService(Service):
    tag = "mesh"

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self._nodes = NodeControl(host)
        self._tenants = TenantView(host, self._nodes.overview)
        self._history = HistoryGrowth(host.config.state.retention)
        self.parts = (self._nodes, self._nodes.overview, self._tenants, PlacementReport(host), PluginLists(host))
        if "api" not in host.config.node.roles:
            self.guards = (self._refuse_all_but_probes,)

    async def _refuse_all_but_probes(self, request: web.Request) -> None:
        if request.path not in PROBES:
            raise build_refusal(503, "no-api", "this node does not have the role api; ask a node that has it")

    async def collect_metrics(self) -> Iterable[Metric]:
        return collect_node_metrics(self.host, self._nodes.overview.judge_health_locally().state)

    def list_warnings(self) -> Iterable[str]:
        return [*self.host.notices(), *self._history.list_warnings()]

    def forget_tenant(self, tenant: str) -> None:
        self._tenants.forget_tenant(tenant)

    async def run(self) -> None:
        while True:
            self.host.health.broadcast_node_info()
            self._nodes.run_checks()
            self._tenants.record_sample()
            self._measure_history()
            await asyncio.sleep(HISTORY_STEP)

    def _measure_history(self) -> None:
        with contextlib.suppress(OSError, CorruptData):  # the checks of the disk and of the archive report these
            used, reusable = self.host.driver.compactor.submissions.archive.measure_space()
            self._history.record_size(read_boottime(), used, room=self.host.health.measure_disk_room() + reusable)

    @get("/v1/cluster", role="viewer", scope="tenant")
    async def read_cluster(self, caller: Caller) -> Cluster:
        """Get the members, slots, task counts and throughput of the mesh, and the verdict on its data."""
        cluster, (scan, is_scanned) = await asyncio.gather(self._fetch_cluster(caller), self._fetch_scan(caller))
        cluster.sites = await self.host.rpc.call_local(CountSites(caller.tenant))
        cluster.verdict = judge_data(cluster.tasks, scan, is_scanned=is_scanned and cluster.complete)
        await self._add_partitions(cluster, caller)
        return cluster

    async def _add_partitions(self, cluster: Cluster, caller: Caller) -> None:
        """Add the conflicts, and let the verdict mention them and the regions that cannot be reached."""
        assert cluster.verdict is not None
        assert cluster.health is not None
        conflicts = await self.host.rpc.call_local(ListConflicts(caller.role, caller.tenant))
        cluster.conflicts = conflicts[:MAX_CLUSTER_CONFLICTS]
        cluster.conflict_count = len(conflicts)

        if unreachable := [region.name for region in cluster.regions if region.state == "unreachable"]:
            cluster.verdict = mention_regions(cluster.verdict, unreachable)
        if conflicts:
            is_new = any(concern.code == CONFLICTS for concern in cluster.health.concerns)
            cluster.verdict = mention_conflicts(cluster.verdict, len(conflicts), is_new=is_new)

    async def _fetch_cluster(self, caller: Caller) -> Cluster:
        if caller.tenant is None:
            return await self._nodes.overview.fetch_cluster()
        return await self._tenants.fetch_overview(caller.tenant)

    async def _fetch_scan(self, caller: Caller) -> tuple[TaskScan, bool]:
        """Fetch what all nodes have found in the tasks that the caller may see, and whether all have answered."""
        asking = self.host.ask_live_nodes(ReadTaskScan(caller.tenant))
        asking_sites = self.host.rpc.call_local(ListSiteProblems(caller.tenant))
        scans, at_sites = await asyncio.gather(asking, asking_sites)
        is_scanned = None not in scans.values()
        return merge_scans([*filter(None, scans.values()), TaskScan(at_sites)]), is_scanned

    @get("/v1/overview", role="viewer", scope="tenant")
    async def read_overview(self, caller: Caller) -> MeshOverview:
        """Get the same as /v1/cluster, plus recent throughput, the problems of tasks, and those furthest behind."""
        mesh = self._nodes.overview
        reading = mesh.fetch_overview() if caller.tenant is None else self._tenants.fetch_overview(caller.tenant)
        overview, lagging, (scan, is_scanned) = await asyncio.gather(
            reading, mesh.fetch_lagging_tasks(caller.tenant), self._fetch_scan(caller)
        )
        overview.behind = lagging
        overview.who = caller.name
        overview.role = caller.role
        overview.scanned = is_scanned and overview.complete
        overview.problems = scan.problems
        overview.verdict = judge_data(overview.tasks, scan, is_scanned=overview.scanned)
        overview.sites = await self.host.rpc.call_local(CountSites(caller.tenant))
        await self._add_partitions(overview, caller)
        return overview

    @get("/v1/health", role="viewer", scope="tenant", answers={200: MeshHealth, 503: MeshHealth})
    async def read_health(self, caller: Caller) -> Reply[MeshHealth]:
        """Get the health of the mesh: what is wrong, since when, what it means, and what to do.

        The status is 503 if some tasks cannot continue, so that a probe need not read the body.
        """
        health = (await self._fetch_cluster(caller)).health
        assert health is not None
        return Reply(health, status=503 if health.state == "failing" else 200)

    @get("/v1/systems", role="viewer", scope="shared")
    async def list_systems(self) -> dict[str, System]:
        """Get the databases and other servers that this node knows, by name, with their URL schemes and plugins."""
        return load_systems().by_name

    @get("/healthz", name="healthz", tag="probes", open=True, strict=False)
    async def check_liveness(self) -> Health:
        """Check that the process is alive."""
        return Health(status="ok")

    @get("/readyz", name="readyz", tag="probes", open=True, strict=False, answers={200: Health, 503: Health})
    async def check_readiness(self, caller: Caller) -> Reply[Health]:
        """Check that the node takes work. If not, the status is 503, and a token of the mesh also gets the reasons."""
        ready, reasons = self.host.health.check_readiness()
        if caller is ANONYMOUS or caller.tenant is not None:
            reasons = []  # they name folders on the host
        health = Health(status="ready" if ready else "not ready", reasons=reasons)
        return Reply(health, status=200 if ready else 503)
