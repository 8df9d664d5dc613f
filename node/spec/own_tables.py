"""Finds a sink that would write into the tables that its source reads."""

import posixpath
from collections.abc import Callable
from urllib.parse import parse_qs, unquote, urlsplit

from collect_node.schema.connections import ConnectionInfo
from collect_node.schema.spec import PluginTable
from node.spec.model import split_path
from node.spec.streams import PLACEHOLDER

OWN_TABLES = "would write into the tables that the source"
OWN_TABLES_REMEDY = 'choose another database or schema, or other names, such as table = "copy_{stream}"'
_PORTS = {"postgres": 5432, "postgresql": 5432, "mysql": 3306, "mariadb": 3306}


def writes_into_source(
    source: PluginTable, sink: PluginTable, find_connection: Callable[[PluginTable], ConnectionInfo | None]
) -> bool:
    """Compare the addresses of two databases and the names of the tables. An alias of a server is not noticed."""
    read = source.get("table") or source.get("collection") or PLACEHOLDER
    written = str(sink.get("table") or sink.get("collection")).replace(PLACEHOLDER, str(source.get("stream") or read))
    if source.get("query") or written.lower() != read.lower():
        return False
    place = _locate_schema(source, find_connection(source))
    return place == _locate_schema(sink, find_connection(sink)) and (written == read or place[0] == "file")


def _locate_schema(table: PluginTable, connection: ConnectionInfo | None) -> tuple[object, ...]:
    """Return what identifies a schema, whichever user, parameters and defaults its address has."""
    url, schema = connection.url if connection else str(table.get("url", "")), table.get("schema")
    if "://" not in url:
        root, path = split_path(url.partition(":")[2] or str(table.get("path", "")))
        return "file", root, posixpath.normpath(path), schema or "main"
    if (parts := urlsplit(url)).scheme not in _PORTS:
        return url, schema, table.get("connection")
    host, default_port = "127.0.0.1" if parts.hostname == "localhost" else parts.hostname, _PORTS[parts.scheme]
    tunnel = connection.ssh.rpartition("@")[2] if connection and connection.ssh else None
    server = tunnel, host, parts.port or default_port, parse_qs(parts.query).get("socket")
    database = unquote(parts.path.strip("/"))
    if parts.scheme.startswith("postgres"):
        return server, database or parts.username, schema or "public"
    return server, schema or database
