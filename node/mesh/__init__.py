"""The network side of the mesh: how nodes find each other, and how they talk.

    membership/  finds nodes with mDNS (zeroconf) and seeds, admits them, and runs the SWIM machine of `gossip`
    transport/   carries messages between nodes over ZeroMQ, encrypted with CURVE

The decisions are made without I/O in `gossip`, `sharding`, `state` and `node.core`. docs/internals/mesh.md explains how
the parts fit together.
"""
