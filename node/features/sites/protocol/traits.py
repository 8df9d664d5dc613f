"""Describes the sink of a task to its sites, and builds the sink of their own tasks from that description."""

import msgspec

from collect_node._plugin.traits import SinkTraits
from collect_node.plugin import Flushable, RoutesChanges, WritesFiles
from collect_node.schema.sites import AssignedSink, Assignment
from collect_node.schema.spec import PluginTable
from node.spec.effective import deletes_rows, keeps_rows
from plugins.catalog.capabilities import BUFFER_SINK
from plugins.catalog.registry import PluginRegistry


def describe_sink(table: PluginTable, registry: PluginRegistry) -> AssignedSink:
    """Describe a sink for the sites of its task. Raises Permanent if this node lacks the plugin."""
    return AssignedSink(
        traits=registry.get_sink_traits(table),
        deletes_rows=deletes_rows(table),
        keeps_rows=keeps_rows(table),
        mode=table.get("mode", ""),
        key=table.get("key", []),
    )


def build_buffer_table(assignment: Assignment) -> PluginTable:
    """Return the only sink of the site's task."""
    sink = assignment.sink
    traits = msgspec.json.decode(msgspec.json.encode(_derive_buffer_traits(sink.traits)))  # with lists, as in a file
    given = {"deletes_rows": sink.deletes_rows, "keeps_rows": sink.keeps_rows, "mode": sink.mode, "key": sink.key}
    return {
        "plugin": BUFFER_SINK,
        "site": assignment.site,
        "task": assignment.task,
        "created_ms": assignment.created_ms,
        "generation": assignment.generation,
        "traits": traits,
        **{name: value for name, value in given.items() if value},
    }


def _derive_buffer_traits(sink: SinkTraits) -> SinkTraits:
    """Keep the traits that decide how the source is read. The others are those of the buffer.

    The buffer stores each record once and keeps the streams apart, but it cannot read or erase what it has delivered.
    """
    kept = [capability for capability in (Flushable, WritesFiles) if sink.has(capability)]
    return SinkTraits(
        capabilities=tuple(sorted(capability.__name__ for capability in (*kept, RoutesChanges))),
        is_append_only=sink.is_log,
        modes=sink.modes,
        typed=sink.typed,
        upserts_by_default=sink.upserts_by_default,
        mirrors_changes=sink.mirrors_changes,
        removes_rows=sink.removes_rows,
        stages_runs=sink.stages_runs,
        separates_streams=True,
    )
