"""Targets without a cursor that are written as one result, as if their rows came from a single source.

A scope costs each target a record in the sink, or a folder, and only SQL databases and folders have scopes. With
`targets.one_result`, the task is an ordinary task instead, whose source reads many targets. So it has any sink, one
pipeline for each shard, and dead letters for its failed targets.

    source    plans the shards, and turns the results of targets into batches
    lists     deals the list out to the shards, and keeps each part in the durable cache

The list does not become the start URLs of a crawl. A crawl has a shard for each site, which is too many for a list of
home pages, and APIs and functions would need a second way.

Invariant: a batch has all rows of a target or none, and its position names the target only then.
"""
