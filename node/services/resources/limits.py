"""The settings that limit shards and memory, and what they mean for this node."""

from collect_node.schema.spec import Count, Volume
from node.config.setting import Setting
from node.config.values import LEAST_MEMORY
from node.execution.watchdog import Kind, Scope
from node.service import Host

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


def _memory(kind: Kind, about: str) -> Setting[int | None]:
    return Setting(Scope(kind, "*").setting, Volume, None, f"The most memory {about}.", check=_enough)


SHARED_MEMORY: dict[Kind, Setting[int | None]] = {
    "node": _memory("node", "for all workers of the node with this name"),
    "tenant": _memory("tenant", "on each node for all tasks of this tenant"),
    "task": _memory("task", "on each node for the task with this name"),
    "target": _memory("target", "on each node for all tasks with this `rate_key`"),
}
LIMITS = (CONCURRENCY, NODE_CONCURRENCY, MEMORY, *SHARED_MEMORY.values())


def apply_limits(host: Host) -> None:
    core, settings, node = host.core, host.settings, host.config.node
    most = settings.get(NODE_CONCURRENCY, node.name) or settings.get(CONCURRENCY)
    own = core.config.concurrency if "collect" in node.roles else 0
    core.executor.concurrency = min(most or own, own)
    memory = host.config.resources.worker_memory
    host.memory.of_worker = min(settings.get(MEMORY) or memory, memory)
    host.memory.limits = {
        Scope(kind, name.removeprefix("default:")): limit
        for kind, setting in SHARED_MEMORY.items()
        for name, limit in settings.all(setting).items()
        if kind != "node" or name == node.name
    }
