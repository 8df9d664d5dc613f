"""Applies the limits that the settings put on nodes, tenants, tasks and targets."""

import asyncio
from collections.abc import Iterable, Sequence

from collect_node.plugin import Source
from node.calls import find_handlers
from node.clock import boottime
from node.execution.shared_rate import RENEWAL, rate_name
from node.problems import refuse
from node.service import Host, Metric, Service
from node.services.resources.allocations import Allocations
from node.services.resources.limits import LIMITS, apply_limits
from node.services.resources.permits import TARGET_CONCURRENCY, SharedPermits
from node.services.resources.rates import RATES, SharedRates
from node.services.resources.status import Status
from node.spec.effective import decode_spec


class Resources(Service):
    settings = (*LIMITS, RATES, TARGET_CONCURRENCY)

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        for prefix in ("limits.", "memory."):
            host.settings.listen(prefix, lambda: apply_limits(host))
        self._rates = SharedRates(host)
        self._permits = SharedPermits(host, self._rates)
        self._allocations = Allocations(host, self._permits)
        status = Status(host, self._rates, self._permits)
        self.route_owners = (self._allocations, status)
        self.calls = find_handlers(self._rates, self._permits, self._allocations, status)
        self.checks = (self._check_rate_keys,)

    async def _check_rate_keys(self, tenant: str, specs: Sequence[bytes]) -> None:
        for spec in (decode_spec(raw) for raw in specs if b'"rate_key"' in raw):
            if key := spec.limits.rate_key:
                if self._permits.setting(name := rate_name(tenant, key)) is None:
                    self._rates.rate(name, spec.limits.rate)
                source = spec.source["plugin"]
                if not (self.host.registry.find_source(source) or Source).limits_own_rate:
                    detail = f"limits.rate_key {key!r}: the source {source} does not count its requests"
                    raise refuse(422, "invalid", f"{detail}; use limits.rate instead")

    async def metrics(self) -> Iterable[Metric]:
        about = "Requests that this node has allowed for a rate_key."
        limit = "Requests that this node allows at once for a rate_key."
        return [
            Metric("collect_rate_turns_total", "counter", about, turns.given, {"key": key})
            for key, turns in self._rates.turns.items()
        ] + [
            Metric("collect_target_allowed_requests", "gauge", limit, permits.limit(setting), {"key": key})
            for key, permits in self._permits.permits.items()
            if (setting := self._permits.setting(key))
        ]

    async def run(self) -> None:
        while True:
            self._rates.tick(boottime())
            self._permits.tick(boottime())
            await asyncio.gather(self._allocations.renew(), asyncio.sleep(RENEWAL))
