"""Turns a process into a node. `node.__main__` calls it.

local_node  builds the parts that run tasks; `collect copy` needs no more
app         adds the mesh and the HTTP API
check       checks whether a node could start on this host
systemd     reports readiness and health to systemd
"""
