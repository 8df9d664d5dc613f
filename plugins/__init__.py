"""The built-in plugins: sources read records, transforms change them, and sinks store them.

    bridges/     sources and sinks that run other programs: Singer, Airbyte, JSON lines
    caller/      the source and the sink for the data of a Python program, only in `collect copy`
    changes/     change data capture: what the sources for the logs of all databases share
    clickhouse/  a source and a sink for ClickHouse
    credentials/ AWS roles and secrets from commands, which are renewed when they expire
    diff/        compares the rows of a source with their copy in a sink, and repairs them
    encoding/    encodes batches for a sink in another process
    files/       sources and sinks for CSV, JSON, Parquet and text files, in folders, in buckets and at URLs
    http/        a source for REST APIs, and a sink for webhooks
    python/      a source that is a Python function
    sql/         the source and the sink for SQL databases
    duckdb/, mysql/, postgresql/, sqlite/
                 the dialects of `sql`, and change data capture for MySQL and PostgreSQL
    delta/, iceberg/
                 sources and sinks for lake tables; `lakes/` has what they share
    migration/   the record, the watches and the clean-up of `collect migrate`
    structure/   plans, builds and checks the indexes, constraints and sequences of a migration
    sqlalchemy/  a source and a sink for other SQL databases
    web/         sources for web sites and feeds
    kafka/, mongodb/, rabbitmq/, redis/
                 sources and sinks for these four systems
    transforms/  the transforms `fields`, `python` and `schema`
    starter/     the template for `collect plugins new`
    site_buffer  stands for a sink of the main mesh in the task of a site
    no_source    stands for the source of a task of steps alone
    bench        a source of synthetic records, and a sink that stores nothing

The node finds plugins, and learns what they can do, through these modules:

    registry      finds the installed plugins by kind and name
    entry_points  reads the entry points of the installed packages
    extras        the optional libraries, and which of them are installed
    traits        what the node knows about a built-in plugin without importing it
    maturity      marks each plugin and platform as stable, beta or experimental
    capabilities  the capabilities that only built-in plugins have

Any plugin may import those, the functions for asyncio in `concurrency`, the logging of printed lines in
`output_lines`, and the shared folders:

    options/  decodes options, and hides secrets
    network/  allowed addresses, SSH tunnels and TLS
    reading/  ranges, cursors and snapshots
    records/  converts records and values
    tables/   the names and definitions of tables, and the rules of all sinks with tables

The contract that plugins implement is `collect_node.plugin`. Everything here may import it, and nothing here imports
the node. One entry point in `pyproject.toml` names each plugin.
"""
