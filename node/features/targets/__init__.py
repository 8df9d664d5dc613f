"""Targets: one task that reads many places into one table. Each target is a scope of the sink.

The plan of a run stores the list in the sink, and cuts it into ranges of digests. A shard does for each target of its
range what a steward does for a task: it plans, reads and publishes each table, with the ordinary jobs. The mesh keeps
only counts, so its state does not grow with the list.

    model     the list and the status, as the sink stores them
    lists     reads the list, and renders the task of one target
    trial     chooses the target that a preview reads
    store     reads and writes them
    scope     narrows a job to one target
    jobs      chooses what carries out a job
    planning  reads the list, and cuts it into shards
    versions  decides which targets are due, if the list has their versions
    gone      tells a deleted item from an API that has withdrawn its permission
    shards    runs the targets of a shard, retries them and reports
    queues    decides which target is read next, and when one has failed for good, in both layouts
    waiting   for how long a list waits for a host that is down
    references  finds a target that has worked, and repeats its request as a health check
    readers   reads one target without a sink: for one result, or as a health check
    warnings  merges the warnings of a shard's targets
    moves     decides when a shard tries its failed targets on another host
    runs      one attempt at one target
    tables    plans each table of a target
    starts    describes such a table to `decide_start`, and words the answer
    origins   the digests by which a run notices that a target has another source
    inspection  describes the tables to `collect copy`
    states    what a published table passes on to its next run
    requests  the jobs that list the targets for people, and erase one
    calls     their arguments and results
    following runs all targets of a shard at once, if their source captures changes
    logs      finds the checkpoint of such a target, and describes it to `decide_start`
    replication_slots  counts, measures and drops their replication slots
    one_result  the other layout: targets without a cursor, whose rows have no scopes

The cursor of a target is a bookmark, not a part of its checkpoints, because it must move exactly when a run is
published. No cursor depends on the status, so a lost status only repeats requests.

`node.job_catalog` lists the handlers of these jobs. The engine also imports `one_result.source` and `trial`, inside the
functions that need them. May import `node.execution`.
"""
