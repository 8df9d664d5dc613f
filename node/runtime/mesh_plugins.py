"""Knows the outside plugins of the whole mesh: which nodes have which versions, and what the plugins declare."""

from collections.abc import Callable, Mapping
from typing import Any

from collect_node.plugin import Plugin, Sink, Source
from gossip.identity import NodeId
from node.core.machine import Core
from node.core.protocol.messages import NodeInfo
from plugins.catalog.outlines import build_stand_in
from plugins.catalog.registry import BASES, Registry
from plugins.catalog.versions import rank_version


class MeshRegistry(Registry):
    """The plugins of this node, and a stand-in for each one that only other nodes have; see `plugins.catalog.outlines`.

    Use it for decisions about a stored task, so that they are the same on every replica. Never check a task with it.

    Args:
        installed: The plugins of this node.
        get_node_info: Returns what each node last announced. A node that is down still counts.

    """

    def __init__(self, installed: Registry, get_node_info: Callable[[], Mapping[NodeId, NodeInfo]]) -> None:
        super().__init__()
        self._installed = installed
        self._get_node_info = get_node_info
        self._stand_ins: dict[str, tuple[Any, type[Plugin]]] = {}
        """Maps "kind:name" to what was announced, and the class that was built from it."""

    def find_plugin(self, kind: str, name: str) -> type[Plugin] | None:
        """Return the plugin class, or a stand-in for its newest version. Returns None if no node has announced it."""
        return self._installed.find_plugin(kind, name) or self._find_stand_in(kind, f"{kind}:{name}")

    def get(self, kind: str, name: str) -> type[Any]:
        return self.find_plugin(kind, name) or self._installed.get(kind, name)

    def get_source(self, name: str) -> type[Source]:
        return self.get("source", name)  # not cached, because the other nodes may be upgraded

    def get_sink(self, name: str) -> type[Sink]:
        return self.get("sink", name)

    def _find_stand_in(self, kind: str, key: str) -> type[Plugin] | None:
        holders = [info for info in self._get_node_info().values() if key in info.outside_outlines]
        if not holders:
            return None

        newest = max(holders, key=lambda info: rank_version(info.plugins[key]))
        announced = newest.outside_outlines[key], newest.outside_options[key]
        if key not in self._stand_ins or self._stand_ins[key][0] != announced:
            try:
                self._stand_ins[key] = announced, build_stand_in(BASES[kind], *announced)
            except (TypeError, ValueError):  # a plugin of another node must not crash this node's scheduler
                return None
        return self._stand_ins[key][1]


def map_outside_versions(core: Core) -> dict[str, dict[NodeId, str]]:
    """Map "kind:name" of each outside plugin to its version on each live node on which it works."""
    live = core.ownership.get_live_nodes()
    nodes = {node: info for node, info in core.scheduler.node_info.items() if node in live}
    outside = {key for info in nodes.values() for key in info.outside_options}
    return {
        key: {node: info.plugins[key] for node, info in nodes.items() if key in info.plugins} for key in sorted(outside)
    }
