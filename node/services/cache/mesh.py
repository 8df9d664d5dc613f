"""The last level of the cache: the disks of the nodes of this region.

An ordinary entry is stored on one node, chosen by the hash of its name. A durable entry is stored on the node that
wrote it and on two others. A look-up can ask all nodes for it, so it is still found after new nodes join.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

from gossip.identity import NodeId
from node.calls import Call
from node.problems import Refused
from node.runtime.calls import NoAnswer
from node.service import ServiceHost
from node.services.cache.disk import DiskCache
from sharding.placement import rank_nodes

MAX_DISK_BYTES = 1 << 30
"""Bytes on each node for ordinary entries, and as many for durable ones."""
CALL_TIMEOUT = 5.0
"""Seconds to wait for another node to answer."""


class AccessDisk(Call[dict[str, bytes]], name="cache.ordinary", omit_defaults=True):
    """Any node -> a holder: `read` these names, or `write` these entries. Only the field that is used may be sent."""

    read: Sequence[str] | None = None
    write: dict[str, bytes] | None = None


class AccessDurableDisk(AccessDisk, name="cache.durable"):
    """The same for durable entries."""


class MeshLevel:
    def __init__(self, host: ServiceHost, *, durable: bool) -> None:
        self._host, self._durable = host, durable
        self._call_type = AccessDurableDisk if durable else AccessDisk
        name = "durable" if durable else "ordinary"
        self.disk = DiskCache(host.data / "cache" / f"{name}-1.db", MAX_DISK_BYTES, durable=durable)

    async def get(self, names: Sequence[str]) -> dict[str, bytes]:
        if not self._durable:
            return await self._read_from_nodes(self._assign_nodes(names))
        entries = await self._read_from_nodes({self._host.core.me: names})
        if len(entries) < len(names):
            entries |= await self._read_from_nodes(dict.fromkeys(self._host.core.ownership.get_live_nodes(), names))
        return entries

    async def put(self, entries: Mapping[str, bytes]) -> bool:
        """Store the entries, and return whether any node has stored its part."""
        writes = (
            self._call_node(node, self._call_type(write={name: entries[name] for name in names}))
            for node, names in self._assign_nodes(entries).items()
        )
        return any(answer is not None for answer in await asyncio.gather(*writes))

    def _assign_nodes(self, names: Iterable[str]) -> dict[NodeId, list[str]]:
        core = self._host.core
        others = core.ownership.get_live_nodes() - core.replicator.sync_schedule.far - {core.me}
        holders = defaultdict(list)
        for name in names:
            chosen = (
                [core.me, *rank_nodes(name, others)[:2]] if self._durable else rank_nodes(name, [core.me, *others])[:1]
            )
            for node in chosen:
                holders[node].append(name)
        return holders

    async def _read_from_nodes(self, wanted: Mapping[NodeId, Sequence[str]]) -> dict[str, bytes]:
        reads = (self._call_node(node, self._call_type(read=names)) for node, names in wanted.items())
        return {name: value for answer in await asyncio.gather(*reads) if answer for name, value in answer.items()}

    async def _call_node(self, node: NodeId, call: AccessDisk) -> dict[str, bytes] | None:
        try:
            return await self._host.rpc.call_node(node, call, timeout=CALL_TIMEOUT)
        except (NoAnswer, Refused):
            return None
