"""Moves the rows of one shard from its source through the transforms into its sinks.

    pipeline           runs one shard: source -> transforms -> sinks -> commit
    transforms         sends its batches through the transforms
    shared_names       checks the names that are given for several tables or shards
    mask_keys          stops a table whose hashes would be made with another key
    sinks              writes to the sinks of a shard and tracks the position of each
    first_run          lets a sink store the first run of a small task in one step, together with other tasks
    sink_check         checks that a sink and the mesh agree about the earlier runs and the finished shards
    versions           leaves out the records that are older than the row with their key
    filtered_rows      finds the rows that have left the filter of an incremental task
    mirror_counts      notices that others have added rows to a mirror, or have emptied it
    mirror_alterations passes schema changes to the sinks that can apply them without a load
    reserved_names     renames the fields whose names the task needs itself
    transform_thread   computes expressions outside the event loop
    stored_rows        reads back what a sink holds
    progress           counts records and reports the progress of a shard
    empty_input        keeps an empty input from replacing rows
    rewinds            notices a source that went back
    cursor_gaps        warns of new columns and parents, whose data lies below the cursor
    change_transforms  the transforms of each table of a change stream
    traced_transforms  tells which record each result was made of, and which key a row has after the transforms

Within `node.execution`, it may import `host`.
"""
