"""Plugins: collectors read sources, transforms change records, sinks write results.

    api        the contract between the node and a plugin
    options    decodes a plugin's options: all errors at once, secrets by name, JSON Schema
    reference  describes options for people
    registry   finds the installed plugins by kind and name
    ordering   compares field values, for range bounds, range steps and cursors
    formats    reads dates and numbers that are not in the standard form
    digits     reads and writes JSON without losing digits of numbers
    selection  chooses the records of a range or after a cursor, and counts the others
    boundary   tracks the rows that the cursor of an incremental run cannot tell apart
    erasure    says which stored records a sink is to delete
    tree       opens files below a root, without following links out of it
    net        decides which network addresses plugins may connect to
    messages   reads a message of a queue as a record
    steps      keeps the batches of a sink until the next commit
    testing    the contract suite for collectors and sinks
    bench      a collector of synthetic records, and a sink that stores nothing
    bridges/   collectors and sinks that run other programs: Singer, Airbyte, JSON lines
    files/     collectors and sinks for CSV, JSON, Parquet and other files
    http/      a collector for REST APIs, and a sink for webhooks
    starter/   the template for `collect plugins new`
    sql/       collectors and a sink for MySQL, MariaDB, PostgreSQL and SQLite
    transforms/  change records on their way from source to sink
    web/       collectors for web sites and feeds
    mongodb/, rabbitmq/, redis/
               collectors and sinks for these three systems

A run has three steps. The collector plans it as shards. Each shard is collected in batches, and the sink commits
the records of a batch together with the shard's position. When all shards are done, the sink publishes the run.

Everything here may import `collect_node.plugin`. Nothing here imports the node. One entry-point line in the package's
metadata names each plugin.
"""
