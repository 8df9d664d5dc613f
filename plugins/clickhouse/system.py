"""Describes ClickHouse for commands, connections and the web page."""

from collect_node.plugin import System

SYSTEM = System(
    title="ClickHouse",
    ports={"clickhouse": 8123, "clickhouses": 8443},
    source="clickhouse",
    sink="clickhouse",
    table_option="table",
    password_variable="CLICKHOUSE_PASSWORD",
    source_summary="Tables and views",
    sink_summary="Creates the tables, and keeps their types",
    icon="bars",
    colour="amber",
)
