"""What tests with real sockets share: a node's identity and its gate."""

from collections.abc import Iterator
from contextlib import contextmanager

import zmq

from gossip.identity import derive_node_id
from node.mesh.transport.base import SyncContext
from node.mesh.transport.gate import ZapHandler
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
