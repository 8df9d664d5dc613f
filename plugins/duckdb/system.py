"""Describes DuckDB for commands, connections and the web page."""

from collect_node.plugin import System

SYSTEM = System(
    title="DuckDB",
    ports={"duckdb": 0},
    example_url="duckdb:shop.duckdb",
    source="sql",
    sink="sql",
    table_option="table",
    probe_options={"table": "probe"},
    source_summary="Tables of a database file",
    sink_summary="A database file for analytics",
    icon="duck",
    colour="amber",
)
