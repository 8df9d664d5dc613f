"""The throughput of the last 30 days, so that no chart begins empty.

Each node keeps what it has counted itself. A dead node's counts are missing until the node is back.
"""
