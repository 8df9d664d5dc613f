"""Compares the places of tables: finds a sink that would write into its source, or a copy that gets another source."""

import posixpath
import re
from collections.abc import Callable
from urllib.parse import parse_qs, unquote, urlsplit

from collect_node._plugin.remedies import Phrase
from collect_node._plugin.tables import STREAM_PLACEHOLDER
from collect_node.schema.connections import ConnectionInfo
from collect_node.schema.spec import PluginTable, TaskSpec
from node.base.systems import load_systems
from node.spec.addresses import reads_all_schemas
from node.spec.connections import strip_connection_url
from node.spec.effective import drop_operational_options
from node.spec.model import split_path
from node.spec.stream_sources import build_stream_source
from node.spec.streams import fill_stream_name, get_stream_label
from node.spec.target_templates import MARK
from plugins.catalog.registry import Registry
from plugins.shared.tables.names import ALL_SCHEMAS, DEFAULT_SCHEMAS, split_name

OWN_TABLES = "would write into the tables that the source"
_PORTS = {"postgres": 5432, "postgresql": 5432, "mysql": 3306, "mariadb": 3306}
_PARENTHESES = re.compile(r"(\w*)\s*\(([^()]*)\)")
_BEFORE_ROWS = ("", "from", "join", "lateral", "as", "materialized", "union", "all", "distinct", "except", "intersect")
"""The words that may precede a subquery which gives result rows. "" stands for a comma or another parenthesis."""
_QUERY_TABLE = re.compile(r"""\b(?:from|join)\s+(?:["`]?(\w+)["`]?\.)?["`]?(\w+)""", re.IGNORECASE)
_PLACE_OPTIONS = (
    "urls", "program", "config", "database", "query", "params", "body", "parent", "keys", "member", "sheet", "s3",
    "azure", "gcs", "sftp", "catalog", "function",
)  # fmt: skip
"""The options that say where the data is, besides the address, schema and table. Others say how it is read."""


def explain_own_tables(source: PluginTable) -> str:
    """Return the remedy for a sink that would write into the tables of this source."""
    if reads_all_schemas(source):
        choice = Phrase("one-schema", 'read one schema, such as schema = "public"')
        return f"choose another database, or {choice}, and write into another"
    return 'choose another database or schema, or other names, such as table = "copy_{stream}"'


def writes_into_source(
    source: PluginTable, sink: PluginTable, find_connection: Callable[[PluginTable], ConnectionInfo | None]
) -> bool:
    """Check whether a sink would write into a table that the source reads.

    It compares the addresses of the databases and the names of the tables. Only a run notices an alias of a server.
    """
    if would_read_copies(source, sink):
        everywhere = {"schema": ALL_SCHEMAS}
        places = [_locate_schema(table | everywhere, find_connection(table)) for table in (source, sink)]
        return places[0] == places[1]

    read = source.get("table") or source.get("collection") or STREAM_PLACEHOLDER
    written = str(sink.get("table") or sink.get("collection")).replace(
        STREAM_PLACEHOLDER, str(source.get("stream") or read)
    )

    source, read = _split_table(source, read)
    sink, written = _split_table(sink, written)
    if source.get("query") or written.lower() != read.lower():
        return False
    place = _locate_schema(source, find_connection(source))
    # In a database file, names that differ only in case mean the same table.
    return place == _locate_schema(sink, find_connection(sink)) and (written == read or place[0] == "file")


def would_read_copies(source: PluginTable, sink: PluginTable) -> bool:
    """Check whether a source reads all schemas, and a sink in its database would fill one of them with the copies."""
    is_named_schema = sink.get("schema") not in (None, *DEFAULT_SCHEMAS)
    return reads_all_schemas(source) and (sink.get("table") == STREAM_PLACEHOLDER or is_named_schema)


def _split_table(table: PluginTable, name: str) -> tuple[PluginTable, str]:
    """Return (options, table name). With `schema = "*"`, the schema moves from the qualified name into the options."""
    if table.get("schema") != ALL_SCHEMAS:
        return table, name
    schema, name = split_name(name, "")
    return table | {"schema": schema or None}, name


def list_namesakes(source: PluginTable, sink: PluginTable) -> list[tuple[str | None, str, str]]:
    """List the tables of an SQL source that have the name of the sink's table, as (schema, name, name in the sink).

    Empty names stand for all tables. Subqueries count in FROM and in WITH. Subqueries in a condition do not, because
    they may look up what the sink already has.
    """
    if would_read_copies(source, sink):
        return [(ALL_SCHEMAS, "", "")]
    tables = [(source.get("schema"), source.get("table") or STREAM_PLACEHOLDER)]
    if query := source.get("query"):
        while _PARENTHESES.search(query):
            query = _PARENTHESES.sub(_unwrap_subquery, query)
        tables = [(schema or None, name) for schema, name in _QUERY_TABLE.findall(query)]

    namesakes = []
    for schema, name in tables:
        written = str(sink["table"]).replace(STREAM_PLACEHOLDER, source.get("stream") or name)
        if written.lower() == name.lower():
            namesakes.append((schema, name.replace(STREAM_PLACEHOLDER, ""), written.replace(STREAM_PLACEHOLDER, "")))
    return namesakes


def _unwrap_subquery(match: re.Match[str]) -> str:
    """Return the text of a subquery that gives rows, and a question mark for any other parentheses."""
    word = match[1]
    before = match.string[: match.start()].rstrip()
    is_operand = word.lower() in ("", "all") and before[-1:] not in ("", ",", "(") and not before[-1].isalnum()
    return f"{word} ? {match[2]} " if word.lower() in _BEFORE_ROWS and not is_operand else f"{word} ? "


def _locate_schema(table: PluginTable, connection: ConnectionInfo | None) -> tuple[object, ...]:
    """Return what identifies a schema, whichever user, parameters and defaults its address has."""
    url = connection.url if connection else str(table.get("url", ""))
    schema = table.get("schema")
    if "://" not in url:
        root, path = split_path(url.partition(":")[2] or str(table.get("path", "")))
        return "file", root, posixpath.normpath(path), schema or "main"
    if MARK in url:  # a placeholder for the fields of a target
        return url, schema, table.get("connection")
    parts = urlsplit(url)
    if parts.scheme not in _PORTS:
        return url, schema, table.get("connection")

    listed = [urlsplit(f"//{server}") for server in parts.netloc.rpartition("@")[2].split(",")]
    hosts = frozenset(
        ("127.0.0.1" if server.hostname == "localhost" else server.hostname, server.port or _PORTS[parts.scheme])
        for server in listed
    )
    tunnel = connection.ssh.rpartition("@")[2] if connection and connection.ssh else None
    server = tunnel, hosts, parse_qs(parts.query).get("socket")

    database = unquote(parts.path.strip("/"))
    if parts.scheme.startswith("postgres"):
        return server, database or parts.username, schema or "public"
    return server, schema or database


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
    sources = (build_stream_source(before, old_name), build_stream_source(after, new_name))
    if _is_same_place("source", sources, old_name, registry):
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
    """Check whether two sources, or two sinks, refer to the same data.

    Two connections are compared by their fingerprints, and a connection and a URL by their addresses.
    """
    are_bound = all("connection_url" in table for table in tables)
    places = []
    for table in tables:
        stripped = strip_connection_url(table) if are_bound else table
        options = drop_operational_options(registry.find_plugin(role, table["plugin"]), stripped)
        fingerprint = stripped["connection_url"] if are_bound else ""
        places.append((fingerprint, _locate_data(options, stream)))
    return places[0] == places[1]


def _locate_data(table: PluginTable, stream: str) -> object:
    """Return what identifies the data of a source or sink. `stream` is the table to assume if the options name none."""
    if "connection_url" in table:  # otherwise only the sites know the connection, and its name is all there is
        table = {name: value for name, value in table.items() if name != "connection"}

    system = load_systems().find_by_plugin(table["plugin"])
    option = system.table_option if system else ""
    default_name = stream if option else ""
    name = table.get(option or "table") or table.get("collection") or default_name
    table, name = _split_table(table | ({"schema": ALL_SCHEMAS} if reads_all_schemas(table) else {}), name)

    selection = [table.get(option) or None for option in _PLACE_OPTIONS]
    return table.get("connection"), _locate_schema(table, None), "" if table.get("query") else name, selection
