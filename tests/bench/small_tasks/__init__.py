"""What a small task costs, and how quickly a busy node answers. `make bench ONLY=small-tasks` runs it.

__main__  the rows of the report, and their limits
lab       the API, the databases, the meshes, and the tasks that use them
meters    measures one load on a fresh mesh, or the plain loop
probe     times requests to a mesh from a process of its own
"""
