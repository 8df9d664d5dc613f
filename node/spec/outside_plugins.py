"""Compares what a task asks of outside plugins with what a node's versions of them offer.

An *outside plugin* is one that is not part of collect-node. It is upgraded on its own schedule, so the nodes of a mesh
may have different versions of it. Each node therefore announces the names of its options.
"""

from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple

from collect_node.schema.spec import PluginTable, TaskSpec
from node.spec import diff_tasks
from node.spec.connections import CONNECTION_KEYS
from node.spec.stream_sources import list_stream_options
from node.spec.streams import list_all_transforms

RESERVED_KEYS = {
    "source": CONNECTION_KEYS | {"plugin", "placement"},
    "transform": frozenset({"plugin"}),
    "sink": CONNECTION_KEYS | {"plugin", "placement", "key", "mode"},
}
"""For each kind of plugin, the keys of its table that the node reads itself. They are not options of the plugin."""


class PluginReference(NamedTuple):
    """One place at which a task uses a plugin.

    Attributes:
        kind: "source", "transform" or "sink".
        name: The name of the plugin.
        table: The table of the task that holds its options.

    """

    kind: str
    name: str
    table: PluginTable

    @property
    def key(self) -> str:
        """The plugin as "kind:name", which is how nodes announce it."""
        return f"{self.kind}:{self.name}"


def list_plugin_references(spec: TaskSpec) -> list[PluginReference]:
    """List every table of a checked task that holds options of a plugin."""
    references = [PluginReference("source", spec.source["plugin"], spec.source)]
    if spec.streams:
        references += [PluginReference("source", spec.source["plugin"], table) for table in list_stream_options(spec)]
    if spec.targets is not None and spec.targets.source is not None:
        references.append(PluginReference("source", spec.targets.source["plugin"], spec.targets.source))
    references += [PluginReference("sink", table["plugin"], table) for table in spec.sink]
    references += [PluginReference("transform", table["plugin"], table) for table in list_all_transforms(spec)]
    return references


def find_plugin_references(task_file: Any) -> list[PluginReference]:
    """List the tables of a decoded task file that hold options of a plugin. The file need not be valid."""
    if not isinstance(task_file, dict):
        return []

    def get_table(parent: Mapping[str, Any], key: str) -> dict[str, Any]:
        table = parent.get(key)
        return table if isinstance(table, dict) else {}

    def list_tables(value: Any) -> list[PluginTable]:
        return [item for item in (value if isinstance(value, list) else [value]) if isinstance(item, dict)]

    source = get_table(task_file, "source")
    rules = list_tables(list(get_table(task_file, "streams").values()))
    stream_sources = [get_table(rule, "source") | {"plugin": source.get("plugin")} for rule in rules]
    tables = {
        "source": [source, *stream_sources, get_table(get_table(task_file, "targets"), "source")],
        "sink": [
            *list_tables(task_file.get("sink")),
            *list_tables(list(get_table(task_file, "sinks").values())),
            *(get_table(step, "database") for step in list_tables(task_file.get("steps"))),
        ],
        "transform": [table for owner in (task_file, *rules) for table in list_tables(owner.get("transform"))],
    }
    return [
        PluginReference(kind, table["plugin"], table)
        for kind in tables
        for table in tables[kind]
        if isinstance(table.get("plugin"), str)
    ]


def list_unknown_options(reference: PluginReference, known: Collection[str]) -> list[str]:
    """List the options that a task sets, but that one version of the plugin does not have.

    Args:
        reference: The plugin and its table. The table need not be valid.
        known: The options of that version, as `list_option_names` returns them.

    Returns:
        The names of the options. A nested option has a dotted path, such as "tls.verify".

    """
    # The node adds an option to the source of a diff task, and removes it again before the plugin sees it.
    own_keys = RESERVED_KEYS[reference.kind] | {diff_tasks.OPTION}
    options = {key: value for key, value in reference.table.items() if key not in own_keys}
    return sorted(set(_iter_unknown_options(options, "", known)))


def _iter_unknown_options(table: Mapping[str, Any], prefix: str, known: Collection[str]) -> Iterator[str]:
    for key, value in table.items():
        name = f"{prefix}{key}"
        if name not in known:
            yield name
            continue

        # The keys of a table such as `headers` are the user's data. Only an option with declared keys is searched.
        has_declared_keys = any(other.startswith(f"{name}.") for other in known)
        if has_declared_keys:
            for item in value if isinstance(value, list) else [value]:
                if isinstance(item, dict):
                    yield from _iter_unknown_options(item, f"{name}.", known)
