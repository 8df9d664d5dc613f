"""Lists all tables in the database of a task's source, and says which of them the task collects."""

import msgspec
from msgspec.structs import asdict, replace

from collect_node.plugin import Permanent
from collect_node.schema.connections import ConnectionStream
from collect_node.schema.spec import PluginTable, StreamSpec
from node.base.systems import load_systems
from node.execution.host.job_info import JobInfo
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.probe import MAX_STREAMS, limit_probe, list_streams
from node.spec import streams
from node.spec.connections import CONNECTION_KEYS
from node.spec.stream_patterns import is_stream_pattern
from plugins.shared.tables.names import INTERNAL_PREFIX, matches_name

_NARROWING_OPTIONS = frozenset({"exclude", "key", "query", "stream"})


class SourceTable(ConnectionStream, kw_only=True):
    """A table in the database of a source.

    - `selected`: the task collects it. `task_cursor`: the cursor that the task uses for it, or would use, or null.
    - `missing`: the task names it, but the database does not have it.
    """

    selected: bool = False
    task_cursor: str | None = None
    missing: bool = False


async def list_source_tables(plugins: JobPlugins) -> list[SourceTable]:
    """List up to `MAX_STREAMS` tables. Raises Permanent if the source is not a database, and what the source raises."""
    info = plugins.info
    spec = info.spec
    source, table_option = _build_whole_source(info)
    listing_spec = replace(spec, source=source, streams=dict.fromkeys(spec.streams, StreamSpec()), transform=[])
    lister = plugins.derive_for_spec(listing_spec)
    async with limit_probe():
        listing, discovered = await list_streams(lister, in_detail=True)

    plugin = info.source_class
    only_table = spec.source.get(table_option)
    wanted, excluded = streams.list_stream_filters(spec.source, plugin)
    patterns = [pattern for pattern in excluded if is_stream_pattern(pattern)]
    named = {only_table or "", *wanted, *spec.streams} - {"", *discovered}
    missing = [ConnectionStream(name=name) for name in sorted(named) if not is_stream_pattern(name)]

    tables = []
    for stream in [*missing, *listing.streams]:
        name = stream.name
        table = SourceTable(**asdict(stream), missing=name not in discovered)
        table.selected = name == only_table if only_table else streams.selects_stream(spec, name, plugin)
        cursor = streams.choose_cursor_field(spec, streams.merge_stream_rules(spec, name))
        columns = {} if table.missing else discovered[name].schema.index_fields()
        # A column is known to be absent only if the source declares all its fields, and has listed some.
        if cursor and (cursor in columns or not (columns and plugin.declares_fields)):
            table.task_cursor = cursor
        if pattern := next((pattern for pattern in patterns if matches_name(pattern, name)), None):
            table.skipped = f"the source excludes {pattern}"
        if not name.startswith(INTERNAL_PREFIX):
            tables.append(table)
    return tables[:MAX_STREAMS]


def _build_whole_source(info: JobInfo) -> tuple[PluginTable, str]:
    """Return `(source options that select all tables of the database, name of the option that selects one table)`.

    The options never follow a log. Raises Permanent if the source is not a database.
    """
    system = load_systems().find_by_plugin(info.source)
    if system is None or not (system.table_option and system.source):
        raise Permanent("is not a database, so it has no tables to list", code="options")
    plugin = info.registry.get_source(system.source)
    options = {field.encode_name for field in msgspec.structs.fields(plugin.Options)}
    kept = (options - _NARROWING_OPTIONS - {system.table_option}) | CONNECTION_KEYS
    source = {option: value for option, value in info.spec.source.items() if option in kept}
    return source | {"plugin": system.source}, system.table_option
