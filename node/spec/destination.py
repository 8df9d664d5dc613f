"""Says in one line where a sink writes."""

from collections.abc import Mapping
from pathlib import Path

from collect_node.schema.spec import PluginTable, TaskSpec
from node.spec.plugins import split_path
from node.spec.problems import shown

PLACES = (
    "program", "url", "path", "schema", "table", "collection", "exchange", "routing_key", "hash", "list", "stream",
)  # fmt: skip
"""Options of sinks that name a place."""


def destinations(spec: TaskSpec, folders: Mapping[str, str]) -> list[str]:
    """For each sink, the plugin and the places that its options name. `folders`: root name -> absolute path.

    The paths of an isolated task stay relative: a tenant must not learn the folders of the host.
    """
    return [_destination(sink, {} if spec.isolated else folders) for sink in spec.sink]


def _destination(sink: PluginTable, folders: Mapping[str, str]) -> str:
    named = [(name, sink[name]) for name in PLACES if isinstance(sink.get(name), str)]
    places = [_absolute(value, folders) if name == "path" else value for name, value in named]
    return " ".join([sink["plugin"], *(str(shown(place)) for place in places)])


def _absolute(path: str, folders: Mapping[str, str]) -> str:
    root, relative = split_path(path)
    return str(Path(folders[root], relative)) if root in folders and "://" not in path else path
