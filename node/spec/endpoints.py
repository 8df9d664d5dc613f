"""Describes in a few words where a task reads and writes, for lists on the web page and in `collect top`."""

import re
from collections.abc import Mapping
from typing import Any

from collect_node.plurals import format_count
from collect_node.schema.tasks import Task, TaskEndpoint

SYSTEM_NAMES = {
    "airbyte": "Airbyte", "clickhouse": "ClickHouse", "clickhouses": "ClickHouse", "crawl": "Website", "csv": "CSV",
    "delta": "Delta Lake", "duckdb": "DuckDB", "exec": "Program", "http": "HTTP", "json": "JSON",
    "jsonl": "JSON Lines", "mariadb": "MariaDB", "mongodb": "MongoDB", "mssql": "SQL Server", "mysql": "MySQL",
    "postgres": "PostgreSQL", "postgresql": "PostgreSQL", "rabbitmq": "RabbitMQ", "redis-list": "Redis",
    "redis-stream": "Redis", "sql": "SQL", "sqlalchemy": "SQL", "sqlite": "SQLite", "xml": "XML",
}  # fmt: skip
"""Plugins and URL schemes whose usual spelling is more than a capital first letter."""
_PLACE_OPTIONS = ("connection", "url", "urls", "path", "program")
_OBJECT_OPTIONS = (
    "table", "tables", "collection", "collections", "queue", "exchange", "routing_key", "hash", "list", "stream",
    "streams",
)  # fmt: skip
_MAX_NAMES = 3
_URL = re.compile(r"(?P<scheme>[a-z0-9]+)[\w+]*://(?:[^/]*@)?(?P<place>[^?#]*)")


def add_endpoints(task: Task) -> None:
    """Fill `source` and `sinks` of the task from its spec."""
    task.source = describe_endpoint(task.spec["source"])
    task.sinks = [describe_endpoint(sink) for sink in task.spec["sink"]]


def describe_endpoint(table: Mapping[str, Any]) -> TaskEndpoint:
    """Describe a source or sink. The user, password and query of a URL are left out."""
    plugin, url = table["plugin"], _URL.match(str(table.get("url")))
    system = plugin.removesuffix("-changes")
    if plugin in ("sql", "sqlalchemy"):
        by_path = "duckdb" if str(table.get("path")).endswith(".duckdb") else plugin
        system = url["scheme"] if url else by_path
    place = next((text for option in _PLACE_OPTIONS if (text := _format_names(table.get(option), "place"))), "")
    objects = next((text for option in _OBJECT_OPTIONS if (text := _format_names(table.get(option), option))), "")
    if "connection" in table and (path := _format_names(table.get("path"), "place")):
        objects = objects or path.rpartition("/")[2]
    if objects == "{stream}":
        objects = ""
    if not objects and (schema := _format_names(table.get("schema"), "schema")):
        objects = f"schema {schema}"
    return TaskEndpoint(
        plugin=plugin,
        system=SYSTEM_NAMES.get(system, system.capitalize()),
        place=place,
        objects=objects or ("query" if table.get("query") else ""),
    )


def _format_names(value: object, noun: str) -> str:
    """Format one name or a list of names. Other values, such as references to secrets, give ""."""
    names = [name for name in (value if isinstance(value, list) else [value]) if isinstance(name, str)]
    if len(names) > _MAX_NAMES:
        return format_count(len(names), noun.removesuffix("s"))
    return ", ".join(map(_shorten_url, names))


def _shorten_url(text: str) -> str:
    if (url := _URL.match(text)) is None:
        return text
    is_store = url["scheme"] in ("s3", "gs", "az", "sftp")
    return f"{url['scheme']}://{url['place']}" if is_store else url["place"].rstrip("/")
