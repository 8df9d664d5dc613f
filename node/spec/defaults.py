"""Chooses the defaults of `overlap`, `catch_up` and `on_partition` that depend on the source and the sinks of a task.

The check of a task stores them in its key `defaults`, apart from the stated values. So a steward needs no plugin to
know them, and a stored task keeps its behaviour until it is applied again.
"""

import msgspec

from collect_node.plugin import Effect, Source
from collect_node.schema.spec import PLAIN_DEFAULTS, PluginTable, TaskDefaults, TaskSpec
from node.spec.days import loads_days
from plugins.catalog.capabilities import BUFFER_SINK
from plugins.catalog.registry import Registry
from plugins.catalog.traits import get_traits


def choose_defaults(spec: TaskSpec, registry: Registry) -> TaskDefaults:
    """Return the defaults of a checked task, for the keys that it does not state."""
    needs_each_run = spec.is_periodic and loads_days(spec, registry)
    continues_cursor = spec.mode == "incremental" and spec.sites is None
    would_deliver_twice = continues_cursor and any(_may_get_rows_twice(spec, table, registry) for table in spec.sink)
    return TaskDefaults(
        overlap="queue" if needs_each_run and spec.overlap is None else None,
        catch_up="all" if needs_each_run and spec.catch_up is None else None,
        on_partition="pause" if would_deliver_twice and spec.on_partition is None else None,
    )


def _may_get_rows_twice(spec: TaskSpec, table: PluginTable, registry: Registry) -> bool:
    """Check whether a sink would take the rows of both sides of a partition.

    A checkpoint protects only within one run. If one side misses a scheduled run, its next one begins at an older
    cursor, and only a key recognises those rows. The position of a change stream is in its sink.
    """
    if table["plugin"] == BUFFER_SINK or get_traits(table).is_synthetic:
        return False
    traits = registry.find_sink_traits(table)
    if traits is None:
        return False
    source = registry.find_plugin("source", str(spec.source["plugin"]))
    captures_changes = source is not None and issubclass(source, Source) and source.captures_changes
    may_append = not (table.get("key") or table.get("mode") == "upsert" or captures_changes)
    return traits.effect is Effect.AT_LEAST_ONCE or (spec.is_recurring and may_append)


def align_defaults(submitted: TaskSpec, stored: TaskSpec) -> TaskSpec:
    """Return a task that is submitted again, without the differences that ask nothing else of the stored task.

    It gets the `defaults` of the stored task. A key may also be stated on one side only, if its value is the plain
    default and the other side behaves accordingly.
    """
    aligned = msgspec.structs.replace(submitted, defaults=stored.defaults)
    for key, plain in PLAIN_DEFAULTS.items():
        values = {getattr(spec, key) or getattr(spec.defaults, key) or plain for spec in (submitted, stored)}
        if values == {plain}:
            setattr(aligned, key, getattr(stored, key))
    return aligned
