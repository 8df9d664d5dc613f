"""Checks against other people's software and data, which they download. `make interop` runs them; CI does not.

Each file `check_NAME.py` is a module of pytest, so a new one joins by its name, and `ONLY=NAME` selects it.

    applications     what `check_applications` needs of an application; each has a module: gitea, mediawiki, synapse
    check_apis       reads the APIs of Gitea, WordPress and MediaWiki, GraphQL and OData, over two days
    check_applications  moves applications into their own PostgreSQL schemas, following only what the command prints
    check_consumers  gives our change events to Flink and Iceberg, through Consumers.java
    check_databases  copies real databases into five kinds of sinks, and into their own empty schemas
    check_debezium   compares our change events with those of Debezium, and mirrors its topics
    check_dlt        loads PostgreSQL through the example step for dlt, and kills that step
    check_migrations follows Wagtail through all its migrations, and counts the tables that are loaded again
    check_spark      lets Spark read our Parquet files and lake tables, and reads those of Spark
    check_sqlalchemy writes JSON into MySQL through SQLAlchemy
    check_windows    installs the wheel in Windows' own Python under Wine, and runs the commands there
    databases        creates these databases as their applications do
    debezium         installs and runs Kafka Connect with Debezium
    downloads        fetches Debian and npm packages, PyPI applications and Maven artifacts, once
    odata            installs and runs an OData service
    oracle           reads a source and its copy with each system's own driver, and compares all values
    spark            installs and runs Spark, with Delta Lake and Iceberg
"""
