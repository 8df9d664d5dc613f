"""The kinds of job that a node carries out. `node.job_catalog` says which function handles each.

    job                runs the handler of one job, within its time limit, and sends its last report
    shards             the handler of the jobs that move and publish rows
    handlers           the handlers of all other jobs of the engine
    failures           turns exceptions into error codes and reports
    bundle             reports the successes of many small jobs together
    trial              reads the first records of a source, without a sink
    trial_job          builds the job that `trial` runs
    health_check       repeats the first request of a task, to see whether its server is up
    choices            the options that a source chooses by itself, for `--save` and the task that it writes
    inspection         looks at the streams of a source and at their destinations, before a copy
    sink_changes       takes over, rolls back or cleans up the destinations that an inspection finds
    source_identity    decides when two jobs read the same source, and so share a bookmark
    saved_logs         reads from a sink how far a command has followed a log
    restoring          gives a new task the state that its sink has kept in bookmarks
    omissions          finds the tables, views, indexes and types that a copy lacks
    backlog            counts the unread records of a log of messages
    stale_copies       finds the copies of tables that the source has dropped
    missing_rows       applies `on_delete` to a run with a cursor, by comparing keys
    deleted_keys       remembers the keys that `on_delete` has removed, in case the source has them again
    full_sweeps        checks a full run with `on_delete` against its twin, which fills the table with a cursor
    source_keys        lists the keys of a source, as they are after the transforms
    steps              runs SQL and programs after a run was published
    sink_server        runs a sink for a job on another node
    probe              tests a connection
    source_tables      lists the tables from which a task can choose
    planning           plans a run: its streams and their shards
    restored_source    stops a table whose source has gone back and contradicts the copy
    column_filling     fills the new columns of a source in the rows that were copied before
    earlier_rows       reads rows below the cursor again, for these two
    stream_order       orders the streams of a run by the foreign keys and triggers in its sinks
    stream_starts      the generation and the cursor with which a stream begins
    batch_keys         learns a stream's key from an outside source that declares it only in its batches
    shard_size         how much data makes another shard worth its cost
    small_tasks        lets small tasks read alone, and write together
    open_shapes        what the small tasks of one shape share in a worker
    source_templates   the options of each small task's source, checked by their difference
    gathering          lets the small tasks of batches go on in groups once they have read
    commit_queue       gathers the commits of small runs with equal sinks
    small_runs         stores and publishes a small run with one commit, together with other runs
    small_streams      copies the small tables of a run while it is planned

Within `node.execution`, it may import `host`, `pipeline`, `checks` and `stages`.
"""
