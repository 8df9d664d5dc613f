"""Deletes what is too old, and erases the records of a person.

    rules    the settings that say how long things are kept
    sweep    goes through the tasks of some slots, and deletes
    erasure  has the sinks of a task delete records, and finds the positions and cursors in which a value stays
    log_erasure  deletes the log lines that quote an erased value
    support  refuses beforehand what needs a sink to delete records, if it cannot
    service  /v1/retention and /v1/erasures; sweeps every hour

Each steward sweeps its own slots. Every step may be repeated, so the next sweep finishes an interrupted one.
"""
