"""Carries calls between nodes of one test. Each message is encoded and decoded on its way."""

from collections.abc import Callable, Mapping

from gossip.identity import NodeId
from node.base.calls import CallHandler
from node.core.protocol import messages
from node.core.protocol.messages import RpcRequest, RpcResponse
from node.runtime.calls import Rpc


class FakeRpcNetwork:
    """`cut`: nodes that cannot be reached. `silent`: nodes that never get what is sent to them."""

    def __init__(self) -> None:
        self.nodes: dict[NodeId, Rpc] = {}
        self.cut: set[NodeId] = set()
        self.silent: set[NodeId] = set()

    def add_node(self, node: NodeId, operations: Mapping[str, CallHandler]) -> Rpc:
        """A node that answers these operations."""
        rpc = self.nodes[node] = Rpc(node, self.make_sender(node))
        rpc.register_operations(operations)
        return rpc

    def make_sender(self, node: NodeId) -> Callable[[NodeId, RpcRequest | RpcResponse], bool]:
        return lambda to, message: self.send(node, to, messages.encode_message(message))

    def send(self, sender: NodeId, to: NodeId, payload: bytes) -> bool:
        """Only calls arrive. Other messages between nodes are lost."""
        if to in self.cut or to not in self.nodes:
            return False
        message = messages.decode_message(payload)
        if to not in self.silent and isinstance(message, RpcRequest | RpcResponse):
            self.nodes[to].handle_message(sender, message)
        return True
