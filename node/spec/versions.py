"""Finds the parts of a task that version 1.0.0 would refuse or run differently.

While a node of that version is a member, it may store, schedule and run any task. So such parts are refused at submit.
"""

import re
from collections.abc import Iterator

from collect_node.schema.spec import PluginTable, TaskSpec
from node.spec import streams
from node.spec.problems import escape_pointer
from plugins.registry import PluginRegistry

_FILE_OPTIONS = ("hive_partitioning",)
_NEW_OPTIONS: dict[str, dict[str, tuple[str, ...]]] = {
    "source": {
        "crawl": ("max_lost_pages", "follow", "store", "items", "jsonld", "table", "detail", "types", "key", "streams"),
        "csv": (*_FILE_OPTIONS, "infer"), "json": (*_FILE_OPTIONS, "types"),
        "jsonl": (*_FILE_OPTIONS, "types"), "lines": _FILE_OPTIONS, "parquet": _FILE_OPTIONS,
        "mongodb": ("timeout",), "mongodb-changes": ("timeout",),
    },
    "sink": {
        "csv": ("compact",), "jsonl": ("compact",), "parquet": ("compact",), "mongodb": ("timeout", "on_delete"),
    },
}  # fmt: skip
_CHANGE_SOURCES = ("postgresql-changes", "mysql-changes", "mongodb-changes")
"""Version 1.0.0 lacks the first, and keeps other positions for the others."""
_PLAIN_WORDS = re.compile(r"boolean|date|instant|integer|json|number|text")
_SQL_WORDS = re.compile(r"(boolean|integer|decimal|number|text|date|time|datetime|timestamp|binary|json)(\(.*)?")
_OLD_TYPE_WORDS = {
    "csv": _PLAIN_WORDS, "fields": _PLAIN_WORDS, "parquet": _PLAIN_WORDS, "sql": _SQL_WORDS, "sqlite": _SQL_WORDS,
    "mongodb": re.compile(r"binary|date|decimal|id|uuid"),
}  # fmt: skip
"""By plugin, in the spelling that the mesh stores."""


def list_new_features(spec: TaskSpec) -> Iterator[str]:
    """Yield the JSON pointer of each setting that version 1.0.0 does not have."""
    given = {"streams": spec.streams, "combine_streams": spec.combine_streams, "expect/consumed": spec.expect.consumed}
    given |= {"after": spec.after, "steps": spec.steps, "diff": spec.diff, "sites": spec.sites is not None}
    yield from (f"/{name}" for name, value in given.items() if value)
    yield from _list_new_options("source", spec.source, "/source")
    if spec.source["plugin"] == "mongodb" and "collection" not in spec.source:
        yield "/source"
    elif spec.source["plugin"] == "crawl" and spec.mode != "full":
        yield "/mode"
    elif spec.source["plugin"] in _CHANGE_SOURCES:
        yield "/source/plugin"
    for index, table in enumerate(spec.transform):
        yield from _list_new_options("transform", table, f"/transform/{index}")
    for pointer, table in _list_sinks(spec):
        yield from _list_new_options("sink", table, pointer)
        if not table.get("key") and table.get("mode") == "upsert":
            yield f"{pointer}/mode"
    if spec.incremental and spec.incremental.lag is not None and not all(table.get("key") for table in spec.sink):
        yield "/incremental/lag"


def find_placeholders(spec: TaskSpec, registry: PluginRegistry) -> dict[str, object]:
    """Return the options of sinks in which version 1.0.0 takes `{stream}` literally: JSON pointer -> value."""
    return {
        f"{pointer}/{escape_pointer(option)}": value
        for pointer, table in _list_sinks(spec)
        for option, value in table.items()
        if streams.has_placeholder({option: value}) and option not in registry.get_sink(table["plugin"]).stream_options
    }


def _list_sinks(spec: TaskSpec) -> list[tuple[str, PluginTable]]:
    return [(f"/sink/{index}" if len(spec.sink) > 1 else "/sink", table) for index, table in enumerate(spec.sink)]


def _list_new_options(role: str, table: PluginTable, pointer: str) -> Iterator[str]:
    plugin = table["plugin"]
    yield from (f"{pointer}/{key}" for key in ("connection", "placement") if key in table)
    yield from (f"{pointer}/{option}" for option in _NEW_OPTIONS.get(role, {}).get(plugin, ()) if option in table)
    if plugin in ("sql", "sqlite", "mysql-changes") and table.get("tls") == "off":
        yield f"{pointer}/tls"
    if words := _OLD_TYPE_WORDS.get(plugin):
        types: dict[str, str] = table.get("types", {})
        for field, word in types.items():
            if not words.fullmatch(word):
                yield f"{pointer}/types/{escape_pointer(field)}"
