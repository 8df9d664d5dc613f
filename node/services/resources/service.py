"""Applies the limits that the settings put on nodes."""

from node.config.setting import Setting
from node.schema import Count
from node.service import Host, Service

CONCURRENCY: Setting[int | None] = Setting(
    "limits.concurrency",
    Count,
    None,
    "The most shards that each node runs at once. It cannot exceed `resources.concurrency` of a node.",
)
NODE_CONCURRENCY: Setting[int | None] = Setting(
    "limits.concurrency.*", Count, None, "The most shards that the node with this name runs at once."
)


class Resources(Service):
    settings = (CONCURRENCY, NODE_CONCURRENCY)

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        host.settings.listen("limits.", self._limit_node)

    def _limit_node(self) -> None:
        core, settings = self.host.core, self.host.settings
        most = settings.get(NODE_CONCURRENCY, self.host.config.node.name) or settings.get(CONCURRENCY)
        own = core.config.concurrency if "collect" in self.host.config.node.roles else 0
        core.executor.concurrency = min(most or own, own)
