"""PostgreSQL: its dialect for the source and the sink `sql`, and change data capture.

    system       describes its URLs to commands, connections and the web page
    dialect      implements `plugins.sql.database` with asyncpg
    login        goes on without TLS, but then sends no password in clear text
    session      tells a pooler from a server, and keeps the settings of a session
    descriptions reads the columns and indexes of the tables that are copied
    types        maps PostgreSQL's types to ours, and back
    definitions  reads the columns, views, indexes and constraints of all tables at once
    values       decodes values; wire: reads type modifiers, and the rows of scripts
    pages, copy  read and write rows through COPY
    scratch      creates the tables that last for one transaction
    survey       lists the tables of all schemas
    snapshot     shares a snapshot between sessions

    changes      the source `postgresql-changes`
    slot         keeps the replication slot and the publication
    resume       checks that the log continues at the position of a task
    catalog      notices changes that the log lacks
    followed     keeps the descriptions of the followed tables between two looks at the catalogue
    forms        compares the columns that a table has had with those that it has
    replication  receives the log
    pgoutput     decodes its messages
    transactions turns these into events
    decoders     chooses the columns with which the changes of a table are decoded
    visibility   tells which of its transactions a query sees
    standby      follows it through failovers, and on standbys

May import `plugins.sql`, `plugins.sql.reading`, `plugins.changes`, and `plugins.shared`.
"""
