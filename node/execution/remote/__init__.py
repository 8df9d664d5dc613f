"""Sinks that run on another node than the job that writes to them.

    session_calls   the calls that open a session and carry its bytes
    streams         splits the byte stream of a session into messages; the job's end of a session
    remote_sink     stands for a sink that another node of the mesh runs
    sink_calls      its messages to `node.execution.jobs.sink_server`, which runs the real sink
    deliveries      the messages with which a site delivers its buffer to the main mesh

`node.services.sink_sessions` carries the sessions. `node.features.sites` uses them too.

May import `plugins`, `node.core.protocol`, `node.base.calls` and `node.base.problems`.
"""
