"""The built-in plugins: sources read records, transforms change them, and sinks store them.

One folder for each system, or kind of plugin:

    bridges/     sources and sinks that run other programs: Singer, Airbyte, JSON lines
    caller/      the source and the sink for the data of a Python program, only in `collect copy`
    clickhouse/, kafka/, mongodb/, rabbitmq/, redis/
                 sources and sinks for these systems
    delta/, iceberg/
                 sources and sinks for lake tables
    duckdb/, mysql/, postgresql/, sqlite/
                 the dialects of `sql`, and change data capture for MySQL and PostgreSQL
    http/        a source for REST APIs, and a sink for webhooks
    python/      a source that is a Python function
    sqlalchemy/  a source and a sink for other SQL databases
    web/         sources for web sites and feeds
    transforms/  the transforms `fields`, `python` and `schema`
    starter/     the template for `collect plugins new`
    site_buffer  stands for a sink of the main mesh in the task of a site
    no_source    stands for the source of a task of steps alone
    bench        a source of synthetic records, and a sink that stores nothing

The families on which several of them build:

    sql/         the source and the sink for SQL databases, which a dialect completes
    files/       sources and sinks for CSV, JSON, Parquet and text files, in folders, in buckets and at URLs
    lakes/       what the formats of lake tables share
    changes/     change data capture: what the sources for the logs of all databases share

The node finds plugins, and learns what they can do, through `catalog/`. Any plugin may import that, and everything
in `shared/`.

The contract that plugins implement is `collect_node.plugin`. Everything here may import it, and nothing here imports
the node. One entry point in `pyproject.toml` names each plugin.
"""
