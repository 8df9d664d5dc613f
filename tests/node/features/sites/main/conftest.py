from tests.node.running import node

__all__ = ["node"]
