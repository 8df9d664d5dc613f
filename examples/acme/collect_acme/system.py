"""Describes Acme for commands, connections and the web page. It does not import the sink."""

from collect_node.plugin import System

SYSTEM = System(
    title="Acme",
    ports={"acme": 4711},
    sink="acme",
    table_option="table",
    password_variable="ACME_PASSWORD",  # noqa: S106 -- the name of a variable
)
