"""A node of the mesh, and the command line that talks to it.

`local_node` and `app` build a node from its parts. `core` decides, `runtime` carries out, `execution` runs the plugins,
and each folder of `services` is one capability. docs/internals/developing.md follows a task through them.
"""
