"""What a plugin runs in: how it is created, what it may reach, and where rejected records go.

    loop               shares the event loop between jobs; interrupts jobs that must stop early
    binding            binds the names in a task to the fields of its source; holds back new tables and columns
    letter_masks       removes hidden values from the reason of a dead letter, and from other messages
    checkpoints        encrypts what a sink stores of positions and cursors, if the task hides a field
    records            reads single values and first records of row batches in any form
    dead_letters       collects rejected records and fails a shard that has too many; replays them
    plugin_host        what a process provides for all its jobs
    job_info           the information that is derived from a job and its task alone; it never changes
    prepared           caches the connections and field names that the tasks of a tenant share
    credentials        the connections and secrets that a job has read
    rotation           lets one job at a time spend a single-use token, and keeps its successor
    notices            the warnings, alerts and log lines of a job
    column_uses        tells a source what the sinks and the transforms do with some of its columns
    fallbacks          reports a bug that only makes a job take a slower path
    plugins            creates and initializes the plugins that a task names
    outside_errors     attributes an exception or a hang to the outside plugin that has caused it
    endpoint_source    presents the endpoints of an API as one source with several streams
    one_result         declares the source of a task whose targets are written as one result
    buffer_sink        the sink of a task at a site, which commits into the buffer of its node
    buffer_calls       the calls of that sink to its node
    plugin_context     what a plugin can use: rate limit, counters, named locks
    plugin_calls       the calls that plugins make to their node; the cache and the settings as they see them
    job_calls          the arguments and results of the jobs that belong to no run
    shared_rate        waits for the rate tokens and concurrency permits that tasks share
    row_origins        what a job knows of the origin of an upsert's rows
    running_targets    tells the node for which targets a function is running, in case it crashes
    roots              the folders in which plugins may read and write
    environment        hides the credentials in the environment from the libraries in a worker
    grants             which plugins get an AWS role or the output of a command
    sandbox            what the plugins of an isolated tenant may reach
    programs           the programs that tasks may run
    code_store         the Python code that was sent with tasks
    installer          installs connectors with pip
    secrets            looks up secret values and removes them from texts
    letter_types       keeps the types of the values in a dead letter
    time_zones         chooses the time zones in which a job writes its table
    change_rules       the settings of each table, if the source follows the log of a database

It imports no other folder of `node.execution`.
"""
