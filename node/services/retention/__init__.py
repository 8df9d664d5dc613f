"""Deletes what is too old, and erases the records of a person.

    rules    the settings that say how long things are kept
    sweep    goes through the tasks of some slots, and deletes
    sinks    has the sinks of a task delete records, on a node that reaches them
    remains  finds the positions and cursors in which an erased value stays

Each steward sweeps its own slots. Every step may be repeated, so the next sweep finishes an interrupted one.
"""
