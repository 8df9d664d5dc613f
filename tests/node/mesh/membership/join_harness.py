"""Drives the server that admits new nodes to a mesh."""

import contextlib

from node.mesh.membership.join_client import JoinResult, join_with_key
from node.mesh.membership.join_server import JoinHooks, JoinRecords, JoinServer
from node.security.join_tokens import JoinTokenRecord, JoinTokens
from node.security.keyring import KeyRing
from node.security.keys import ClusterKey, NodeKeys, generate_cluster_key
from node.security.roster import Roster, RosterEntry
from tests.node.mesh.transport.kit import new_keys, open_gated_context


def make_entry(keys: NodeKeys, boot: int = 1) -> RosterEntry:
    return RosterEntry(public_key=keys.pair.public, boot=boot, name="n", gossip="127.0.0.1:1")


class JoinServerHarness:
    def __init__(self, stack: contextlib.ExitStack) -> None:
        self.keys, self.cluster = new_keys(), generate_cluster_key()
        self.roster = Roster([make_entry(self.keys)])
        self.context = stack.enter_context(open_gated_context(self.roster))
        self.ring, self.join_tokens = KeyRing(self.cluster), JoinTokens()
        book = JoinRecords(self.ring, self.roster, self.join_tokens)
        self.server = JoinServer(self.context, bind="127.0.0.1:0", records=book)
        self.redeemed: list[JoinTokenRecord] = []
        self.saved: list[bytes] = []
        stack.callback(self.server.close)
        self.joined: list[RosterEntry] = []
        self.hooks = JoinHooks(
            me=lambda: make_entry(self.keys),
            on_joined=self.joined.append,
            on_redeemed=self.redeemed.append,
            save=lambda: self.saved.append(self.join_tokens.encode()),
        )
        self.server.start(self.hooks)

    async def receive_hello(self, keys: NodeKeys, boot: int = 1, cluster: ClusterKey | None = None) -> JoinResult:
        """A newcomer says hello here."""
        return await join_with_key(
            self.context,
            self.server.bound_address,
            cluster=cluster or self.cluster,
            pair=keys.pair,
            me=make_entry(keys, boot),
        )
