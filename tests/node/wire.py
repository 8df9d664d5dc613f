"""Carries calls between nodes of one test. Each message is encoded and decoded on its way."""

from collections.abc import Callable, Mapping

from gossip.identity import NodeId
from node.calls import CallHandler
from node.core.protocol import messages
from node.core.protocol.messages import Answer, Call
from node.runtime.calls import Rpc


class Wire:
    """`cut`: nodes that cannot be reached. `silent`: nodes that never get what is sent to them."""

    def __init__(self) -> None:
        self.nodes: dict[NodeId, Rpc] = {}
        self.cut: set[NodeId] = set()
        self.silent: set[NodeId] = set()

    def join(self, node: NodeId, operations: Mapping[str, CallHandler]) -> Rpc:
        """A node that answers these operations."""
        rpc = self.nodes[node] = Rpc(node, self.sender(node))
        rpc.serve(operations)
        return rpc

    def sender(self, node: NodeId) -> Callable[[NodeId, Call | Answer], bool]:
        return lambda to, message: self.send(node, to, messages.encode(message))

    def send(self, sender: NodeId, to: NodeId, payload: bytes) -> bool:
        """Only calls arrive. Other messages between nodes are lost."""
        if to in self.cut or to not in self.nodes:
            return False
        message = messages.decode(payload)
        if to not in self.silent and isinstance(message, Call | Answer):
            self.nodes[to].received(sender, message)
        return True
