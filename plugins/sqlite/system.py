"""Describes SQLite for commands, connections and the web page."""

from collect_node.plugin import System

SYSTEM = System(
    title="SQLite",
    ports={"sqlite": 0},
    example_url="sqlite:shop.db",
    source="sql",
    sink="sql",
    table_option="table",
    probe_options={"table": "probe"},
    source_summary="Tables of a database file",
    sink_summary="A small database file",
    icon="feather",
    colour="blue",
)
