"""What all file sinks share. They store each record exactly once, even if a node crashes while it writes.

    sink        the base class: writes batches, commits them, and publishes a finished run
    parts       writes the part files that hold the records
    partitions  distributes records over folders by the values of their fields
    commits     keeps the chain of commit records of each shard, until its run is published
    log         the publish log: the published runs and their files
    manifest    encodes the list of files for other programs, and the pages with older runs
    merging     merges small parts
    escaping    escapes the formulas in a single CSV file, and in an export
    folder      changes the log, and makes the folder show it
    publishing  adds a run to the log
    guests      lets other tasks append to the folder
    receipts    remembers the small guests outside the log
    group_commit  publishes many small tasks as one run
    group_rows  encodes their rows together
    history     writes the changes of a database, with a folder for each table
    erasing     rewrites files to erase records
    scope_list  stores the list of a task's scopes, and erases one
    verify      reports which runs and parts a folder still has
    copies      finds the published files, for `collect diff`
    export      reads the published result back, for `collect task export`

`collect_node._plugin.runs` decides which runs the manifest lists.
docs/internals/sink-state.md defines generation, identity, claim, bookmark and scope.
"""
