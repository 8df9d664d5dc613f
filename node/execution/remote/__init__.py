"""Sinks that run somewhere else than the job that writes to them: the parts that run in worker processes.

    batches      encodes a batch without loss, and decodes one that is not trusted
    streams      splits the byte stream of a session into messages; the job's end of a session
    remote_sink  stands for a sink that another node of the mesh runs
    sink_server  on that node: runs the real sink
    sink_calls   the messages between these two
    deliveries   the messages with which a site delivers its buffer
    buffer_sink  at a site: the sink of an assigned task, which commits into the buffer
    buffer_calls its calls to the node, which keeps the buffer
    receiver     in the main mesh: writes a delivery to the real sink
    site_rules   adds `_site` to a batch, and refuses what a site may not send
    traits       what a site is told about a sink

`node.services.sessions` carries the sessions, and `node.services.upstream` keeps and forwards the buffer.

May import what `node.execution` may import.
"""
