"""The format of the backup, and how it is read. `node.services.backup` writes it.

    stores   a folder or a bucket, in which each object is created once
    objects  the names and the content of the objects, and their encryption
    replay   the facts at a point in time, and which of them are missing

Each node writes a *series* of numbered objects about the slots that it stewards: first a copy of each slot, then every
new fact with its time. A series begins when the node starts, and at midnight UTC. Every key has one writer, so the
series of all nodes merge like replicas. There is no lock and no leader, and both sides of a partition may write.

The objects hold facts, not the envelopes of the log. An envelope needs all earlier ones of its author, so one lost
object would spoil the rest of the day. With facts, a lost object costs only its own content.

There is no manifest. The encryption reveals damage, and the numbers reveal gaps. Each object names the last objects of
two other nodes, which reveals a truncated series.

A restore goes through the API of a running mesh (`node.core.history`). So an empty mesh, a live mesh and
`collect task move` share one code path, and the tasks are bound to the folders of their new nodes.
"""
