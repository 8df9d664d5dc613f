"""Runs jobs: reads sources, writes sinks and reports the results to the core.

A job is one unit of a lease: plan a run, run one shard, or publish a finished run. The core decides which
jobs this node runs. This folder carries them out and knows nothing of slots, leases or other nodes.

Theory of operation. `Runner` runs a job on the event loop if all of its plugins allow that, otherwise in a
worker process. `JobRun` carries out one job; for a shard it drives a `Pipeline`: source -> transforms ->
sinks -> commit. The sinks hold the true position of a shard (see `collect_node.plugin`). After a crash the next
attempt asks the sinks for their positions and continues there. Reports only inform the core: exactly-once
delivery never depends on them.

    runner           starts jobs, here or in a worker process, and delivers their reports
    loop             shares the event loop between jobs; interrupts jobs that must stop early
    job              carries out one job; turns exceptions into error codes
    bundle           runs many small jobs of one shape, without a pipeline for each
    trial            reads the first records of a source, without a sink
    inspection       looks at the streams of a source and at their destinations, before a copy
    diff_job         plans the comparison of a task's source with its sinks, and runs its shards; it imports pyarrow
    diff_subject, diff_rows, diff_recheck
                     the state of the compared task; both sides of a stream; which differences last, and their repair
    pipeline         runs one shard: source -> transforms -> sinks -> commit
    steps            runs SQL and programs after a run was published
    transforms       sends its batches through the transforms
    binding          binds the names in a task to the fields of its source; holds back new tables and columns
    shared_names     checks the names that are given for several tables or shards
    letter_masks     removes hidden values from the reason of a dead letter
    change_rules, change_transforms
                     the settings and the transforms of each table, if the source follows the log of a database
    sinks            writes to the sinks of a shard and tracks the position of each
    first_run        lets a sink store the first run of a small task in one step, together with other tasks
    sink_check       checks that a sink and the mesh agree about the earlier runs and the finished shards
    records          gives JSON values to the plugins that are not `typed`
    progress         counts records and reports the progress of a shard
    sink_server      runs a sink for a job on another node
    receiver         writes what a site delivers to the real sink
    dead_letters     collects rejected records and fails a shard that has too many; replays them
    plugins          creates and initializes the plugins that a task names
    plugin_context   what a plugin can use: rate limit, counters, named locks
    plugin_calls     the calls that plugins make to their node; the cache and the settings as they see them
    shared_rate      waits for the rate tokens and concurrency permits that tasks share
    worker_pool      assigns jobs to worker processes, and shares the workers between tenants
    worker_process   the node's end of one worker process
    watchdog         when a worker must be killed for a hang or its memory, and which tasks then run alone
    spawning         starts the process of a worker
    worker           the main program of a worker process
    worker_protocol  the messages between a node and its workers
    roots            the folders in which plugins may read and write
    environment      hides the credentials in the environment from the libraries in a worker
    sandbox          what the plugins of an isolated tenant may reach
    programs         the programs that tasks may run
    installer        installs connectors with pip
    secrets          looks up secret values and removes them from texts

May import `plugins`, `node.core.protocol`, `collect_node.schema`, `node.spec`, `node.remote`,
`node.problems` and `node.clock`.
"""
