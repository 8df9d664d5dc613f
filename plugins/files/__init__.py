"""Sources and sinks for files.

    formats/  the plugins, one for each file format
    reading/  what all file sources share: planning shards, reading them, and resuming from a position
    writing/  what all file sinks share: writing part files, committing, and publishing
    stores/   where files are: in a folder below a root, in an S3 bucket, or at a URL
    outputs   what `collect copy` must know about the output of a sink

A source turns its path into inputs: plain files, compressed files, or members of zip archives. It cuts them into shards
between two records. A sink owns a folder. Each commit adds part files and one commit record to it. Publishing a run
makes the parts of its finished shards visible, and lists them in a manifest.

To add a format, write one module in `formats/`. May import `collect_node.plugin` and the modules directly in `plugins`.
"""
