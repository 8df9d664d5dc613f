"""What the SQL databases share: the source, the sink, and the interface that each dialect implements.

    reading/     the source `sql`, and loading tables for the sources that follow a log
    writing/     the sink `sql`

    connection   the options that source and sink share, and how to connect
    pool         keeps connections to servers open for the next task
    url          parses the URL of a database, and finds its dialect
    identity     finds out whether two addresses name the same database
    catalog      builds the definitions of a database from its catalogue, for the report of a copy
    state_place  decides in which schema the sink keeps its state tables
    database     the interface that source and sink use: a connection with its catalogue, reader, editor and writer
    server       deadlines, keepalive and the queue of statements for the connections to servers
    pipelining   lets several reads share a round trip
    declarations looks up a declaration, such as `numeric(10,2)`, in the type table of a dialect
    tokens       splits the SQL of MySQL and SQLite into tokens, for the binary log and for migrations
    parameters   binds values to the placeholders in a user's query
    coercion     finds values that a column would change without an error
    values       turns values of databases into JSON values
    text_rows    holds rows undecoded, in the text format of COPY
    arrow_pages  turns pages of rows into Arrow tables

Each dialect has its own folder and an entry point: `plugins.postgresql`, `plugins.mysql`, `plugins.sqlite` and
`plugins.duckdb`. They import this folder, and nothing here imports them.

May import `plugins.shared`, and `plugins.changes`.
"""
