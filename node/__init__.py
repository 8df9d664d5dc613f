"""A node of the mesh, and the commands.

The mesh, from the network to a running plugin (see docs/internals/mesh.md):

    mesh/       finds the other nodes (zeroconf, gossip), and talks to them (ZeroMQ)
    security/   keys, tokens and the roster of members
    core/       decides, without I/O, which job runs where and when, and who holds a lock
    runtime/    carries out those decisions on the network and the disk
    execution/  runs the jobs: source, transforms and sinks, in worker processes
    remote/     connects a job to a sink that runs on another node

What a node offers:

    api/        the HTTP server, on which the services declare their operations
    services/   one module or folder for each feature of the HTTP API
    spec/       checks a task, and says what it means
    config/     node.toml

Features that reach through several layers:

    copy/       `collect copy`: one task on a private node, inside the command
    diff/       compares a source with its copy
    migrate/    moves the database of an application
    targets/    one task that reads many places
    sites/      nodes in other networks, which only dial out
    backup/     the format of backups

The commands:

    cli/        their options and their output
    terminal/   prompts, tables and exit codes
    logins/     the user's own passwords, keys and connections

`local_node` and `app` build a node from its parts.
"""
