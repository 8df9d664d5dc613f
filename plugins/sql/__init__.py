"""Databases as source and sink: MySQL, MariaDB, PostgreSQL, SQLite and DuckDB.

    source       collects tables, views and queries
    sink         writes records and position in one transaction
    mysql_changes
                 follows the changes of a MySQL or MariaDB database
    postgresql_changes
                 follows the changes of a PostgreSQL schema

    connection   the options that they share, and how to connect
    pool         keeps connections to servers open for the next task
    url          parses the URL of a database, and finds its dialect
    database     the interface that source and sink use
    server       deadlines and keepalive for the connections to servers
    duckdb, mysql, postgresql, sqlite
                 the dialects: each implements `database` with its driver, and has an entry point
    duckdb_types, mysql_types, postgresql_types, sqlite_types
                 the tables of each dialect's types, which `declarations` looks up
    duckdb_file, duckdb_session, duckdb_values
                 share a DuckDB file, run transactions on it, and move its values through Arrow
    values       turns values of databases into JSON values

Reading. `relation` describes a table, a view or a query. `shards` cuts it into ranges of its key, `scan` reads a range
page by page in the order that `keyset` defines, and `choice` leaves out the rows that a range or a cursor does not
select. `cursor_boundary` finds the upper bound of an incremental run and the rows at that bound, and `horizon` keeps
the cursor below open transactions. `snapshot` reads a relation without a key.
`consistency` holds the snapshot of a full run, and `postgresql_snapshot` shares it between connections.
`probing` finds the columns whose values need another type than the declared one. `batches` turns pages into batches,
and `tables` into Arrow columns. `postgresql_pages`, `postgresql_values` and `postgresql_wire` read COPY, values and
type modifiers of PostgreSQL.

Writing. `fitting` converts the values of a batch and decides which columns it needs, and `columns` creates and changes
the tables. `postgresql_copy` encodes rows for COPY. `swap` lets a full run write each row once. `writer`
writes the records of a shard, `state` the positions of the shards, and `publish` publishes the rows of a finished run,
which `transfer` moves into the user's tables. `ownership` knows which tables and columns are the task's own, and
`constraints` respects the rules of the user's tables.
`verify` reports which runs and rows the database still has. `group_commit` stores the first runs of small tasks in
shared transactions, and each of them leaves one row of `receipts`.
`sites` decides what a site may write into a table that many sites share.
`single_commit` publishes a run with its only commit. `copies` reads a table back and repairs it, for `collect diff`.

Changes. `change_source` loads the tables of a source that follows a log. `postgresql_slot` keeps the slot and the
publication, `postgresql_catalog` notices changes that the log lacks, `postgresql_replication` receives the log, and
`pgoutput` decodes it. For MySQL, `mysql_server` checks the server, `mysql_position` names a place in its log,
`mysql_transactions` finds the committed events, `mysql_statements` classifies DDL, `mysql_catalog` knows the columns of
each time, and `mysql_rows` makes changes of rows.
 For MySQL and MariaDB, `binlog_stream` receives the log, `binlog_events` parses it, and
`binlog_rows` decodes its rows with `binlog_values`, `binlog_json`, `binlog_members` and `binlog_charsets`.
In the sink, `mirror` commits all tables together, and `net_changes` writes each of them.

The sink keeps its positions in the same database as the user's tables. So a commit is one transaction, and each record
is stored exactly once.

May import the modules directly below `plugins`, `plugins.changes`, and `plugins.files.reading.source` for ranges.
"""
