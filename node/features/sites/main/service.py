"""Joins the parts of the service, and keeps them up to date."""

import asyncio
import math
from collections.abc import Iterable, Mapping, Sequence

from aiohttp import web

from collect_node.schema.sites import SITE_PATH
from node.api.app import create_app
from node.base.clock import read_boottime
from node.base.logs import get_logger
from node.base.problems import Refused, build_not_found
from node.features.sites.main.catalog import TaskCatalog
from node.features.sites.main.deliveries import DeliveryRoutes
from node.features.sites.main.directory import SiteDirectory
from node.features.sites.main.exchange import SiteExchange
from node.features.sites.main.listener import SiteListener
from node.features.sites.main.overview import SiteOverview
from node.features.sites.main.records import Authorities, SiteRecords, TaskNotices
from node.features.sites.main.routes import SiteRoutes
from node.features.sites.main.settings import SETTINGS
from node.features.sites.main.sightings import Sightings
from node.features.sites.main.views import SiteViews
from node.service import Metric, Service, ServiceHost

TASK_INTERVAL = 0.25
"""Seconds between two checks for changed tasks. They need no message."""
IDLE_INTERVAL = 1.0
"""Seconds between two checks whether there is anything to do."""
REPORT_INTERVAL = 15.0
"""Seconds between two rounds that fetch reports from other nodes, and save them."""

log = get_logger(__name__)


class SiteService(Service):
    tag = "sites"
    settings = SETTINGS
    shared_records = (SiteRecords, Authorities, TaskNotices)

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self._listener = SiteListener(host, self._build_app)
        self._catalog = catalog = TaskCatalog(host)
        self._sightings = sightings = Sightings(host, self._listener.open)
        self.directory = SiteDirectory(host, catalog, sightings)
        self.views = SiteViews(self.directory, catalog, sightings)
        self._overview = SiteOverview(host, self.views, catalog)
        self.parts = (
            self._overview,
            catalog,
            sightings,
            SiteExchange(host, self.directory, catalog, sightings),
            DeliveryRoutes(host, self.directory),
            SiteRoutes(host, self.views, catalog, sightings),
        )
        self.guards = (self.directory.admit_request,)
        self.response_hooks = (self.directory.finish_request,)

    def _build_app(self) -> web.Application:
        return create_app(
            [route for route in self.list_routes() if route.path.startswith(SITE_PATH)],
            node_id=self.host.core.me,
            version=self.host.version,
            guards=(_require_site_path, *self.guards),
            response_hooks=self.response_hooks,
        )

    def list_warnings(self) -> Iterable[str]:
        return filter(None, [self._listener.error])

    async def collect_metrics(self) -> Iterable[Metric]:
        return await self._overview.collect_metrics()

    def list_owned(self, tenant: str) -> Mapping[str, Sequence[str]]:
        sites = self.directory.records.by_key.values()
        return {"sites": [site.name for site in sites if site.tenant == tenant and not site.revoked]}

    async def purge_tenants(self, epochs: Mapping[str, int]) -> None:
        records = self.directory.records
        orphans = [site for site in records.by_key.values() if site.tenant_epoch < epochs.get(site.tenant, 0)]
        if orphans:
            await self.host.share_records(records, *(site.detach_from_tenant() for site in orphans))

    async def run(self) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._follow_tasks())
                group.create_task(self._follow_reports())
                if self._listener.certificate is not None:
                    group.create_task(self._listener.certificate.reload_forever())
        finally:
            await self._listener.close()
            await self._sightings.save()

    async def _follow_tasks(self) -> None:
        while True:
            try:
                await self._catalog.announce_changes()
            except Refused as refused:
                log.warning("a change of a task with sites was not saved", error=str(refused))
            await self._catalog.refresh()
            await asyncio.sleep(TASK_INTERVAL if self.directory.records.by_key else IDLE_INTERVAL)

    async def _follow_reports(self) -> None:
        """Open the port once the mesh has a site. Fetch reports regularly, and when the members change."""
        last_round = -math.inf
        members = None
        while True:
            live = self.host.core.ownership.get_live_nodes()
            if self.directory.records.by_key and (live != members or read_boottime() - last_round > REPORT_INTERVAL):
                last_round = read_boottime()
                members = live
                await self._sightings.refresh()
                await self._sightings.save()
            await asyncio.sleep(IDLE_INTERVAL)


async def _require_site_path(request: web.Request) -> None:
    if not request.path.startswith(SITE_PATH):
        raise build_not_found("this port is only for sites; the API has a port of its own")
