"""Describes Redis for commands, connections and the web page."""

from collect_node.plugin import System

SYSTEM = System(
    title="Redis",
    ports={"redis": 6379, "rediss": 6379},
    path_title="Database number",
    source="redis",
    other_sources=("redis-list", "redis-stream"),
    sink="redis",
    password_variable="REDISCLI_AUTH",
    icon="layers",
    colour="red",
)
