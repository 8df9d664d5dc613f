"""Describes the sink of a task to its sites, and builds the sink of their own tasks from that description."""

from collect_node.plugin import Sink
from collect_node.schema.sites import Assignment, SinkTraits
from collect_node.schema.spec import PluginTable
from plugins.registry import PluginRegistry
from plugins.upstream import BUFFER_PREFIX, FLAGS, FLUSHES, MODES


def describe_sink(table: PluginTable, registry: PluginRegistry) -> SinkTraits:
    """Raises Permanent if this node lacks the plugin."""
    plugin = registry.get_sink(table["plugin"])
    holds = (plugin.mirrors_changes, plugin.stages_runs, plugin.upserts_by_default, plugin.flush is not Sink.flush)
    flags = [flag for flag, is_set in zip((*FLAGS, FLUSHES), holds, strict=True) if is_set]
    return SinkTraits(modes=sorted(plugin.modes), flags=flags, mode=table.get("mode", ""), key=table.get("key", []))


def build_buffer_table(assignment: Assignment) -> PluginTable:
    """Return the only sink of the site's task."""
    sink = assignment.sink
    traits = sorted({*sink.modes, *sink.flags} & {*MODES, *FLAGS, FLUSHES})
    given = {"mode": sink.mode, "key": sink.key}
    return {
        "plugin": BUFFER_PREFIX + "+".join(traits),
        "task": assignment.task,
        "created_ms": assignment.created_ms,
        "generation": assignment.generation,
        **{name: value for name, value in given.items() if value},
    }
