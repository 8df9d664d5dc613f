"""Real membership on loopback, for tests: one node, and a mesh of several."""

import asyncio
import contextlib
import secrets
import time
from pathlib import Path

from gossip.config import SwimConfig
from gossip.identity import NodeId
from gossip.member import Member, MemberState, Meta
from gossip.versions import PROTOCOL
from node.base.clock import read_boottime
from node.mesh.membership.clone_guard import CloneGuard
from node.mesh.membership.membership import Membership
from node.mesh.membership.swim_driver import MembershipConfig, NodeCredentials
from node.security.join_tokens import JOIN_TOKENS_FILE, JoinTokens
from node.security.keyring import KeyRing
from node.security.keys import ClusterKey, generate_cluster_key, increment_boot, load_cluster_key, load_node_keys
from node.security.roster import ROSTER_FILE, Roster
from tests.node.mesh.transport.kit import open_gated_context
from tests.support.waiting import wait_until


class MembershipNode:
    """One start of the node whose data directory is `home`."""

    def __init__(self, home: Path, cluster: ClusterKey, bind: str = "127.0.0.1:0") -> None:
        home.mkdir(exist_ok=True)
        self.home, self.cluster = home, cluster
        self.keys = load_node_keys(home)
        self.boot = increment_boot(home)
        self.roster = Roster.load(home / ROSTER_FILE)
        self.ring = KeyRing(load_cluster_key(home) or cluster, home)
        self.join_tokens = JoinTokens.load(home / JOIN_TOKENS_FILE, time.time())
        self.changes: list[tuple[NodeId, MemberState | None, MemberState]] = []
        self.conflicts: list[object] = []
        self.guard = CloneGuard(nonce=secrets.randbits(63), boot=self.boot, online_since=read_boottime())
        self._stack = contextlib.ExitStack()
        context = self._stack.enter_context(open_gated_context(self.roster))
        self.membership = Membership(
            context,
            NodeCredentials(
                keys=self.keys,
                boot=self.boot,
                ring=self.ring,
                roster=self.roster,
                join_tokens=self.join_tokens,
                clone_guard=self.guard,
            ),
            MembershipConfig(
                bind=bind,
                bulk="127.0.0.1:1",
                meta=Meta(name=home.name, protocol=PROTOCOL),
                config=SwimConfig.local(),
                data_dir=home,
            ),
            on_change=self._on_change,
            on_conflict=self.conflicts.append,
        )

    @property
    def id(self) -> NodeId:
        return self.keys.id

    def get_peer_state(self, other: "MembershipNode") -> MemberState | None:
        member = self.membership.get_members().get(other.id)
        return member.state if member is not None and member.boot == other.boot else None

    def knows_peer(self, other: "MembershipNode") -> bool:
        return self.get_peer_state(other) is MemberState.ALIVE and other.id in self.roster.keys

    async def stop(self) -> None:
        await self.membership.stop()
        self._stack.close()

    def _on_change(self, member: Member, before: MemberState | None) -> None:
        self.changes.append((member.id, before, member.state))


class MembershipMesh:
    def __init__(self, home: Path) -> None:
        self.home, self.cluster = home, generate_cluster_key()
        self.nodes: dict[str, MembershipNode] = {}

    async def start(self, name: str, bind: str = "127.0.0.1:0", cluster: ClusterKey | None = None) -> MembershipNode:
        node = MembershipNode(self.home / name, cluster or self.cluster, bind)
        self.nodes[name] = node
        await node.membership.start()
        return node

    async def stop(self, *names: str) -> None:
        await asyncio.gather(*(self.nodes.pop(name).stop() for name in names))

    async def start_joined_nodes(self, count: int) -> list[MembershipNode]:
        """Start `count` nodes at once with the first as their seed, and wait until all know each other."""
        nodes = list(await asyncio.gather(*(self.start(f"n{number}") for number in range(count))))
        for node in nodes[1:]:
            node.membership.propose_addresses(nodes[0].membership.join_address)
        await self.wait_until_connected()
        node_ids = {node.id for node in nodes}
        await wait_until(
            lambda: all(node_ids <= {node.id, *(c[0] for c in node.changes)} for node in nodes), "all told"
        )
        return nodes

    async def wait_until_connected(self) -> None:
        """Wait until all nodes see each other alive and have the keys of all."""
        nodes = list(self.nodes.values())
        await wait_until(
            lambda: all(observer.knows_peer(other) for observer in nodes for other in nodes), "a full mesh"
        )
