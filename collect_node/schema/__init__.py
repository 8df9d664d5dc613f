"""The data that the HTTP API takes and returns. The server, the client, the command line and the TUI share it.

Timestamps are RFC 3339 strings in UTC. Durations and sizes in responses are numbers (seconds, bytes). The
docstrings appear in /openapi.json, so they speak to API users.
"""
