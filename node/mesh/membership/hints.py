"""Tells the operator about other meshes on the network, and that a node with a key file has met no other node.

Both may be intended, and anyone on the network can forge an advert. So hints never change the health of the mesh
or raise an alert, and meshes are never merged automatically: an intruder would join first, and get the secrets later.
"""

import asyncio
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from collect_node.schema.cluster import Concern
from gossip.identity import NodeId
from node.base.clock import read_boottime
from node.base.logs import get_logger
from node.mesh.membership.mdns import MdnsAdvert, MdnsDiscovery
from node.mesh.membership.reachability import ISOLATION_WARNING_DELAY
from node.security.roster import Roster

UPDATE_INTERVAL = 2.0  # seconds
MAX_LISTED_MESHES = 5
MAX_LOGGED_HINTS = 10  # for each start, so that forged adverts cannot fill the log
JOIN_REMEDY = (
    "to form one mesh, run `collect token join` in the mesh that you keep, once for each unused node, and restart "
    "that node with the `collect-node --join TOKEN` that it prints"
)
ALONE_HINT = Concern(
    id="alone",
    what="this node has a key file, but has met no other node",
    remedy="if others are running, restart it with `--seed HOST` of one of them: many networks block discovery by mDNS",
)
_MESH_ID = re.compile(r"[0-9a-f]{16}")
_ADDRESS = re.compile(r"([\w.-]+|\[[0-9a-fA-F:.]+\]):\d{1,5}", re.ASCII)

log = get_logger(__name__)


def describe_meshes(adverts: Iterable[MdnsAdvert]) -> str:
    """Name a few meshes, each with one address. Adverts with any other text than an id and an address are ignored."""
    addresses: dict[str, str] = {}
    for advert in sorted(adverts, key=lambda advert: advert.join):
        if _MESH_ID.fullmatch(advert.mesh) and _ADDRESS.fullmatch(advert.join):
            addresses.setdefault(advert.mesh, advert.join)
    meshes = [f"{address} (mesh {mesh})" for mesh, address in addresses.items()]
    return ", ".join(meshes[:MAX_LISTED_MESHES]) + (", ..." if len(meshes) > MAX_LISTED_MESHES else "")


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkHints:
    """Finds hints about the network for the operator.

    `has_only_key_file`: the node was given a key file, but no address of another node.
    """

    me: NodeId
    mesh_id: str
    roster: Roster
    has_only_key_file: bool

    def list_hints(self, adverts: Iterable[MdnsAdvert], uptime: float) -> Iterator[Concern]:
        peers = {entry.join for entry in self.roster.list_entries() if entry.id != self.me}
        # A member that was killed before it joined this mesh has not withdrawn its former advert.
        foreign = (advert for advert in adverts if advert.mesh != self.mesh_id and advert.join not in peers)
        if meshes := describe_meshes(foreign):
            yield Concern(id="meshes", what=f"other meshes are advertised nearby: {meshes}", remedy=JOIN_REMEDY)
        if self.has_only_key_file and not peers and uptime >= ISOLATION_WARNING_DELAY:
            yield ALONE_HINT

    async def update_forever(self, hints: list[Concern], mdns: MdnsDiscovery | None) -> None:
        """Keep `hints` up to date, and log the new ones."""
        started_at = read_boottime()
        logged: set[str] = set()
        while mdns or self.has_only_key_file:
            await asyncio.sleep(UPDATE_INTERVAL)
            hints[:] = self.list_hints(mdns.adverts.values() if mdns else (), read_boottime() - started_at)
            for hint in hints:
                if hint.what not in logged and len(logged) < MAX_LOGGED_HINTS:
                    logged.add(hint.what)
                    log.info(hint.what, remedy=hint.remedy)
