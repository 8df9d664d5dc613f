"""Names the protocol versions that this node speaks, and states the rules for changing a format.

A node announces the newest and the oldest protocol that it speaks in its metadata (`protocol`, `oldest`). Two
nodes speak the smaller of their newest versions. A mesh speaks the smallest among all members that have not left, so a
rolling upgrade switches to the new protocol when the last node has it. A node that a live member cannot
understand has to stop.

Rules for changing a format that is sent or stored:

1.  Add fields at the end, with a default that means the same as their absence. Never remove a field or change
    its type or meaning. Readers ignore fields that they do not know.
2.  A new kind of message (bulk plane, gossip packet or roster) names the protocol that introduced it and is
    sent only to nodes that speak it (`state.replication.messages.ReplicaMessage.since`). Readers skip unknown kinds,
    and still read the rest of the packet.
3.  A new kind of ledger fact is written only when the mesh speaks its protocol (`Core.protocol`). A node that does not
    know the kind logs, relays and hashes its envelopes without reading them, and may lose the fact in a
    compaction.
4.  A new operation between nodes needs no protocol. A node without it answers 501, and the caller reports that.
5.  New fields in data that every node must read (roster entries, gossip claims) go into `Meta`, which is relayed
    verbatim.
6.  The version byte in front of a packet, message or envelope changes only with the framing itself. All nodes
    keep sending the old one until the mesh speaks the new protocol.
7.  Rules 1 and 3 also hold on disk. Any other change raises `node.base.data_directory.FORMAT` or the version in the
    file's header. An older program then refuses the file, says why and changes nothing.

Only neighbouring versions share a mesh. An older node stops when it joins and sees our `oldest`, and so does this node
when it joins a mesh that has one (`node.runtime.stop_conditions`).

A feature that the previous version would mishandle raises `PROTOCOL`, `node.base.data_directory.FORMAT` and
`FORMAT_PROTOCOL`, once for each release. It gets a *gate* that names this protocol; see `node.spec.upgrade_gates`. A
gate expires when `OLDEST_PROTOCOL` reaches its number, and a test then fails until it is deleted.
"""

PROTOCOL = 10
OLDEST_PROTOCOL = 9
