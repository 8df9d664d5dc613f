"""Describes PostgreSQL for commands, connections and the web page."""

from collect_node.plugin import System

SYSTEM = System(
    title="PostgreSQL",
    ports={"postgresql": 5432, "postgres": 5432},
    source="sql",
    sink="sql",
    changes="postgresql-changes",
    table_option="table",
    password_variable="PGPASSWORD",
    password_file="~/.pgpass",
    probe_options={"table": "probe"},
    source_summary="Tables, or every change as it happens",
    sink_summary="Creates the tables, and keeps their types",
    icon="elephant",
    colour="blue",
)
