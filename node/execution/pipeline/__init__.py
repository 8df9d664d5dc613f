"""Moves the rows of one shard from its source through the stages into its sinks.

    pipeline           runs one shard: source -> stages -> sinks -> commit
    source             reads its source
    stage              the points at which a feature can take part
    transforms         sends its row batches through the transforms
    shared_transforms  sends the row batches of many small tasks through one instance of each transform
    mask_keys          stops a table whose hashes would be made with another key
    sinks              writes to the sinks of a shard and tracks the position of each
    task_identity      the document with which a task marks a sink as its own
    sink_check         checks that a sink and the mesh agree about the earlier runs and the finished shards
    sink_inputs        gathers what a sink says about a table, for `decide_start`
    sink_conflicts     builds the error messages for the refusals of that decision, with their remedies
    failed_refresh     returns a sink to its state before a refresh that was never published
    lost_rows          goes on after rows of the sink were erased, or its table was restored
    highest_value      finds the highest cursor value in a sink
    other_writers      finds the tasks that need a job's table for themselves, and whether they were deleted
    owner_names        names the other task in the refusal of a sink
    bookmarks          the state that a command leaves in its sink for its next call
    log_identity       what a command that follows a log leaves there instead
    provenance         where the rows of an upsert have come from, and whether `on_delete` may remove them
    delete_holds       holds back the deletes of a run while its source seems incomplete
    merged_keys        finds the keys that two merged tables share
    versions           leaves out the records that are older than the row with their key
    spilled_versions   keeps the versions that do not fit into memory
    reserved_names     renames the fields whose names the task needs itself
    transform_thread   computes expressions outside the event loop
    stored_rows        reads back what a sink holds
    progress           counts records and reports the progress of a shard
    future_times       keeps a time in the future from becoming the cursor, or warns of it
    change_transforms  the transforms of each table of a change stream
    traced_transforms  tells which record each result was made of, and which key a row has after the transforms

docs/internals/sink-state.md defines generation, identity, bookmark and scope.

Within `node.execution`, it may import `host`.
"""
