"""Describes MongoDB for commands, connections and the web page."""

from collect_node.plugin import System

SYSTEM = System(
    title="MongoDB",
    ports={"mongodb": 27017, "mongodb+srv": 0},
    source="mongodb",
    sink="mongodb",
    changes="mongodb-changes",
    table_option="collection",
    password_variable="MONGODB_PASSWORD",
    source_summary="Collections, or every change as it happens",
    sink_summary="A collection for each table",
    icon="leaf",
    colour="green",
)
