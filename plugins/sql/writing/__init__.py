"""Writes into the tables of SQL databases.

The sink keeps its positions in the same database as the user's tables. So a commit is one transaction, and each record
is stored exactly once. docs/internals/sink-state.md shows the state tables, and defines generation, identity, claim,
bookmark and scope.

    sink            the plugin `sql`
    writer          writes the records of a shard
    fitting         converts the values of a batch, and decides which columns it needs
    schema_manager  describes, creates and changes tables
    ownership       records which tables and columns belong to a task
    widening        gives each value one spelling in a guessed column that becomes text
    constraints     respects the constraints of the user's tables
    scopes          decides what a scope may write into a table that many scopes share
    scope_list      stores the list of a task's scopes, and erases one
    state           the tables that hold the positions of the shards
    publish         publishes the rows of a finished run
    transfer, swap  move staged rows into the user's table, or exchange the two tables
    moves           orders the deletes and inserts of several tables, also if their foreign keys form a cycle
    related         publishes the tables of several streams in one transaction
    triggers        undoes or reports what the user's triggers do to copied values
    sequences       advances the user's sequences past the copied values
    group_commit    stores and publishes many small runs in one transaction
    table_runs      merges the rows of the small tasks that share a table
    contents        describes what many tables hold
    table_states    reads and writes the state of many tables or tasks at once
    short_receipts  stores only what the receipt of a task does not share with the table's first one
    mirror          commits all tables of a change stream together
    alterations     renames a mirror and its columns, and drops columns
    net_changes     reduces the changes of a table to the last one for each key, and writes them
    unique_values   lets those changes exchange values under a unique index
    verify          reports which runs and rows the database still has
    newest_rows     remembers the newest rows of a table, to notice that it was restored
    own_rows        deletes the rows whose keys the source of an incremental task no longer has
    read_back       reads a table back and repairs it, for `collect diff`

May import `plugins.sql` and `plugins.sql.reading`, but no dialect.
"""
