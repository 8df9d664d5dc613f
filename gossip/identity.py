"""Defines how a node is identified: by its id and its boot.

A node id is the hash of the node's CURVE public key, so no other key can claim it. A boot is a counter that the
node stores and raises at each start. `(node, boot)` names one run of the process; the larger boot always wins.

Invariant: a node never uses a boot twice, even after its data directory was restored from an older copy. A
second run with the same boot would reuse sequence numbers for other facts, and replicas with equal heads would differ
forever. A restored counter is too small, so a boot also has a lower bound that comes from the clock
(`node.security.keys.compute_boot_floor`). If the clock is behind too, other members know the later boot, and the node
stops (`node.runtime.health`).
"""

import hashlib
from typing import NewType

NodeId = NewType("NodeId", str)
Boot = NewType("Boot", int)

NODE_ID_LENGTH = 16


def derive_node_id(public_key: bytes) -> NodeId:
    """Return the node id for a CURVE public key (40 bytes, Z85): 16 lower-case hex digits of its BLAKE2b hash."""
    return NodeId(hashlib.blake2b(public_key, digest_size=NODE_ID_LENGTH // 2).hexdigest())
