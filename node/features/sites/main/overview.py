"""Tells the other services about the sites: for tasks, the overview, alerts and metrics."""

import contextlib
import math
from collections import Counter
from collections.abc import Iterator

from collect_node.schema.alerts import AlertGroup
from collect_node.schema.sites import Site
from node.base.calls import handles
from node.base.clock import read_boottime
from node.base.problems import Refused
from node.base.site_calls import CountSites, ListSiteProblems, ListSites
from node.features.sites.main.catalog import TaskCatalog
from node.features.sites.main.problems import group_task_problems
from node.features.sites.main.records import SiteRecords
from node.features.sites.main.views import SiteViews
from node.service import Metric, ServiceHost

REUSE_FACTOR = 50
"""The description of all sites is reused for this many times as long as it took to build. That bounds its cost."""
MAX_REUSE = 3.0
"""Seconds."""


class SiteOverview:
    def __init__(self, host: ServiceHost, views: SiteViews, catalog: TaskCatalog) -> None:
        self._host = host
        self._views = views
        self._catalog = catalog
        self._records = host.get_shared_records(SiteRecords)
        self._sites = list[Site]()
        self._valid_until = -math.inf

    async def _refresh(self) -> None:
        with contextlib.suppress(Refused):  # a full disk must not stop alerts, metrics and lists of tasks
            await self._views.refresh()

    async def _fetch_sites(self, tenant: str | None) -> list[Site]:
        if read_boottime() >= self._valid_until:
            await self._refresh()
            began = read_boottime()
            self._sites = self._views.describe_sites()
            self._valid_until = began + min(MAX_REUSE, REUSE_FACTOR * (read_boottime() - began))
        return [site for site in self._sites if tenant in (None, site.tenant)]

    @handles
    async def _list_sites(self, call: ListSites) -> list[Site]:
        core = self._host.core
        if call.once and core.me != min(core.ownership.get_live_nodes() | {core.me}):
            return []
        if call.tasks is None:
            return await self._fetch_sites(call.tenant)
        await self._refresh()
        return self._views.describe_sites(call.tenant, set(call.tasks))

    @handles
    async def _count_sites(self, call: CountSites) -> int:
        return sum(call.tenant in (None, site.tenant) for site in self._records.by_key.values())

    @handles
    async def _list_problems(self, call: ListSiteProblems) -> list[AlertGroup]:
        sites = await self._fetch_sites(call.tenant)
        entries = (entry for entry in self._catalog.tasks.values() if call.tenant in (None, entry.spec.tenant))
        return list(group_task_problems(sites, entries))

    async def collect_metrics(self) -> Iterator[Metric]:
        counts = Counter((site.tenant, site.state) for site in await self._list_sites(ListSites(once=True)))
        about = "Sites by state. One node reports them all; /metrics/sites has each site."
        return (
            Metric("collect_sites", "gauge", about, count, {"tenant": tenant, "state": state})
            for (tenant, state), count in counts.items()
        )
