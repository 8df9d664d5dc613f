"""Lists the limits of the mesh, each with its use."""

import asyncio
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

import msgspec

from collect_node.schema.cluster import ResourceUse
from node.api.context import Caller
from node.api.route import get
from node.base.calls import Call, handles
from node.base.clock import read_boottime
from node.execution.host.plugin_calls import ListResources
from node.execution.host.shared_rate import qualify_rate_key
from node.service import ServiceHost
from node.services.resources.limits import MEMORY, NODE_CONCURRENCY
from node.services.resources.permits import KEY_CONCURRENCY, PermitQueue, SharedPermits
from node.services.resources.rates import RATES, SharedRates, TokenSchedule


class ListNodeResources(Call[list[ResourceUse]], name="resources.use"):
    """Any node -> all nodes: list the limits that you enforce, with their use."""


class KeyLoad(msgspec.Struct):
    """What one node knows of a rate key.

    Attributes:
        backlog: The jobs in its slots that wait for the key.
        task_rate: The `limits.rate` of the next of them.
        used: The requests per second that it has recently granted, as the present or a former coordinator.
        holds_lock: Whether it holds the lock of the key.

    """

    backlog: int = 0
    task_rate: float | None = None
    used: float = 0.0
    holds_lock: bool = False


class ReadKeyLoads(Call[dict[str, KeyLoad]], name="resources.loads"):
    """Any node -> all nodes: report on the rate keys that you hold jobs back for, or grant requests of."""


@dataclass(eq=False, repr=False)
class ResourceStatus:
    tag = "resources"

    host: ServiceHost
    rates: SharedRates
    permits: SharedPermits

    @get("/v1/resources", role="viewer", scope="tenant")
    async def list_resources(self, caller: Caller) -> list[ResourceUse]:
        """List the limits, and how much of each is used.

        To change a limit, give its `setting` to `PUT /v1/config/{key}`. A node that does not answer is left out.
        """
        return await self._list_mesh_resources(ListResources(caller.tenant))

    @handles
    async def _list_mesh_resources(self, call: ListResources) -> list[ResourceUse]:
        answers, loads = await asyncio.gather(
            self.host.ask_live_nodes(ListNodeResources()), self.host.ask_live_nodes(ReadKeyLoads())
        )
        holders = {key: node for node, keys in loads.items() for key, load in (keys or {}).items() if load.holds_lock}
        uses = list(self._list_tenant_usage())
        for node, answer in answers.items():
            # The node that ranks first for a key also lists it while another node holds its lock.
            uses += [use for use in answer or () if use.scope != "target" or holders.get(use.name, node) == node]
        totals = _sum_loads(filter(None, loads.values()))
        self._add_backlogs(uses, totals)
        _set_used_rates(uses, totals)
        uses.sort(key=lambda use: (use.scope, use.name, use.resource, use.node or ""))
        return [use for use in uses if call.tenant in (None, use.tenant)]

    def _add_backlogs(self, uses: list[ResourceUse], loads: dict[str, KeyLoad]) -> None:
        """Give each key its backlog. A key with a backlog is listed even if it has no setting."""
        listed = set()
        for use in uses:
            if use.scope == "target":
                use.backlog = loads.get(use.name, KeyLoad()).backlog
                listed.add(use.name)

        for key, load in loads.items():
            if load.backlog and key not in listed:
                rate = self.host.settings.get(RATES, key) or load.task_rate or 0
                share = self.rates.find_share(key).divide_rate(rate)
                uses.append(
                    ResourceUse("target", key, "rate", load.used, share, RATES.prefix + key, backlog=load.backlog)
                )

    @handles
    async def _read_key_loads(self, _call: ReadKeyLoads) -> dict[str, KeyLoad]:
        loads = {
            key: KeyLoad(used=schedule.measure_rate(read_boottime()), holds_lock=self.rates.holds_lock(key))
            for key, schedule in self.rates.schedules.items()
        }
        queues = self.host.core.scheduler.backlog.rate_queues
        for key, jobs in queues.count_waiting_jobs().items():
            load = loads.setdefault(qualify_rate_key(*key), KeyLoad())
            load.backlog = jobs
            load.task_rate = queues.queues[key].find_task_rate()
        return loads

    @handles
    async def _list_node_resources(self, _call: ListNodeResources) -> list[ResourceUse]:
        return [*self._list_node_usage(), *self._list_key_usage()]

    def _list_tenant_usage(self) -> Iterator[ResourceUse]:
        quotas = self.host.quotas
        for name, policy in quotas.tenants.items():
            if policy.running is not None:
                running = quotas.used[name]["running"]
                yield ResourceUse("tenant", name, "shards", running, policy.running, f"tenants.{name}")

    def _list_node_usage(self) -> Iterator[ResourceUse]:
        node = self.host.config.node.name
        executor = self.host.core.executor
        memory = self.host.memory
        setting = NODE_CONCURRENCY.prefix + node
        yield ResourceUse("node", node, "shards", executor.running_count, executor.concurrency, setting, node)
        yield ResourceUse("node", node, "memory", memory.largest, memory.worker_limit or 0, MEMORY.key, node)
        for scope, limit in memory.limits.items():
            assert scope.kind != "plugin"  # such a scope has no limit
            yield ResourceUse(scope.kind, scope.name, "memory", memory.used.get(scope, 0), limit, scope.setting, node)

    def _list_key_usage(self) -> Iterator[ResourceUse]:
        for key, rate in self.host.settings.get_all_values(RATES).items():
            if self.rates.is_coordinator(key):
                used = self.rates.schedules.get(key, TokenSchedule()).measure_rate(read_boottime())
                share = self.rates.find_share(key).divide_rate(rate)
                yield ResourceUse("target", key, "rate", used, share, RATES.prefix + key)
        for key in self.host.settings.get_all_values(KEY_CONCURRENCY):
            setting = self.permits.find_share(key)
            if setting and self.rates.is_coordinator(key):
                queue = self.permits.permits.get(key, PermitQueue())
                limit = queue.compute_limit(setting)
                name = KEY_CONCURRENCY.prefix + key
                use = ResourceUse("target", key, "permits", len(queue.open), limit, name)
                use.waiting = len(queue.waiting)
                use.holders = queue.holders
                yield use


def _set_used_rates(uses: list[ResourceUse], totals: dict[str, KeyLoad]) -> None:
    """Give each rate key the use of all nodes, because a former coordinator may have granted some recent tokens."""
    for use in uses:
        if use.resource == "rate":
            used = totals[use.name].used if use.name in totals else use.used
            use.used = float(f"{used:.3g}")  # a fixed number of decimals would turn a low rate into 0


def _sum_loads(answers: Iterable[dict[str, KeyLoad]]) -> dict[str, KeyLoad]:
    totals: dict[str, KeyLoad] = {}
    for answer in answers:
        for key, load in answer.items():
            total = totals.setdefault(key, KeyLoad())
            total.backlog += load.backlog
            total.task_rate = total.task_rate or load.task_rate
            total.used += load.used
    return totals
