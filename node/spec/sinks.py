"""The sinks of a task: says where each one writes, and splits a task with `sinks` into tasks named NAME.SINK.

After a split each sink has its own position, retries and dead letters, and continues while another one is down. The
price is that each reads the source separately. A task with a list of sinks reads it once, but needs all of them.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from collect_node.client.task_files import list_sink_tasks
from collect_node.schema.spec import MAX_SINKS, PluginTable, TaskSpec
from node.base.systems import find_table_option
from node.spec import streams
from node.spec.model import split_path
from node.spec.problems import SpecProblems, escape_pointer, redact_value
from plugins.catalog.registry import PluginRegistry

DESTINATION_OPTIONS = (
    "program", "url", "path", "schema", "table", "collection", "exchange", "routing_key", "hash", "list", "stream",
)  # fmt: skip
"""Options of sinks that say where they write."""


def split_sinks(table: Any) -> dict[str, Any]:
    """Return the tasks that a task file stands for, each under the JSON pointer of its sink. Raises InvalidSpec."""
    if not isinstance(table, dict) or "sinks" not in table:
        return {"/sink": table}

    problems = SpecProblems()
    name = table.get("name")
    sinks = table["sinks"]
    if not isinstance(name, str):
        problems.add("/name", "a task with 'sinks' needs a name", value=name, remedy='add name = "..."')
    if "sink" in table:
        problems.add("/sink", "a task has either 'sink' or 'sinks'", remedy="remove one of them")
    if not isinstance(sinks, dict) or not 1 <= len(sinks) <= MAX_SINKS:
        problems.add("/sinks", f"must hold 1 to {MAX_SINKS} tables", remedy="add [sinks.NAME] with its plugin")
    problems.raise_if_invalid()

    steps = table["steps"] if isinstance(table.get("steps"), list) else []
    for index, step in enumerate(steps):
        if isinstance(step, dict) and "sink" in step and step["sink"] not in list(sinks):
            problems.add_unknown_word(f"/steps/{index}/sink", "sink", str(step["sink"]), sinks)
    problems.raise_if_invalid()
    return {f"/sinks/{escape_pointer(sink)}": task for sink, task in zip(sinks, list_sink_tasks(table), strict=True)}


def describe_destinations(spec: TaskSpec, folders: Mapping[str, str], registry: PluginRegistry) -> list[str]:
    """Name each sink's plugin and the places in its options. `folders` maps each root to its absolute path.

    The paths of an isolated task stay relative: a tenant must not learn the folders of the host.
    """
    sinks = streams.narrow_spec(spec, None, registry).sink
    source = registry.get_source(spec.source["plugin"])
    as_one = spec.combine_streams or streams.get_stream_label(spec.source, source)
    if not as_one and streams.has_several_streams(spec, source):
        sinks = [streams.add_subfolder(table, registry) for table in sinks]
    return [_describe_destination(sink, {} if spec.isolated else folders) for sink in sinks]


def _describe_destination(sink: PluginTable, folders: Mapping[str, str]) -> str:
    options = dict.fromkeys([*DESTINATION_OPTIONS, find_table_option(sink["plugin"])])
    named = [(name, sink[name]) for name in options if isinstance(sink.get(name), str)]
    places = [_to_absolute_path(value, folders) if name == "path" else value for name, value in named]
    return " ".join([sink["plugin"], *(str(redact_value(place)) for place in places)])


def _to_absolute_path(path: str, folders: Mapping[str, str]) -> str:
    root, relative = split_path(path)
    return str(Path(folders[root], relative)) if root in folders and "://" not in path else path
