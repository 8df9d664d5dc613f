"""What tests with real sockets share: a node's identity, its gate and its plane."""

import contextlib
from collections.abc import Iterator
from contextlib import contextmanager

import zmq

from gossip.identity import NodeId, derive_node_id
from node.mesh.transport.base import SyncContext
from node.mesh.transport.gate import ZapHandler
from node.mesh.transport.plane import ZmqPlane
from node.security.keys import KeyPair, NodeKeys
from node.security.roster import Roster, RosterEntry


def new_keys() -> NodeKeys:
    public, secret = zmq.curve_keypair()
    return NodeKeys(KeyPair(public, secret), derive_node_id(public))


def make_roster(*members: NodeKeys) -> Roster:
    return Roster(RosterEntry(public_key=keys.pair.public) for keys in members)


@contextmanager
def open_gated_context(roster: Roster) -> Iterator[SyncContext]:
    """A context whose gate admits this roster."""
    context: SyncContext = zmq.Context()
    gate = ZapHandler(context, roster)
    gate.start()
    try:
        yield context
    finally:
        gate.stop()
        context.term()


class PlaneNode:
    """One node with a context, a gate and a plane of its own."""

    def __init__(self, stack: contextlib.ExitStack, keys: NodeKeys, roster: Roster, bind: str = "127.0.0.1:0") -> None:
        self.keys, self.roster = keys, roster
        self.inbox: list[tuple[NodeId, bytes]] = []
        self.refusals: list[NodeId] = []
        self.context = stack.enter_context(open_gated_context(roster))
        self.plane = ZmqPlane(
            self.context, bind=bind, keys=keys, roster=roster, hwm=10, on_refused=self.refusals.append
        )
        stack.callback(self.plane.close)
        self.plane.start(lambda sender, payload: self.inbox.append((sender, payload)))

    def send(self, other: "PlaneNode", payload: bytes) -> bool:
        return self.plane.send(other.keys.id, other.plane.bound_address, payload)
