"""Applies the tenants of the settings to this node, and keeps their use up to date."""

import asyncio
import contextlib
import re
from collections.abc import Iterable, Iterator

from aiohttp import web

from collect_node.schema.access import QUOTAS
from collect_node.schema.spec import NAME
from node.api.context import get_caller
from node.clock import read_boottime
from node.config.setting import TENANTS
from node.problems import build_refusal
from node.service import Metric, Service, ServiceHost
from node.services.tenants.tenants import TenantManager
from node.services.tenants.usage import UsageTracker
from node.spec.tenant_grants import DEFAULT, get_tenant_folder

COUNT_INTERVAL = 0.5
"""Seconds between counts in a small mesh. Nodes ask each other only while some tenant has a quota."""
MAX_CALLS_PER_SECOND = 20
"""Maximum nodes that this node asks per second."""
DISK_INTERVAL = 5.0
DISK_SHARE = 0.02
"""Measuring folders takes at most this share of the time."""


class TenantService(Service):
    settings = (TENANTS,)

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self._usage = UsageTracker(host)
        self.parts = (TenantManager(host, self._usage), self._usage)
        self.guards = (self._require_tenant,)
        host.settings.add_listener(TENANTS.prefix, self._apply_settings)

    def _apply_settings(self) -> None:
        host, known = self.host, self.host.settings.get_all(TENANTS)
        tenants = {name: policy for name, policy in known.items() if re.match(str(NAME.pattern), name)}
        host.quotas.set_policies(tenants)
        host.core.scheduler.backlog.weights = {name: policy.weight for name, policy in tenants.items()}
        self._usage.limit_scheduler()
        if (root := host.roots.folders.get(DEFAULT)) is not None:
            for name in tenants.keys() - {DEFAULT}:
                with contextlib.suppress(OSError):  # a task that needs the folder reports it
                    (root / get_tenant_folder(name)).mkdir(parents=True, exist_ok=True)

    async def _require_tenant(self, request: web.Request) -> None:
        """Refuse the tokens of a tenant that is gone. A rollback of the settings can leave some."""
        own = get_caller(request).tenant
        if own is not None and own not in self.host.quotas.tenants:
            detail = f"your token is for the tenant {own!r}, which does not exist on this node"
            raise build_refusal(403, "tenant", detail)

    def _list_limits(self) -> Iterator[tuple[str, str, float]]:
        """Yield (tenant, quota, limit) for each quota that is set."""
        for name, policy in self.host.quotas.tenants.items():
            yield from ((name, quota, limit) for quota in QUOTAS if (limit := getattr(policy, quota)) is not None)

    async def collect_metrics(self) -> Iterable[Metric]:
        fullest: dict[str, float] = {}
        for name, quota, limit in self._list_limits():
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
            await asyncio.gather(self._count_forever(), self._measure_and_save())
        finally:
            self._usage.count_today()
            await self._usage.daily.save()

    async def _count_forever(self) -> None:
        while True:
            self._usage.count_today()
            if any(self._list_limits()):
                await self._usage.refresh_usage()
            await asyncio.sleep(max(COUNT_INTERVAL, len(self._usage.answers) / MAX_CALLS_PER_SECOND))

    async def _measure_and_save(self) -> None:
        due = 0.0
        while True:
            if (began := read_boottime()) >= due:
                await self._usage.measure_storage()
                due = began + (read_boottime() - began) / DISK_SHARE
            await self._usage.daily.save()
            await asyncio.sleep(DISK_INTERVAL)
