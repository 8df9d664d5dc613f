"""Runs jobs: reads sources, writes sinks and reports the results to the core.

A job is one unit of a lease: plan a run, run one shard, or publish a finished run. The core decides which
jobs this node runs. This folder carries them out and knows nothing of slots, leases or other nodes.

Theory of operation. `Runner` hands each job to a worker process. There, a `JobRun` calls the handler that
`node.job_catalog` has for the job's kind. A shard's handler drives a `Pipeline`: source -> stages ->
sinks -> commit. The sinks hold the true position of a shard (see `collect_node.plugin`). After a crash the next
attempt asks the sinks for their positions and continues there. Reports only inform the core: exactly-once
delivery never depends on them.

Each folder imports only those above it:

    host/      what a plugin runs in: its context, its sandbox, secrets and dead letters
    pipeline/  moves the rows of one shard: source -> stages -> sinks -> commit
    checks/    the rules that are checked before a run and before its publication
    stages/    the features of a pipeline, such as transforms and limits
    jobs/      the kinds of job: plan, run a shard, publish, preview
    workers/   runs jobs in worker processes

Two more folders serve the jobs:

    remote/          connects a job to a sink that runs on another node
    row_comparison/  compares two streams of rows, also if they do not fit into memory

May import `plugins`, `collect_node.schema`, `node.base`, `node.core.protocol` and `node.spec`.
"""
