"""Decides how the tables of a change stream reach the sink, and by which key.

A *mirror* applies each change, and so has the current rows. A *history* appends each change as a row of its own.
"""

import functools
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from collect_node._plugin.changes import ChangeContext, TableRules
from collect_node.plugin import Effect, Flushable, WritesFiles
from collect_node.schema.spec import PluginTable, TaskSpec
from node.core.protocol.jobs import Job
from node.spec import streams
from node.spec.stream_patterns import is_stream_pattern
from plugins.catalog.capabilities import BUFFER_SINK
from plugins.catalog.registry import PluginRegistry

FILE_COMMIT_SECONDS = 5.0
"""Seconds between two commits of a change stream into files. Each writes a file for each table that has changed."""


def choose_change_modes(spec: TaskSpec, registry: PluginRegistry) -> TaskSpec:
    """Return the spec with the mode "upsert" for each sink that states no mode and can hold a mirror."""
    sinks = [
        {"mode": "upsert", **table} if registry.get_sink_traits(table).mirrors_changes else table for table in spec.sink
    ]
    return replace(spec, sink=sinks)


def holds_mirror(spec: TaskSpec, registry: PluginRegistry) -> bool:
    """Check whether all sinks hold a mirror, which applies the inserts, updates and deletes of a change stream."""
    return bool(spec.sink) and all(
        table.get("mode") == "upsert" and registry.get_sink_traits(table).mirrors_changes for table in spec.sink
    )


def can_replay_letters(spec: TaskSpec, registry: PluginRegistry) -> bool:
    """Check whether the dead letters of a change stream may be replayed.

    They may not if a sink upserts or publishes change events, because the old change would then replace a newer row.
    """
    return not any(
        table.get("mode") == "upsert" or registry.get_sink_traits(table).publishes_changes
        for table in choose_change_modes(spec, registry).sink
    )


def publishes_changes(spec: TaskSpec, registry: PluginRegistry) -> bool:
    """Check whether all sinks publish each change as an event, as a message broker does."""
    return bool(spec.sink) and all(registry.get_sink_traits(table).publishes_changes for table in spec.sink)


def locate_change_sink(spec: TaskSpec, table: PluginTable, registry: PluginRegistry) -> PluginTable:
    """Return the options of a sink, with a subfolder for each table if it needs one."""
    if spec.combine_streams or streams.get_stream_label(spec.source, registry.get_source(spec.source["plugin"])):
        return table
    return streams.add_subfolder(table, registry)


def format_owner(task: str, created_ms: int | None, sinks: Sequence[PluginTable]) -> str:
    """Return the `ChangeContext.owner` of a task: the text that identifies it, as in naming its replication slot.

    At a site it is built from the task of the main mesh, so a new computer continues with the replication slot of the
    old one.
    """
    for table in sinks:
        if table["plugin"] == BUFFER_SINK:
            return f"site {table.get('site', '')} {table['task']} {table['created_ms']}"
    return f"{task} {created_ms or ''}"


def reshapes_rows(spec: TaskSpec) -> bool:
    """Check whether a task has a transform, or names a key of its own instead of using the source's."""
    keys = [*(table.get("key") for table in spec.sink), *(rule.key for rule in spec.streams.values())]
    return bool(streams.list_all_transforms(spec) or any(keys))


def build_change_context(job: Job, spec: TaskSpec, registry: PluginRegistry) -> ChangeContext:
    """Build the settings with which the source of a change stream reads its log for this task."""
    sinks = [registry.get_sink_traits(table) for table in spec.sink]
    mirrors = holds_mirror(spec, registry)
    flushes = mirrors and all(sink.has(Flushable) for sink in sinks)  # they take a large transaction in parts
    publishes = publishes_changes(spec, registry)

    file_sinks = [table for table, sink in zip(spec.sink, sinks, strict=True) if sink.has(WritesFiles)]
    files = [locate_change_sink(spec, table, registry) for table in file_sinks]
    # The files of a site are written in the main mesh, so their paths are not in `files`.
    sends_files = any(table["plugin"] == BUFFER_SINK for table in file_sinks)
    keeps_files = bool(files) and not spec.expect.consumed  # consumed: another program takes the files away
    separates_tables = publishes or any(map(streams.has_placeholder, files))

    # Only a job that plans or publishes has `past`. A job for one shard of a larger run does not.
    created_ms = job.past.created_ms[0] if job.past else None
    named_tables = frozenset(name for name in spec.streams if not is_stream_pattern(name))
    commit_seconds = FILE_COMMIT_SECONDS if keeps_files else ChangeContext().commit_seconds
    return ChangeContext(
        owner=format_owner(job.key.task, created_ms, spec.sink),
        host=job.host,
        mirrors=mirrors,
        whole_transactions=flushes,
        exact_resume=all(sink.effect is Effect.EXACTLY_ONCE for sink in sinks),
        starts_over=job.generation > 0,
        named_tables=named_tables,
        get_rules=_cache_table_rules(job, spec, registry, flushes=flushes),
        commit_seconds=commit_seconds,
        interleaves_tables=spec.combine_streams if sends_files else not separates_tables,
        needs_old_rows=publishes or reshapes_rows(spec),
        publishes=publishes,
    )


def _cache_table_rules(
    job: Job, spec: TaskSpec, registry: PluginRegistry, *, flushes: bool
) -> Callable[[str], TableRules]:
    """Return a cached function that gives the `TableRules` of a table by its name.

    `flushes` says that all sinks hold a mirror and are `Flushable`.
    """
    upserts = any(table.get("mode") == "upsert" for table in spec.sink)
    has_key = any(table.get("key") for table in spec.sink)

    @functools.cache
    def get_rules(name: str) -> TableRules:
        rule = streams.merge_stream_rules(spec, name)
        keeps_values = flushes and not (has_key or rule.key)
        return TableRules(
            skip=bool(rule.skip),
            digest=streams.hash_stream_rules(spec, name, registry),
            refreshed=streams.find_last_reset(job.stream_resets, name),
            needs_full_rows=bool(spec.transform or rule.transform or (upserts and not keeps_values)),
        )

    return get_rules
