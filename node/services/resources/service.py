"""Applies the limits that the settings put on nodes, tenants, tasks and servers."""

import asyncio
from collections.abc import Iterable, Sequence

from collect_node.plugin import Source
from node.base.clock import read_boottime
from node.base.problems import build_refusal
from node.execution.host.shared_rate import RENEWAL_INTERVAL, qualify_rate_key
from node.service import Metric, Service, ServiceHost
from node.services.resources.admissions import AdmissionControl, AdmissionRequests
from node.services.resources.allocations import Allocations
from node.services.resources.limits import LIMITS, apply_resource_limits
from node.services.resources.permits import KEY_CONCURRENCY, SharedPermits
from node.services.resources.rates import RATES, SharedRates
from node.services.resources.status import ResourceStatus
from node.spec.effective import decode_spec, may_have_key
from plugins.catalog.traits import reserves_with_rate_key


class ResourceService(Service):
    settings = (*LIMITS, RATES, KEY_CONCURRENCY)

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        for prefix in ("limits.", "memory."):
            host.settings.add_listener(prefix, lambda: apply_resource_limits(host))
        self._rates = SharedRates(host)
        self._permits = SharedPermits(host, self._rates)
        self._allocations = Allocations(host, self._permits)
        self._admissions = AdmissionControl(host, self._rates, self._permits)
        self._requests = AdmissionRequests(host, self._rates)
        status = ResourceStatus(host, self._rates, self._permits)
        self.parts = (self._rates, self._permits, self._allocations, self._admissions, status)
        self.checks = (self._check_rate_keys,)

    async def _check_rate_keys(self, tenant: str, specs: Sequence[bytes]) -> None:
        """Refuse a `limits.rate_key` that has no setting and no rate, or whose source does not count its requests."""
        for spec in (decode_spec(raw) for raw in specs if may_have_key(raw, "rate_key")):
            if key := spec.limits.rate_key:
                if self._permits.get_setting(name := qualify_rate_key(tenant, key)) is None:
                    self._rates.get_rate(name, spec.limits.rate)
                source = spec.source["plugin"]
                source_class = self.host.registry.find_source(source) or Source
                if not (source_class.limits_own_rate or reserves_with_rate_key(spec.source)):
                    raise build_refusal(
                        422,
                        "invalid",
                        f"limits.rate_key {key!r}: the source {source} does not count its requests; "
                        "use limits.rate instead",
                    )

    async def collect_metrics(self) -> Iterable[Metric]:
        reservations_help = "Requests that this node has allowed for a rate_key."
        limit_help = "Requests that this node allows at once for a rate_key."
        return [
            Metric("collect_rate_turns_total", "counter", reservations_help, schedule.granted, {"key": key})
            for key, schedule in self._rates.schedules.items()
        ] + [
            Metric("collect_target_allowed_requests", "gauge", limit_help, permits.compute_limit(setting), {"key": key})
            for key, permits in self._permits.permits.items()
            if (setting := self._permits.find_share(key))
        ]

    async def run(self) -> None:
        async with asyncio.TaskGroup() as parts:
            parts.create_task(self._requests.run())
            parts.create_task(self._maintain_keys())

    async def _maintain_keys(self) -> None:
        while True:
            for schedule in self._rates.schedules.values():
                schedule.drop_old_tokens(read_boottime())
            self._permits.maintain_queues(read_boottime())
            self._admissions.drop_unused_gates(read_boottime())
            await asyncio.gather(self._allocations.renew_all_permits(), asyncio.sleep(RENEWAL_INTERVAL))
