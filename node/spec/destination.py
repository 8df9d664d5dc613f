"""Says in one line where a sink writes."""

from collections.abc import Mapping
from pathlib import Path

from node.schema import PluginTable
from node.spec.plugins import split_path
from node.spec.problems import shown

PLACES = (
    "program", "url", "path", "schema", "table", "collection", "exchange", "routing_key", "hash", "list", "stream",
)  # fmt: skip
"""Options of sinks that name a place."""


def destination(sink: PluginTable, folders: Mapping[str, str]) -> str:
    """The plugin and the places that its options name. `folders`: root name -> absolute path."""
    named = [(name, sink[name]) for name in PLACES if isinstance(sink.get(name), str)]
    places = [_absolute(value, folders) if name == "path" else value for name, value in named]
    return " ".join([sink["plugin"], *(str(shown(place)) for place in places)])


def _absolute(path: str, folders: Mapping[str, str]) -> str:
    root, relative = split_path(path)
    return str(Path(folders[root], relative)) if root in folders and "://" not in path else path
