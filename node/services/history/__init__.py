"""The throughput of the last 30 days, so that no chart begins empty.

Each node keeps what it has counted itself. The part of a dead node is missing until the node is back.
"""
