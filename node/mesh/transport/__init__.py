"""Carries messages between nodes over authenticated and encrypted connections.

    base.py      `Transport`, the contract of every plane; how a socket is read on an asyncio loop; `Backoff`
    plane.py     a plane over ZeroMQ with CURVE
    names.py     resolves the host names of nodes in the background, and keeps their last addresses
    gate.py      decides which keys may connect; checks at startup that outsiders are refused

Theory of operation. A *plane* carries whole messages between members. It has two ROUTER sockets: one binds and only
receives, the other connects and only sends. So each direction between two nodes has its own connection, and ZAP has
authenticated the sender of every message. Only an application's answer proves delivery: a full queue, an unknown
peer and a partition all look like silence.

A *join socket* (`node.mesh.membership.join_server`) is where a node that is not on the roster yet proves the cluster
key, or redeems a one-time token.

Every bound socket is a CURVE server with an enforced ZAP domain. Domain `mesh` admits keys of the roster. Domain
`join` admits any key, whose owner must then prove that it may join. If the thread of the ZAP handler dies, no new
connection is admitted. A receiver takes the sender's identity from the authenticated key only, never from a
routing id or a message body.

May import: gossip.identity, node.base, node.security, msgspec, zmq.
It does not know what messages mean.
"""
