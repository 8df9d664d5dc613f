"""Decides whether an edit fills an existing copy from another source."""

from collect_node.schema.spec import PluginTable, TaskSpec
from node.spec.connections import extract_identity
from node.spec.effective import drop_operational_options
from node.spec.own_tables import locate_schema
from node.spec.streams import fill_stream_name, get_stream_label
from node.systems import load_systems
from plugins.registry import Registry

_PLACE_OPTIONS = (
    "urls", "program", "config", "database", "query", "params", "body", "parent", "keys", "member", "sheet", "s3",
    "azure", "gcs", "sftp", "catalog",
)  # fmt: skip
"""With the address, the schema and the table, these say where the data is. Other options say how it is read."""


def fills_from_other_source(before: TaskSpec, after: TaskSpec, stream: str, registry: Registry) -> bool:
    """Check whether the spec `after` writes to a copy of this stream, and reads its rows from somewhere else.

    Args:
        before: The spec that has made the copy.
        after: The spec that replaces it.
        stream: The name of a stream of `before`; "" if it has only one.
        registry: Finds the plugins.

    """
    old_name = stream or _get_label(before, registry)
    new_name = _get_label(after, registry) or old_name
    if _is_same_place("source", (before.source, after.source), old_name, registry):
        return False
    return any(
        _is_same_place("sink", (fill_stream_name(old, old_name), fill_stream_name(new, new_name)), "", registry)
        for old in before.sink
        for new in after.sink
    )


def _get_label(spec: TaskSpec, registry: Registry) -> str:
    source = registry.find_source(spec.source["plugin"])
    return "" if source is None else get_stream_label(spec.source, source)


def _is_same_place(role: str, tables: tuple[PluginTable, PluginTable], stream: str, registry: Registry) -> bool:
    """Two connections are compared by their fingerprints, and a connection and a URL by their addresses."""
    are_bound = all("connection_url" in table for table in tables)
    places = []
    for table in tables:
        identity = extract_identity(table) if are_bound else table
        options = drop_operational_options(registry.find_plugin(role, table["plugin"]), identity)
        fingerprint = identity["connection_url"] if are_bound else ""
        places.append((fingerprint, _locate_data(options, stream)))
    return places[0] == places[1]


def _locate_data(table: PluginTable, stream: str) -> object:
    """`stream`: the table that a database reads if its options name none."""
    if "connection_url" in table:  # otherwise only the sites know the connection, and its name is all there is
        table = {name: value for name, value in table.items() if name != "connection"}
    system = load_systems().find_by_plugin(table["plugin"])
    option = system.table_option if system else ""
    name = table.get(option or "table") or table.get("collection") or (stream if option else "")
    selection = [table.get(option) or None for option in _PLACE_OPTIONS]
    return table.get("connection"), locate_schema(table, None), "" if table.get("query") else name, selection
