"""Stores secrets on all nodes, deletes them, and shows which nodes have them.

routes.py         /v1/secrets
mesh_secrets.py   asks all live nodes

`node.execution.secrets` keeps the values of one node.
"""
