"""What all file sinks share. They store each record exactly once, even if a node crashes while it writes.

    sink        the base class: writes batches, commits them, and publishes a finished run
    parts       writes the part files that hold the records, and rewrites them to erase records
    partitions  distributes records over folders by the values of their fields
    commits     keeps the chain of commit records of each shard, and encodes the manifest
    verify      reports which runs and parts a folder still has
    export      reads the published result back, for `collect export`

`plugins.runs` decides which runs the manifest lists.
"""
