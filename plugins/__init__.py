"""Plugins: sources read records, transforms change them, sinks write results.

    option_decoding
               decodes a plugin's options: all errors at once, secrets by name, JSON Schema
    reference  describes options for people
    registry   finds the installed plugins by kind and name
    formats    reads dates and numbers that are not in the standard form
    selection  chooses the records of a range or after a cursor, and counts the others
    boundary   tracks the rows that the cursor of an incremental run cannot tell apart
    net        decides which network addresses plugins may connect to
    messages   reads a message of a queue as a record
    steps      keeps the batches of a sink until the next commit
    bench      a source of synthetic records, and a sink that stores nothing
    bridges/   sources and sinks that run other programs: Singer, Airbyte, JSON lines
    files/     sources and sinks for CSV, JSON, Parquet and other files
    http/      a source for REST APIs, and a sink for webhooks
    starter/   the template for `collect plugins new`
    sql/       sources and a sink for MySQL, MariaDB, PostgreSQL and SQLite
    transforms/  change records on their way from source to sink
    web/       sources for web sites and feeds
    mongodb/, rabbitmq/, redis/
               sources and sinks for these three systems

A run has three steps. The source plans it as shards. Each shard is collected in batches, and the sink commits
the records of a batch together with the shard's position. When all shards are done, the sink publishes the run.

Everything here may import `collect_node.plugin`. Nothing here imports the node. One entry-point line in the package's
metadata names each plugin.
"""
