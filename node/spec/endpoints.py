"""Describes in a few words where a task reads and writes, for lists on the web page and in `collect top`."""

import re
from collections.abc import Mapping
from typing import Any

from collect_node.plugin.tables import STREAM_PLACEHOLDER
from collect_node.plurals import format_count
from collect_node.schema.tasks import Task, TaskEndpoint
from node.systems import load_systems
from plugins.shared.tables.names import ALL_SCHEMAS
from plugins.traits import TRAITS

_PLUGIN_TITLES = {
    "crawl": "Website", "csv": "CSV", "delta": "Delta Lake", "exec": "Program", "http": "HTTP", "json": "JSON",
    "jsonl": "JSON Lines", "sql": "SQL", "sqlalchemy": "SQL", "sqlite": "SQLite", "xml": "XML",
}  # fmt: skip
"""Plugins that stand for no single system, and whose usual spelling is more than a capital first letter."""
_PLACE_OPTIONS = ("connection", "url", "urls", "path", "program", "function")
_OBJECT_OPTIONS = (
    "table", "tables", "collection", "collections", "queue", "exchange", "routing_key", "hash", "list", "stream",
    "streams",
)  # fmt: skip
_MAX_NAMES = 3
_URL = re.compile(r"(?P<scheme>[a-z0-9.-]+)[\w+]*://(?:[^/]*@)?(?P<place>[^?#]*)")


def add_endpoints(task: Task) -> None:
    """Fill `source` and `sinks` of the task from its spec. A task of steps alone has neither."""
    if "source" not in task.spec:
        return
    task.source = describe_endpoint(task.spec["source"])
    task.sinks = [describe_sink(sink) for sink in task.spec["sink"]]


def describe_sink(table: Mapping[str, Any]) -> TaskEndpoint:
    """Describe a sink, with its schema before the name of its table."""
    schema = table.get("schema") or ALL_SCHEMAS
    name = table.get("table") or STREAM_PLACEHOLDER
    if schema == ALL_SCHEMAS or name == STREAM_PLACEHOLDER:
        return describe_endpoint(table)
    return describe_endpoint({**table, "table": f"{schema}.{name}"})


def describe_endpoint(table: Mapping[str, Any]) -> TaskEndpoint:
    """Describe a source or sink. The user, password and query of a URL are left out."""
    plugin = table["plugin"]
    system = load_systems().find_by_plugin(plugin)
    object_options = (system.table_option, *_OBJECT_OPTIONS) if system else _OBJECT_OPTIONS
    place = next((text for option in _PLACE_OPTIONS if (text := _format_names(table.get(option), "place"))), "")

    objects = next((text for option in object_options if (text := _format_names(table.get(option), option))), "")
    if not objects and "connection" in table:
        objects = _format_names(table.get("path"), "place").rpartition("/")[2]
    if objects == STREAM_PLACEHOLDER:
        objects = ""
    if not objects:
        schema = _format_names(table.get("schema"), "schema")
        if schema:
            objects = "all schemas" if schema == ALL_SCHEMAS else f"schema {schema}"

    return TaskEndpoint(
        plugin=plugin,
        system=_name_system(table),
        place=place,
        objects=objects or ("query" if table.get("query") else ""),
    )


def _name_system(table: Mapping[str, Any]) -> str:
    """Name the system of a source or sink by the scheme of its URL, or else by its plugin."""
    plugin: str = table["plugin"]
    systems = load_systems()
    url = _URL.match(str(table.get("url")))
    scheme = url["scheme"] if url else ""
    if TRAITS[plugin].has_dialect and str(table.get("path")).endswith(".duckdb"):
        scheme = "duckdb"

    own_system = systems.find_by_plugin(plugin)
    if own_system is not None and scheme:
        system = systems.find_by_scheme(scheme)
        return system.scheme_titles.get(scheme, system.title) if system else scheme.capitalize()
    return _PLUGIN_TITLES.get(plugin) or (own_system.title if own_system else plugin.capitalize())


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
