"""Finds a sink that would write into the tables that its source reads."""

import posixpath
import re
from collections.abc import Callable
from urllib.parse import parse_qs, unquote, urlsplit

from collect_node.schema.connections import ConnectionInfo
from collect_node.schema.spec import PluginTable
from node.spec.model import split_path
from node.spec.streams import PLACEHOLDER

OWN_TABLES = "would write into the tables that the source"
OWN_TABLES_REMEDY = 'choose another database or schema, or other names, such as table = "copy_{stream}"'
_PORTS = {"postgres": 5432, "postgresql": 5432, "mysql": 3306, "mariadb": 3306}
_PARENTHESES = re.compile(r"(\w*)\s*\(([^()]*)\)")
_BEFORE_ROWS = ("", "from", "join", "lateral", "as", "materialized", "union", "all", "distinct", "except", "intersect")
"""The words before a subquery that gives the rows of the result. "": a comma or another parenthesis."""
_QUERY_TABLE = re.compile(r"""\b(?:from|join)\s+(?:["`]?(\w+)["`]?\.)?["`]?(\w+)""", re.IGNORECASE)


def writes_into_source(
    source: PluginTable, sink: PluginTable, find_connection: Callable[[PluginTable], ConnectionInfo | None]
) -> bool:
    """Compare the addresses of two databases and the names of the tables. Only a run notices an alias of a server."""
    read = source.get("table") or source.get("collection") or PLACEHOLDER
    written = str(sink.get("table") or sink.get("collection")).replace(PLACEHOLDER, str(source.get("stream") or read))
    if source.get("query") or written.lower() != read.lower():
        return False
    place = locate_schema(source, find_connection(source))
    return place == locate_schema(sink, find_connection(sink)) and (written == read or place[0] == "file")


def list_namesakes(source: PluginTable, sink: PluginTable) -> list[tuple[str | None, str, str]]:
    """List the tables of an SQL source that have the name of the sink's table, as (schema, name, name in the sink).

    Empty names stand for all tables. Subqueries count in FROM and in WITH. Those in a condition do not, because they
    may look up what the sink already has.
    """
    tables = [(source.get("schema"), source.get("table") or PLACEHOLDER)]
    if query := source.get("query"):
        while _PARENTHESES.search(query):
            query = _PARENTHESES.sub(_unwrap_subquery, query)
        tables = [(schema or None, name) for schema, name in _QUERY_TABLE.findall(query)]
    namesakes = []
    for schema, name in tables:
        written = str(sink["table"]).replace(PLACEHOLDER, source.get("stream") or name)
        if written.lower() == name.lower():
            namesakes.append((schema, name.replace(PLACEHOLDER, ""), written.replace(PLACEHOLDER, "")))
    return namesakes


def _unwrap_subquery(match: re.Match[str]) -> str:
    """Return the text of a subquery that gives rows, and a question mark for any other parentheses."""
    word = match[1]
    before = match.string[: match.start()].rstrip()
    is_operand = word.lower() in ("", "all") and before[-1:] not in ("", ",", "(") and not before[-1].isalnum()
    return f"{word} ? {match[2]} " if word.lower() in _BEFORE_ROWS and not is_operand else f"{word} ? "


def locate_schema(table: PluginTable, connection: ConnectionInfo | None) -> tuple[object, ...]:
    """Return what identifies a schema, whichever user, parameters and defaults its address has."""
    url = connection.url if connection else str(table.get("url", ""))
    schema = table.get("schema")
    if "://" not in url:
        root, path = split_path(url.partition(":")[2] or str(table.get("path", "")))
        return "file", root, posixpath.normpath(path), schema or "main"
    if (parts := urlsplit(url)).scheme not in _PORTS:
        return url, schema, table.get("connection")
    host = "127.0.0.1" if parts.hostname == "localhost" else parts.hostname
    default_port = _PORTS[parts.scheme]
    tunnel = connection.ssh.rpartition("@")[2] if connection and connection.ssh else None
    server = tunnel, host, parts.port or default_port, parse_qs(parts.query).get("socket")
    database = unquote(parts.path.strip("/"))
    if parts.scheme.startswith("postgres"):
        return server, database or parts.username, schema or "public"
    return server, schema or database
