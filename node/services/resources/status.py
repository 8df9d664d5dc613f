"""Lists the limits of the mesh, each with its use."""

from collections.abc import Iterator
from typing import Any

import msgspec

from collect_node.schema.cluster import ResourceUse
from node.service import Host
from node.services.resources.limits import MEMORY, NODE_CONCURRENCY
from node.services.resources.permits import TARGET_CONCURRENCY, Permits, SharedPermits
from node.services.resources.rates import RATES, SharedRates, Turns


class Status:
    def __init__(self, host: Host, rates: SharedRates, permits: SharedPermits) -> None:
        self._host, self._rates, self._permits = host, rates, permits

    async def of_mesh(self, arguments: dict[str, Any]) -> Any:
        """A list of `ResourceUse`, as plain values. `tenant`: only its own limits; None: all."""
        answers = await self._host.rpc.call_all(self._host.core.ownership.live(), "resources.use", {})
        found = list(self._tenants())
        for answer in answers.values():
            found += msgspec.convert(answer or [], list[ResourceUse])
        found.sort(key=lambda use: (use.scope, use.name, use.resource, use.node or ""))
        return msgspec.to_builtins([use for use in found if arguments["tenant"] in (None, _tenant_of(use))])

    async def of_node(self, _: dict[str, Any]) -> Any:
        return msgspec.to_builtins([*self._node(), *self._targets()])

    def _tenants(self) -> Iterator[ResourceUse]:
        quotas = self._host.quotas
        for name, policy in quotas.tenants.items():
            if policy.running is not None:
                yield ResourceUse(
                    scope="tenant", name=name, resource="shards", used=quotas.used[name]["running"],
                    limit=policy.running, setting=f"tenants.{name}",
                )  # fmt: skip

    def _node(self) -> Iterator[ResourceUse]:
        name, executor, memory = self._host.config.node.name, self._host.core.executor, self._host.memory
        yield ResourceUse(
            scope="node", name=name, resource="shards", used=executor.running, limit=executor.concurrency,
            setting=NODE_CONCURRENCY.prefix + name, node=name,
        )  # fmt: skip
        yield ResourceUse(
            scope="node", name=name, resource="memory", used=memory.largest, limit=memory.of_worker or 0,
            setting=MEMORY.key, node=name,
        )  # fmt: skip
        for scope, most in memory.limits.items():
            yield ResourceUse(
                scope=scope.kind, name=scope.name, resource="memory", used=memory.used.get(scope, 0), limit=most,
                setting=scope.setting, node=name,
            )  # fmt: skip

    def _targets(self) -> Iterator[ResourceUse]:
        for key, rate in self._host.settings.all(RATES).items():
            if self._rates.keeps(key):
                yield ResourceUse(
                    scope="target", name=key, resource="rate", used=self._rates.turns.get(key, Turns()).per_second,
                    limit=rate, setting=RATES.prefix + key,
                )  # fmt: skip
        for key, setting in self._host.settings.all(TARGET_CONCURRENCY).items():
            if self._rates.keeps(key):
                permits = self._permits.permits.get(key, Permits())
                yield ResourceUse(
                    scope="target", name=key, resource="permits", used=len(permits.open), limit=permits.limit(setting),
                    setting=TARGET_CONCURRENCY.prefix + key, waiting=len(permits.waiting), holders=permits.holders,
                )  # fmt: skip


def _tenant_of(use: ResourceUse) -> str | None:
    if use.scope == "node":
        return None
    return use.name if use.scope == "tenant" else use.name.rpartition(":")[0] or "default"
