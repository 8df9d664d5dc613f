"""/v1/plugins: the plugins of this node, and the outside plugins of all live nodes with their versions."""

import asyncio
import contextlib
from collections.abc import Mapping
from dataclasses import dataclass

import msgspec

from gossip.identity import NodeId
from node.api.response import JSON, NDJSON
from node.api.route import get
from node.base.calls import Call, handles
from node.base.problems import Refused, build_not_found
from node.base.systems import describe_installation
from node.runtime.calls import NoAnswer
from node.runtime.mesh_plugins import map_outside_versions
from node.service import ServiceHost
from plugins.catalog.registry import PluginInfo
from plugins.catalog.versions import rank_version

DESCRIBE_TIMEOUT = 2.0
"""Seconds that a node has to describe a plugin. Without its answer, only the name and the versions are listed."""


class DescribePlugin(Call[bytes], name="describe-plugin"):
    """Any node -> a node that has the plugin. Answer: its `PluginInfo` as JSON."""

    kind: str
    name: str


@dataclass(eq=False, repr=False)
class PluginLists:
    tag = "mesh"

    host: ServiceHost

    # A tenant sees the same names and versions in /v1/cluster.
    @get("/v1/plugins", role="viewer", scope="shared", answer_media=(JSON, NDJSON))
    async def list_plugins(self) -> list[PluginInfo]:
        """List the plugins of the mesh, the systems that do not load, and the maturity of services and platforms.

        A plugin that is not part of collect-node has `nodes`, with its version on each live node. If this node lacks
        it, the node with the newest version describes it.
        """
        versions = map_outside_versions(self.host.core)
        own = describe_installation(self.host.registry)
        working = {f"{info.kind}:{info.name}" for info in own if info.error is None}
        foreign = await asyncio.gather(
            *(self._fetch_info(key, versions[key]) for key in versions if key not in working)
        )

        plugins = []
        for info in (*own, *foreign):
            on_nodes = versions.get(f"{info.kind}:{info.name}", {}) if info.error is None else {}
            names = {self.host.node_info[node].name: version for node, version in on_nodes.items()}
            plugins.append(msgspec.structs.replace(info, nodes=names))
        return plugins

    async def _fetch_info(self, key: str, versions: Mapping[NodeId, str]) -> PluginInfo:
        kind, _, name = key.partition(":")
        newest = max(versions, key=lambda node: rank_version(versions[node]))
        with contextlib.suppress(NoAnswer, Refused):  # the node has just stopped, or has lost the plugin
            described = await self.host.rpc.call_node(newest, DescribePlugin(kind, name), timeout=DESCRIBE_TIMEOUT)
            return msgspec.json.decode(described, type=PluginInfo)
        return PluginInfo(kind=kind, name=name, version=versions[newest])

    @handles
    async def _describe_plugin(self, call: DescribePlugin) -> bytes:
        if self.host.registry.find_plugin(call.kind, call.name) is None:
            raise build_not_found(f"this node has no {call.kind} {call.name!r}")
        return msgspec.json.encode(self.host.registry.describe_plugin(call.kind, call.name))
