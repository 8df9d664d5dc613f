"""Lists the limits of the mesh, each with its use."""

from collections.abc import Iterator

from collect_node.schema.cluster import ResourceUse
from node.api.context import Caller
from node.api.route import get
from node.calls import Call, handles
from node.execution.plugin_calls import ListResources
from node.service import ServiceHost
from node.services.resources.limits import MEMORY, NODE_CONCURRENCY
from node.services.resources.permits import TARGET_CONCURRENCY, PermitQueue, SharedPermits
from node.services.resources.rates import RATES, SharedRates, TokenSchedule


class ListNodeResources(Call[list[ResourceUse]], name="resources.use"):
    """Any node -> all nodes: list the limits that you enforce, with their use."""


class ResourceStatus:
    tag = "resources"

    def __init__(self, host: ServiceHost, rates: SharedRates, permits: SharedPermits) -> None:
        self._host, self._rates, self._permits = host, rates, permits

    @get("/v1/resources", role="viewer", scope="tenant")
    async def list_resources(self, caller: Caller) -> list[ResourceUse]:
        """List the limits, and how much of each is used.

        To change a limit, give its `setting` to `PUT /v1/config/{key}`. A node that does not answer is left out.
        """
        return await self._list_mesh_resources(ListResources(caller.tenant))

    @handles
    async def _list_mesh_resources(self, call: ListResources) -> list[ResourceUse]:
        answers = await self._host.rpc.call_all(self._host.core.ownership.get_live_nodes(), ListNodeResources())
        uses = [*self._list_tenant_usage(), *(use for answer in answers.values() for use in answer or ())]
        uses.sort(key=lambda use: (use.scope, use.name, use.resource, use.node or ""))
        return [use for use in uses if call.tenant in (None, _get_owning_tenant(use))]

    @handles
    async def _list_node_resources(self, _call: ListNodeResources) -> list[ResourceUse]:
        return [*self._list_node_usage(), *self._list_target_usage()]

    def _list_tenant_usage(self) -> Iterator[ResourceUse]:
        quotas = self._host.quotas
        for name, policy in quotas.tenants.items():
            if policy.running is not None:
                yield ResourceUse(
                    scope="tenant",
                    name=name,
                    resource="shards",
                    used=quotas.used[name]["running"],
                    limit=policy.running,
                    setting=f"tenants.{name}",
                )

    def _list_node_usage(self) -> Iterator[ResourceUse]:
        name, executor, memory = self._host.config.node.name, self._host.core.executor, self._host.memory
        yield ResourceUse(
            scope="node",
            name=name,
            resource="shards",
            used=executor.running_count,
            limit=executor.concurrency,
            setting=NODE_CONCURRENCY.prefix + name,
            node=name,
        )
        yield ResourceUse(
            scope="node",
            name=name,
            resource="memory",
            used=memory.largest,
            limit=memory.worker_limit or 0,
            setting=MEMORY.key,
            node=name,
        )
        for scope, limit in memory.limits.items():
            yield ResourceUse(
                scope=scope.kind,
                name=scope.name,
                resource="memory",
                used=memory.used.get(scope, 0),
                limit=limit,
                setting=scope.setting,
                node=name,
            )

    def _list_target_usage(self) -> Iterator[ResourceUse]:
        for key, rate in self._host.settings.get_all(RATES).items():
            if self._rates.is_coordinator(key):
                yield ResourceUse(
                    scope="target",
                    name=key,
                    resource="rate",
                    used=self._rates.schedules.get(key, TokenSchedule()).per_second,
                    limit=rate,
                    setting=RATES.prefix + key,
                )
        for key, setting in self._host.settings.get_all(TARGET_CONCURRENCY).items():
            if self._rates.is_coordinator(key):
                permits = self._permits.permits.get(key, PermitQueue())
                yield ResourceUse(
                    scope="target",
                    name=key,
                    resource="permits",
                    used=len(permits.open),
                    limit=permits.compute_limit(setting),
                    setting=TARGET_CONCURRENCY.prefix + key,
                    waiting=len(permits.waiting),
                    holders=permits.holders,
                )


def _get_owning_tenant(use: ResourceUse) -> str | None:
    if use.scope == "node":
        return None
    return use.name if use.scope == "tenant" else use.name.rpartition(":")[0] or "default"
