"""The mesh and its nodes: status, warnings, plugins, probes; pause, drain and forget a node."""

import asyncio
from collections.abc import Iterable

from aiohttp import web

from node.problems import refuse
from node.service import Host, Metric, Service
from node.services.cluster import routes
from node.services.cluster.metrics import metrics_of
from node.services.cluster.nodes import Nodes
from node.services.cluster.overview import HISTORY_STEP
from node.services.cluster.tenant_view import TenantView

PROBES = ("/healthz", "/readyz", "/metrics")


class Cluster(Service):
    routes = routes.ROUTES

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self._nodes = Nodes(host)
        self._tenants = TenantView(host, self._nodes.overview)
        self.parts = (self._nodes, self._tenants, host.health, host.registry)
        self.calls = {**self._nodes.operations(), "tenant-status": self._tenants.status}
        if "api" not in host.config.node.roles:
            self.guards = (*self.guards, self._only_probes)

    async def _only_probes(self, request: web.Request) -> None:
        if request.path not in PROBES:
            raise refuse(503, "no-api", "this node does not have the role api; ask a node that has it")

    async def metrics(self) -> Iterable[Metric]:
        return metrics_of(self.host, self._nodes.overview.judge_locally().state)

    def warnings(self) -> Iterable[str]:
        return self.host.notices()

    async def run(self) -> None:
        while True:
            self.host.health.tell()
            self._nodes.check()
            self._tenants.record()
            await asyncio.sleep(HISTORY_STEP)
