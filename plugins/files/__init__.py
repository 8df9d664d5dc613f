"""Files as source and sink.

    csv          collector and sink for CSV
    jsonl        collector and sink for JSON Lines
    json_source  collector for JSON documents
    text         collector for lines of text, such as logs
    parquet      collector and sink for Parquet; parquet_values converts the columns that it reads
    source       what all collectors share: planning shards, resuming from a position
    dialect      how a CSV file is written: the options, and what its first lines show
    csv_reader   reads the records of CSV files
    line_source  what all line-based collectors share
    casts        turns texts into numbers, dates and other types
    places       finds the files of a path, and the members of zip archives
    packing      detects how a file is compressed
    charset      recodes text whose encoding is not based on ASCII
    content      recognises files of another format
    lines        reads whole lines with exact byte offsets
    notes        what earlier runs have read
    shards       how a plan names what a shard reads
    sink         what all sinks share: writing parts, committing, publishing
    parts        files that are being written
    partitions   distributes records over folders by the values of their fields
    commits      the commit chain of each shard
    erasing      takes records out of parts
    manifest     decides which runs are the published result
    verify       reports which runs and parts a folder still has
    store        where sinks write: a folder below a root
    address      what a path names: files below a root, a bucket, a URL
    bucket       finds and reads the files of an S3 bucket
    bucket_store where sinks write in a bucket
    web          reads a file at a URL
    ranged       reads a remote file in blocks

Reading. `places` turns a path into units: plain files, compressed files, zip members. `source` cuts units into shards
between records. The first batch of a shard starts at the position to resume from; None is the start of the shard.

Writing. A sink owns a folder. Each commit creates one part file and one commit record. Publishing makes the parts of
finished shards visible and lists them in a manifest.

May import the loose modules of `plugins`.
"""
