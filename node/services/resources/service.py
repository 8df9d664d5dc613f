"""Applies the limits that the settings put on nodes and targets."""

from collections.abc import Iterable, Sequence

from node.config.setting import Setting
from node.config.values import LEAST_MEMORY
from node.execution.shared_rate import rate_name
from node.problems import refuse
from node.schema import Count, Volume
from node.service import Host, Metric, Service
from node.services.resources.permits import TARGET_CONCURRENCY, SharedPermits
from node.services.resources.rates import RATES, SharedRates
from node.spec.effective import decode_spec

CONCURRENCY: Setting[int | None] = Setting(
    "limits.concurrency",
    Count,
    None,
    "The most shards that each node runs at once. It cannot exceed `resources.concurrency` of a node.",
)
NODE_CONCURRENCY: Setting[int | None] = Setting(
    "limits.concurrency.*", Count, None, "The most shards that the node with this name runs at once."
)


def _enough(memory: int) -> None:
    if memory < LEAST_MEMORY:
        raise ValueError(f'must be at least {LEAST_MEMORY >> 20} MiB, such as "2GiB"')


MEMORY: Setting[int | None] = Setting(
    "limits.worker_memory",
    Volume,
    None,
    "The most memory that a worker may use. It cannot exceed `resources.worker_memory` of a node.",
    check=_enough,
)


class Resources(Service):
    settings = (CONCURRENCY, NODE_CONCURRENCY, MEMORY, RATES, TARGET_CONCURRENCY)

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        host.settings.listen("limits.", self._limit_node)
        self._rates = SharedRates(host)
        self._permits = SharedPermits(host, self._rates)
        self.calls = {
            "rate.ask": self._rates.ask,
            "rate.give": self._rates.give,
            "permit.limits": self._permits.limits,
            "permit.ask": self._permits.ask,
            "permit.give": self._permits.give,
        }
        self.checks = (self._check_rate_keys,)

    async def _check_rate_keys(self, tenant: str, specs: Sequence[bytes]) -> None:
        for spec in (decode_spec(raw) for raw in specs if b'"rate_key"' in raw):
            if key := spec.limits.rate_key:
                if self._permits.setting(name := rate_name(tenant, key)) is None:
                    self._rates.rate(name, spec.limits.rate)
                source = spec.source["plugin"]
                if not getattr(self.host.registry.find("collector", source), "budgeted", False):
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

    def _limit_node(self) -> None:
        core, settings = self.host.core, self.host.settings
        most = settings.get(NODE_CONCURRENCY, self.host.config.node.name) or settings.get(CONCURRENCY)
        own = core.config.concurrency if "collect" in self.host.config.node.roles else 0
        core.executor.concurrency = min(most or own, own)
        memory = self.host.config.resources.worker_memory
        self.host.limit_memory(min(settings.get(MEMORY) or memory, memory))
