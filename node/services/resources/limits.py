"""The settings that limit shards and memory, and what they mean for this node."""

from collect_node.schema.spec import Count, Volume
from node.config.setting import Setting, drop_named_value, drop_qualified_value
from node.config.values import MIN_WORKER_MEMORY
from node.execution.workers.watchdog import MemoryScope, ScopeKind
from node.service import ServiceHost

CONCURRENCY: Setting[int | None] = Setting(
    "limits.concurrency",
    Count,
    None,
    "The maximum number of shards that each node runs at once. It cannot exceed the node's `resources.concurrency`.",
    title="Shards per node",
)
NODE_CONCURRENCY: Setting[int | None] = Setting(
    "limits.concurrency.*",
    Count,
    None,
    "The maximum number of shards that the named node runs at once.",
    title="Shards on one node",
)


def _check_min_memory(memory: int) -> None:
    if memory < MIN_WORKER_MEMORY:
        raise ValueError(f'must be at least {MIN_WORKER_MEMORY >> 20} MiB, such as "2GiB"')


MEMORY: Setting[int | None] = Setting(
    "limits.worker_memory",
    Volume,
    None,
    "The memory limit of each worker process. It cannot exceed the node's `resources.worker_memory`.",
    check=_check_min_memory,
    title="Memory per worker",
)


def _declare_memory_setting(kind: ScopeKind, about: str) -> Setting[int | None]:
    return Setting(
        MemoryScope(kind, "*").setting,
        Volume,
        None,
        f"The memory limit {about}.",
        check=_check_min_memory,
        title=f"Memory of a {kind}",
        drop_tenant=drop_named_value if kind == "tenant" else drop_qualified_value,
    )


SHARED_MEMORY: dict[ScopeKind, Setting[int | None]] = {
    "node": _declare_memory_setting("node", "for all workers of the node with this name"),
    "tenant": _declare_memory_setting("tenant", "on each node for all tasks of this tenant"),
    "task": _declare_memory_setting("task", "on each node for the task with this name"),
    "target": _declare_memory_setting("target", "on each node for all tasks with this `rate_key`"),
}
LIMITS = (CONCURRENCY, NODE_CONCURRENCY, MEMORY, *SHARED_MEMORY.values())


def apply_resource_limits(host: ServiceHost) -> None:
    settings = host.settings
    node = host.config.node
    mesh_limit = settings.get(NODE_CONCURRENCY, node.name) or settings.get(CONCURRENCY)
    node_limit = host.core.config.concurrency if "collect" in node.roles else 0
    host.core.executor.concurrency = min(mesh_limit or node_limit, node_limit)
    memory = host.config.resources.worker_memory
    host.memory.worker_limit = min(settings.get(MEMORY) or memory, memory)

    limits = {}
    for kind, setting in SHARED_MEMORY.items():
        for name, limit in settings.get_all_values(setting).items():
            if kind != "node" or name == node.name:
                limits[MemoryScope(kind, name.removeprefix("default:"))] = limit
    host.memory.limits = limits
