"""The rules that decide which rows a run reads, for the sources of all systems.

    selection     filters records by a range or a cursor, and counts those that it leaves out
    boundary      tracks the rows that have the same value as the cursor of an incremental run
    overlap       finds the rows that have become visible below the cursor
    ties          spares the tables that upsert the unchanged rows at the cursor
    future        recognises cursor values that lie ahead of the source's clock
    snapshots     reads the shards of a full run from one snapshot of the source
    states        the position of a program or a function, which keeps a state of its own
    row_security  makes the rows that PostgreSQL would hide an error

May import `plugins.shared.options` and `plugins.shared.records`.
"""
