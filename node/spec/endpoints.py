"""Describes in a few words where a task reads and writes, for lists on the web page and in `collect top`."""

import re
from collections.abc import Iterable, Mapping
from typing import Any
from urllib.parse import parse_qsl

from collect_node._plugin.tables import STREAM_PLACEHOLDER
from collect_node.plurals import format_count
from collect_node.schema.spec import TaskSpec
from collect_node.schema.tasks import Task, TaskEndpoint
from node.base.systems import load_systems
from node.spec.masks import hides_values
from plugins.catalog.traits import TRAITS
from plugins.shared.options.credential_names import rate_credential
from plugins.shared.options.url_masks import WEBHOOK_PLUGIN, mask_url_credentials, mask_webhook_url
from plugins.shared.tables.names import ALL_SCHEMAS

_PLUGIN_TITLES = {
    "crawl": "Website", "csv": "CSV", "delta": "Delta Lake", "exec": "Program", "http": "HTTP", "json": "JSON",
    "jsonl": "JSON Lines", "sql": "SQL", "sqlalchemy": "SQL", "sqlite": "SQLite", "xml": "XML",
}  # fmt: skip
"""The titles of the plugins that stand for no single system, and that need more than a capital first letter."""
_ADDRESS_OPTIONS = ("url", "urls", "path", "program", "function")
_PLACE_OPTIONS = ("connection", *_ADDRESS_OPTIONS)
_OBJECT_OPTIONS = (
    "table", "tables", "collection", "collections", "queue", "exchange", "routing_key", "hash", "list", "stream",
    "streams",
)  # fmt: skip
_MAX_NAMES = 3
_URL = re.compile(r"(?P<scheme>[a-z0-9.-]+)[\w+]*://(?:[^/]*@)?(?P<place>[^?#]*)")
_PLAIN_VALUE = re.compile(r"[\w.,: -]{1,15}")
"""A value of a parameter that a label may show, such as an id or a date. A longer one may be a token."""
MAX_LABEL_LENGTH = 200


def build_label(spec: TaskSpec) -> str:
    """Say in a few words what a task fetches, such as "api.example.org/orders?page=7". "" for a task of steps alone.

    Logins and parameters that may be credentials are left out. If the task masks or drops fields, so are the path and
    the query of a request, which may hold the value of such a field.
    """
    source = spec.source
    place = _find_names(source, _ADDRESS_OPTIONS, "place")
    address = str(source.get("url") or source.get("urls") or source.get("path"))
    is_relative_url = "url" in source and "://" not in address
    if is_relative_url or "params" in source or re.search(r"https?://", address):
        place = re.split(r"[?#]", place)[0] + _format_plain_parameters(source)  # a relative URL still has its query
        if hides_values(spec):
            place = re.split(r"[/?]", place)[0] if "://" in address else ""

    parts = (_format_names(source.get("connection"), "place"), place, _find_names(source, _OBJECT_OPTIONS))
    label = " ".join(filter(None, parts))
    if not label and not spec.has_only_steps:
        label = source["plugin"]
    return "".join(filter(str.isprintable, label[:MAX_LABEL_LENGTH]))


def _format_plain_parameters(source: Mapping[str, Any]) -> str:
    """Format the parameters of a request that cannot be credentials, as the query of a URL."""
    pairs: list[tuple[str, object]] = list(parse_qsl(str(source.get("url")).partition("#")[0].partition("?")[2]))
    if isinstance(source.get("params"), dict):
        pairs += source["params"].items()
    query = "&".join(
        f"{name}={value}"
        for name, value in pairs
        if _PLAIN_VALUE.fullmatch(str(value)) and not rate_credential(name, in_request=True)
    )
    return f"?{query}" if query else ""


def add_endpoints(task: Task) -> None:
    """Fill `source` and `sinks` of the task from its spec. A task of steps alone has neither."""
    if "source" not in task.spec:
        return
    task.source = describe_endpoint(task.spec["source"])
    task.sinks = [describe_sink(sink) for sink in task.spec["sink"]]


def describe_sink(table: Mapping[str, Any]) -> TaskEndpoint:
    """Describe a sink, with its schema before the name of its table. The path of a webhook is masked."""
    if table["plugin"] == WEBHOOK_PLUGIN and isinstance(table.get("url"), str):
        return describe_endpoint({**table, "url": mask_webhook_url(table["url"])})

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
    place = _find_names(table, _PLACE_OPTIONS, "place")

    objects = _find_names(table, object_options)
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


def _find_names(table: Mapping[str, Any], options: Iterable[str], noun: str = "") -> str:
    """Format the names in the first of these options that has any. `noun` is used to count them if they are many."""
    texts = (_format_names(table[option], noun or option) for option in options if option in table)
    return next(filter(None, texts), "")


def _format_names(value: object, noun: str) -> str:
    """Format one name or a list of names. Other values, such as references to secrets, give ""."""
    names = [name for name in (value if isinstance(value, list) else [value]) if isinstance(name, str)]
    if len(names) > _MAX_NAMES:
        return format_count(len(names), noun.removesuffix("s"))
    return ", ".join(map(_shorten_url, names))


def _shorten_url(text: str) -> str:
    if (url := _URL.match(text)) is None:
        return mask_url_credentials(text)
    is_store = url["scheme"] in ("s3", "gs", "az", "sftp")
    return f"{url['scheme']}://{url['place']}" if is_store else url["place"].rstrip("/")
