"""Finds the other nodes of the mesh, joins them and tracks which of them are alive.

    membership.py    `Membership`, which the rest of the node uses; runs the SWIM driver on its own thread
    swim_driver.py   connects the pure SWIM machine of `gossip` to sockets, timer and disk
    timer.py         a timer that detects its own lateness; the heartbeat of the main loop
    roster_sync.py   keeps roster, shared records and cluster key equal on all members
    enrollment.py    an operator's actions: tokens, revocations, rotation of the cluster key
    bootstrap.py     decides at startup whether to found a mesh, join one, resume or refuse
    founding.py      the marks that let a node with a key file found its mesh
    clones.py        searches for another process with a copy of this node's data directory
    clone_guard.py   decides which of two such processes goes on
    unused.py        lets a node that was never used change its mesh
    hints.py         tells the operator about other meshes on the network
    join_client.py   says hello at other nodes' join sockets
    join_server.py   the join protocol; admits newcomers to the roster
    seeds.py         proposes addresses that the user gave, or that DNS has for a name
    mdns.py          proposes addresses that are advertised on the local network
    own_address.py   chooses the address that this node advertises, and decides when to change it
    reachability.py  warns if this node is alone, or advertises a wrong address

How all members learn of a newcomer. It says hello at one member's join socket. That member sends the newcomer's
public key to all live members at once. The newcomer's own SWIM packets then make it a member everywhere. A member
that hears of a node whose key it lacks asks the others for it. A node whose key a member refuses says hello at that
member's join socket. So one seed is enough, and any number of nodes can start at the same time.

Discovery (`seeds`, `mdns`) only proposes addresses of join sockets. Whether a node is there, and whether it belongs
to this mesh, is proven by keys.

May import: gossip, state.envelope, node.base, node.security, node.mesh.transport, msgspec,
state.storage, collect_node, structlog, zmq, zeroconf, dns.
"""
