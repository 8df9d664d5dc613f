"""Describes HTTP APIs for commands, connections and the web page."""

from collect_node.plugin import System

SYSTEM = System(
    title="HTTP API",
    ports={"https": 443, "http": 80},
    scheme_titles={"https": "HTTP", "http": "HTTP"},
    example_url="https://api.example.org/v1",
    source="http",
    sink="http",
    icon="globe",
    colour="violet",
)
