"""A node of the mesh, and the commands.

The mesh, from the network to a running plugin (see docs/internals/mesh.md):

    mesh/       finds the other nodes (zeroconf, gossip), and talks to them (ZeroMQ)
    security/   keys, tokens and the roster of members
    core/       decides, without I/O, which job runs where and when, and who holds a lock
    runtime/    carries out those decisions on the network and the disk
    execution/  runs the jobs: source, transforms and sinks, in worker processes

What a node offers:

    api/        the HTTP server, on which the services declare their operations
    services/   one module or folder for each feature of the HTTP API
    features/   the features that reach through several layers, such as targets and sites
    spec/       checks a task, and says what it means
    config/     node.toml

Below and above these:

    base/       the vocabulary that all folders import: addresses, clocks, logs, problems and calls
    startup/    builds a node from its parts
    commands/   `collect` and its commands; no running node needs them

Three modules join the folders. `service` says what a service is and may use, `job_catalog` which function handles each
kind of job, and `replication_slots` lets services and sites measure and drop the slots of change streams.
"""
