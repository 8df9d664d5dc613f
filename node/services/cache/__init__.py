"""The cache of the plugins, in three levels: this node's memory, Redis if there is one, and the disks of the mesh.

A look-up asks the levels in this order, and copies what it finds into the earlier ones. A level that fails counts as a
miss. The levels see only hashed names and encrypted values, so neither a tenant nor Redis can read or forge an entry.

    service  answers the plugins, and counts hits
    entry    names and encrypts entries
    memory, redis, mesh
             the levels

The levels are not plugins, because the last one needs the calls between nodes, and because all worker processes of a
node share the first one.
"""
