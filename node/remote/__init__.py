"""Sinks that run somewhere else than the job that writes to them: on another node, or in a main mesh.

    session_calls   the calls that open a session and carry its bytes
    streams         splits the byte stream of a session into messages; the job's end of a session
    remote_sink     stands for a sink that another node of the mesh runs
    sink_calls      its messages to `node.execution.jobs.sink_server`, which runs the real sink
    deliveries      the messages with which a site delivers its buffer to `node.execution.jobs.receiver`
    buffer_sink     at a site: the sink of an assigned task, which commits into the buffer
    buffer_calls    its calls to the node, which keeps the buffer
    source_calls    the messages with which a comparison in the main mesh reads the source of a site
    site_rules      adds `_site` to a batch, and refuses what a site may not send
    stopped_tables  leaves out the table of a site that the sink refuses
    spool           keeps the rest of a large transaction until its commit has arrived
    pacing          shares a worker's event loop between the sites that deliver to it
    traits          what a site is told about a sink

`node.services.sink_sessions` carries the sessions, and `node.services.site_uplink` keeps and forwards the buffer.

May import `plugins`, `node.core.protocol`, `node.spec`, `node.calls` and `node.problems`.
"""
