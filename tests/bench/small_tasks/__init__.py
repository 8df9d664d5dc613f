"""What a small task costs, and how quickly a busy node answers. `make bench ONLY=small-tasks` runs it.

__main__  the rows of the report, and their limits
against   compares each kind of task with another revision
api       the server that the tasks read
calls     counts the Python calls of a task in real nodes, with the help of `profiling/`
lab       starts the API, the databases, and the meshes, and builds the tasks that use them
meters    measures one load on a fresh mesh, or the plain loop
paced     measures single submits at the pace of an application
workloads measures the real task with other responses, transforms, sources and sinks
probe     times requests to a mesh from a process of its own
"""
