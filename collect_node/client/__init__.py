"""The client of the HTTP API, used by the command line, the TUI and the tests.

    client       one method per API operation
    alerts       alerts and silences, as the API takes and returns them
    connection   picks a node, tries the next one if it does not answer, reads streams
    sse          encodes and decodes server-sent events

May import `collect_node.schema` and `node.address`.
"""
