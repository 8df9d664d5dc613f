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
    sql/         the source and the sink for SQL databases
    duckdb/, mysql/, postgresql/, sqlite/
                 the dialects of `sql`, and change data capture for MySQL and PostgreSQL
    delta/, iceberg/
                 sources and sinks for lake tables; `lakes/` has what they share
    migration/   the record, the watches and the clean-up of `collect migrate`
    structure/   plans, builds and checks the indexes, constraints and sequences of a migration
    tables/      the rules that all sinks with tables share
    sqlalchemy/  a source and a sink for other SQL databases
    web/         sources for web sites and feeds
    kafka/, mongodb/, rabbitmq/, redis/
                 sources and sinks for these four systems
    transforms/  the transforms `fields`, `python` and `schema`
    starter/     the template for `collect plugins new`
    site_buffer  stands for a sink of the main mesh in the task of a site
    bench        a source of synthetic records, and a sink that stores nothing
    apprise_process  sends one alert with Apprise, in a process of its own

The node uses these modules to find and configure any plugin:

    registry         finds the installed plugins by kind and name
    entry_points     reads the entry points of the installed packages
    option_decoding  decodes a plugin's options, reports all errors at once, and resolves secrets
    reference        describes options for `collect plugins show` and for the documentation

Several plugins share these:

    selection  filters records by a range or a cursor, and counts those that it leaves out
    capabilities  the capabilities that only built-in plugins have
    option_kinds  the options whose change never makes a task start over
    snapshots  reads the shards of a full run from one snapshot of the source
    boundary   tracks the rows that have the same value as the cursor of an incremental run
    table_names  qualifies the names of tables with their schemas, and matches them against patterns
    definitions  compares the views, indexes and column types of a copy with those of its source
    mysql_json  spells the numbers in JSON so that MySQL does not round them
    row_security  makes the rows that PostgreSQL would hide an error
    formats    parses dates and numbers that are not in the standard form
    json_batches  converts the values of a batch to their JSON form
    avro       reads Avro records with their schema
    messages   reads a message of a queue as a record, and fills `{field}` in the key of a message
    net        decides which network addresses plugins may connect to
    tunnel     opens connections through an SSH server
    tls        gives the TLS files of a connection to the drivers
    credential_names  decides which names of options, headers and settings hold a credential
    endpoint_errors  says whether the source or the sink has failed
    masking    hides the values of secrets in text

The contract that plugins implement is `collect_node.plugin`. Everything here may import it, and nothing here imports
the node. One entry point in `pyproject.toml` names each plugin.
"""
