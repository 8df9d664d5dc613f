"""Applies the tenants of the settings to this node, and keeps their use up to date."""

import asyncio
import contextlib
import re
from collections.abc import Iterable, Iterator

from aiohttp import web

from collect_node.schema.access import QUOTAS
from collect_node.schema.spec import NAME
from node.api.context import get_caller
from node.calls import find_handlers
from node.clock import boottime
from node.config.setting import TENANTS
from node.problems import refuse
from node.service import Host, Metric, Service
from node.services.tenants.tenants import Tenants
from node.services.tenants.usage import Usage
from node.spec.tenant_grants import DEFAULT, own_folder

EVERY = 0.5
"""Seconds between counts in a small mesh. Nodes ask each other only while some tenant has a quota."""
CALLS = 20
"""Maximum nodes that this node asks per second."""
DISK_EVERY = 5.0
DISK_SHARE = 0.02
"""Measuring folders takes at most this share of the time."""


class TenantService(Service):
    settings = (TENANTS,)

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self._usage = Usage(host)
        self.route_owners = (Tenants(host, self._usage),)
        self.calls = find_handlers(self._usage)
        self.guards = (self._require_tenant,)
        host.settings.listen(TENANTS.prefix, self._apply)

    def _apply(self) -> None:
        host, known = self.host, self.host.settings.all(TENANTS)
        tenants = {name: policy for name, policy in known.items() if re.match(str(NAME.pattern), name)}
        host.quotas.apply(tenants)
        host.core.table.backlog.weights = {name: policy.weight for name, policy in tenants.items()}
        self._usage.limit()
        if (root := host.roots.folders().get(DEFAULT)) is not None:
            for name in tenants.keys() - {DEFAULT}:
                with contextlib.suppress(OSError):  # a task that needs the folder reports it
                    (root / own_folder(name)).mkdir(parents=True, exist_ok=True)

    async def _require_tenant(self, request: web.Request) -> None:
        """A rollback of the settings can remove a tenant and leave its tokens."""
        own = get_caller(request).tenant
        if own is not None and own not in self.host.quotas.tenants:
            raise refuse(403, "tenant", f"your token is for the tenant {own!r}, which does not exist on this node")

    def _limits(self) -> Iterator[tuple[str, str, float]]:
        """Tenant, quota, limit."""
        for name, policy in self.host.quotas.tenants.items():
            yield from ((name, quota, limit) for quota in QUOTAS if (limit := getattr(policy, quota)) is not None)

    async def metrics(self) -> Iterable[Metric]:
        fullest: dict[str, float] = {}
        for name, quota, limit in self._limits():
            if quota not in ("running", "submit_rate"):  # they only slow the tenant down
                share = self.host.quotas.used[name][quota] / limit if limit else 1.0
                fullest[name] = max(share, fullest.get(name, 0.0))
        about = "The used share of the tenant's fullest quota, across the mesh."
        return [
            Metric("collect_quota_used_ratio", "gauge", about, share, {"tenant": name})
            for name, share in fullest.items()
        ]

    async def run(self) -> None:
        try:
            await asyncio.gather(self._count(), self._use_disk())
        finally:
            self._usage.count_today()
            await self._usage.daily.save()

    async def _count(self) -> None:
        while True:
            self._usage.count_today()
            if any(self._limits()):
                await self._usage.refresh()
            await asyncio.sleep(max(EVERY, len(self._usage.answers) / CALLS))

    async def _use_disk(self) -> None:
        due = 0.0
        while True:
            if (began := boottime()) >= due:
                await self._usage.measure_storage()
                due = began + (boottime() - began) / DISK_SHARE
            await self._usage.daily.save()
            await asyncio.sleep(DISK_EVERY)
