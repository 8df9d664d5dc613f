"""What the table formats of data lakes have in common. A format subclasses `LakeTable`, `LakeSink` and `LakeSource`.

    table     what a format supplies: loading a snapshot, committing files, and expiring snapshots
    sink      stages the files of shards, and publishes them
    source    reads one snapshot, file by file
    exact_types  remembers the types that a format stores as another one
    state     the positions and the commits that a task keeps next to its table
    staging   turns batches into Parquet files
    merging   turns staged files into a table commit: upserts, deletes, wider types and compaction
    publishing  decides on the commits of a task, and carries them out exactly once
    pacing    makes changes wait, so that their commits do not fill the bucket
    copies    reads a table back and repairs it

`staging`, `merging`, `publishing` and `copies` import pyarrow, so only workers import them.
docs/internals/sink-state.md defines generation, identity, claim, bookmark and scope.
"""
