"""Describes the sink of a task to its sites, and builds the sink of their own tasks from that description."""

from collect_node.plugin import Sink
from collect_node.schema.sites import Assignment, SinkTraits
from collect_node.schema.spec import PluginTable
from node.spec.effective import deletes_rows
from plugins.registry import PluginRegistry
from plugins.upstream import ALL_FLAGS, BUFFER_PREFIX, MODES


def describe_sink(table: PluginTable, registry: PluginRegistry) -> SinkTraits:
    """Raises Permanent if this node lacks the plugin."""
    plugin = registry.get_sink(table["plugin"])
    writes_files = plugin.locate_output(str(table.get("path"))) is not None
    holds = [plugin.mirrors_changes, plugin.stages_runs, plugin.typed, plugin.upserts_by_default]
    holds += [plugin.flush is not Sink.flush, deletes_rows(table), writes_files]
    flags = [flag for flag, is_set in zip(ALL_FLAGS, holds, strict=True) if is_set]
    return SinkTraits(modes=sorted(plugin.modes), flags=flags, mode=table.get("mode", ""), key=table.get("key", []))


def build_buffer_table(assignment: Assignment) -> PluginTable:
    """Return the only sink of the site's task."""
    sink = assignment.sink
    traits = sorted({*sink.modes, *sink.flags} & {*MODES, *ALL_FLAGS})
    given = {"mode": sink.mode, "key": sink.key}
    return {
        "plugin": BUFFER_PREFIX + "+".join(traits),
        "task": assignment.task,
        "created_ms": assignment.created_ms,
        "generation": assignment.generation,
        **{name: value for name, value in given.items() if value},
    }
