"""Reads tables, views and queries of SQL databases.

    source           the plugin `sql`
    change_source    loads the tables of a source that follows a log
    relation         describes a table, a view or a query
    side_effects     makes sure that a query changes nothing
    probing          finds the columns whose values need another type than the declared one
    sizing           decides how many shards a relation is worth
    shards           cuts a relation into ranges of its key
    scan, keyset     read a range page by page, in the order of its key
    keyless_scan     reads a relation that has no key
    key_lookup       reads the rows that have given keys, for `collect diff` and change streams
    row_filter       leaves out the rows that a range or a cursor does not select
    incremental      plans an incremental run, with the next three
    cursor_boundary  finds the upper bound of an incremental run, and the rows at that bound
    overlap_rows     reads the newest cursor values and keys, in the search for late rows
    horizon          keeps the cursor below the values that open transactions may still commit
    new_columns      looks for the values of a new column below the cursor
    snapshot         takes and holds the snapshot of a full run
    batches          turns pages into batches
    small_tables     reads many tables that have few rows to collect, while their run is planned

May import `plugins.sql`, but not `plugins.sql.writing` or a dialect.
"""
