"""MySQL and MariaDB: their dialect for the source and the sink `sql`, and change data capture.

    system         describes its URLs to commands, connections and the web page
    dialect        implements `plugins.sql.database` with asyncmy
    driver         creates the connections of asyncmy
    session        decides the settings of a session
    invisible      decides which invisible columns are described
    types          maps their types to ours, and back
    definitions    reads the columns, views, indexes and constraints of all tables at once

    changes        the source `mysql-changes`
    server         checks the settings of the server
    position       names a place in the binary log
    transactions   finds the committed events
    statements     classifies DDL statements
    columns        parses the definition of a column
    forms          applies ALTER TABLE to the columns of a table
    catalog        knows the columns that each table had at a place in the log
    rows           turns rows into changes

    binlog_stream  receives the log
    binlog_events  parses its events
    binlog_rows    decodes its rows, with `binlog_values`, `binlog_json`, `binlog_members` and `binlog_charsets`

May import `plugins.sql`, `plugins.sql.reading`, `plugins.changes`, and `plugins.shared`.
"""
