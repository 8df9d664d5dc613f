"""Secrets and named connections. A connection is stored as a secret, so both reach the nodes in the same way.

service           /v1/secrets
connections       /v1/connections
connection_tests  tries a connection from each node
distribution      brings each change to all nodes, including those that join or return later
history           records which changes were concurrent, so that a deletion stays
rotations         keeps the successors of single-use tokens
"""
