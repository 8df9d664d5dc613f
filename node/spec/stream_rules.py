"""Checks `[streams]`, `combine_streams` and the use of `{stream}` in a task. Each run checks the stream names."""

from typing import NamedTuple

from collect_node._plugin.options import PluginUsage
from collect_node._plugin.remedies import KEEP_SLOT
from collect_node._plugin.tables import STREAM_PLACEHOLDER
from collect_node._plugin.traits import SinkTraits
from collect_node.plugin import RoutesChanges, Source, WritesFiles
from collect_node.schema.connections import ConnectionInfo
from collect_node.schema.spec import PluginTable, StreamSpec, TaskSpec
from node.spec import streams
from node.spec.connections import make_connection_key
from node.spec.own_tables import OWN_TABLES, explain_own_tables, writes_into_source
from node.spec.plugins import SINK_MODES, PluginChecker
from node.spec.problems import SpecProblems, escape_pointer
from plugins.catalog.traits import TRAITS, get_traits
from plugins.shared.tables.names import check_patterns

_NEVER_PUBLISHED = (
    'source.idle_timeout: with "never" the run does not end, and files become visible only at the end of a run; '
    'remove idle_timeout, and set a schedule, such as schedule = "every 1m"'
)
_NEVER_APPENDED = (
    'source.idle_timeout: with "never" the run does not end, and appended rows become visible only at the end of a '
    'run; set sink.key to upsert them, or remove idle_timeout and set a schedule, such as schedule = "every 1m"'
)


class _StreamLayout(NamedTuple):
    """How the streams of a task reach its sinks.

    Attributes:
        several: The source has several streams.
        separate: They are collected one by one, and not as one.
        follows_log: The source captures changes.
        label: The name that the options of the source give to its only stream; "" if they give none.

    """

    several: bool
    separate: bool
    follows_log: bool
    label: str


def check_streams(
    spec: TaskSpec, source: type[Source], plugins: PluginChecker, problems: SpecProblems, *, placed: bool, single: bool
) -> None:
    """Check the streams of a task whose source has no errors.

    `single` says that the user gave one sink as a table, not as a list.
    """
    _check_stream_patterns(spec, source, problems)

    several = streams.has_several_streams(spec, source)
    separate = several and not spec.combine_streams and spec.mode != "range"
    if spec.combine_streams and not several:
        problems.add("/combine_streams", "has no effect, because the source has a single table", remedy="remove it")
    if spec.streams and not separate:
        reason = "all tables are collected as one" if several else "the source has a single table"
        remedy = "use [incremental], [[transform]] and the key and mode of [sink] instead"
        problems.add("/streams", f"has no effect, because {reason}", remedy=remedy)
    if source.captures_changes and len(spec.sink) > 1:
        remedy = "write each as [sinks.NAME], so that it follows the log at its own pace"
        problems.add("/sink", "several sinks cannot share one position in the log of a database", remedy=remedy)

    sinks = []
    layout = _StreamLayout(several, separate, source.captures_changes, streams.get_stream_label(spec.source, source))
    for index, table in enumerate(spec.sink):
        pointer = "/sink" if single else f"/sink/{index}"
        if problems.has_error_at(pointer):
            continue

        sink = plugins.registry.get_sink_traits(table)
        sinks.append(sink)
        if spec.source.get("idle_timeout") == "never" and not source.captures_changes:
            _warn_of_invisible_rows(table, sink, problems)
        _check_own_tables(spec, table, plugins, pointer, problems)
        _check_temporary_slot(spec, sink, problems)
        _check_sink_streams(table, sink, plugins, pointer, problems, layout=layout)

    if separate:
        _check_stream_tables(spec, source, sinks, plugins, problems, placed=placed)
    if source.captures_changes and not problems.items:
        _check_time_filters(spec, plugins, problems)


def _warn_of_invisible_rows(table: PluginTable, sink: SinkTraits, problems: SpecProblems) -> None:
    """Warn if the sink of a run that never ends shows its rows only at the end of a run."""
    if sink.has(WritesFiles):
        problems.hints.append(_NEVER_PUBLISHED)
    elif sink.stages_runs and table.get("mode") != "upsert":
        problems.hints.append(_NEVER_APPENDED)


def _check_sink_streams(
    table: PluginTable,
    sink: SinkTraits,
    plugins: PluginChecker,
    pointer: str,
    problems: SpecProblems,
    *,
    layout: _StreamLayout,
) -> None:
    """Check that a sink can keep the streams of the task apart, and that its `{stream}` can be filled in."""
    has_separate_changes = layout.separate and layout.follows_log
    is_file_or_mirror = sink.has(WritesFiles) or sink.mirrors_changes
    if has_separate_changes and sink.has(RoutesChanges) and not is_file_or_mirror:
        _check_shared_queue(table, pointer, problems)
        return

    sharing_remedy = ""
    if layout.separate and not layout.label:
        sharing_remedy = streams.explain_shared_sink(table, plugins.registry)

    if sharing_remedy:
        problems.add(pointer, "would mix the rows of several tables", remedy=sharing_remedy)
    elif has_separate_changes and not (is_file_or_mirror or sink.separates_streams):
        remedy = "set table in [source], in one task for each table, or use the sink sql"
        problems.add(pointer, "cannot take the changes of several tables", remedy=remedy)
    elif layout.several and layout.follows_log and _mixes_mirrors(table, sink):
        remedy = f'put {STREAM_PLACEHOLDER} into the name of its table, or keep a history with mode = "append"'
        problems.add(pointer, "would mirror several tables in one, so that each load deletes the others", remedy=remedy)
    elif not layout.separate and not layout.label:
        _check_unnamed_stream(table, sink, pointer, problems, combined=layout.several)


def _check_stream_tables(
    spec: TaskSpec,
    source: type[Source],
    sinks: list[SinkTraits],
    plugins: PluginChecker,
    problems: SpecProblems,
    *,
    placed: bool,
) -> None:
    """Check each table of `[streams]`. `sinks` has the traits of the sinks that have no errors."""
    for name, rule in spec.streams.items():
        pointer = f"/streams/{escape_pointer(name)}"
        _check_read_mode(spec, rule, pointer, problems)
        if rule.cursor and source.resumes_last_run:
            problems.add(f"{pointer}/cursor", "has no effect, because the source chooses it", remedy="remove it")
        if rule.mode and source.captures_changes:
            problems.add(f"{pointer}/mode", "has no effect, because all tables follow the log", remedy="remove it")
        _check_write_mode(rule, sinks, pointer, problems)

        usage = PluginUsage(spec.mode, streams.choose_cursor_field(spec, rule))
        for index, table in enumerate(rule.transform):
            plugins.check_table(
                "transform", table, f"{pointer}/transform/{index}", problems, placed=placed, usage=usage
            )


def _check_stream_patterns(spec: TaskSpec, source: type[Source], problems: SpecProblems) -> None:
    wanted, excluded = streams.list_stream_filters(spec.source, source)
    try:
        check_patterns([*wanted, *excluded, *spec.streams, *(spec.diff.streams if spec.diff else ())])
    except ValueError as error:
        problems.add("", str(error))


def _mixes_mirrors(table: PluginTable, sink: SinkTraits) -> bool:
    is_mirror = sink.mirrors_changes and table.get("mode", "upsert") == "upsert"
    return is_mirror and not (sink.separates_streams or streams.has_placeholder(table))


def _check_time_filters(spec: TaskSpec, plugins: PluginChecker, problems: SpecProblems) -> None:
    """Refuse a filter on the current time, such as one with now(), in a task that captures changes.

    A row gets too old for such a filter without any change in the source, so nothing would remove it from the copy.
    """
    bound = [streams.bind_transform(plugins.registry, table) for table in streams.list_all_transforms(spec)]
    described = [plugin.describe_names(options) for plugin, options in bound]
    # `run_fields` differ from run to run, as one computed from now() does. A later filter may read them.
    if not any(names.filters_by_time or names.run_fields for names in described):
        return

    # "" stands for the streams without rules of their own.
    for stream in dict.fromkeys(["", *spec.streams, *(names.stream for names in described)]):
        common = [index for index in range(len(spec.transform)) if described[index].stream in ("", stream)]
        tables = streams.merge_stream_rules(spec, stream).transform
        steps = [bound[index] for index in common]
        steps += [streams.bind_transform(plugins.registry, table) for table in tables]
        if (index := streams.find_time_filter(stream, steps)) is not None:
            is_own = index >= len(common)
            problems.add(
                f"/streams/{escape_pointer(stream)}/transform" if is_own else f"/transform/{common[index]}/where",
                "a change stream cannot be filtered by now() or current_date, because no change would remove a row "
                "that has become too old",
                remedy="write a fixed date, such as DATE '2024-01-31', or repeat a full copy on a schedule",
            )
            return


def _check_own_tables(
    spec: TaskSpec, sink: PluginTable, plugins: PluginChecker, pointer: str, problems: SpecProblems
) -> None:
    def find_connection(table: PluginTable) -> ConnectionInfo | None:
        name = table.get("connection")
        return plugins.context.connections.get(make_connection_key(spec.tenant, name)) if name else None

    follows = plugins.registry.get_source(spec.source["plugin"]).captures_changes
    is_sql = TRAITS[spec.source["plugin"]].has_dialect and TRAITS[sink["plugin"]].has_dialect
    is_local = spec.sites is None  # the connections and files of a site are its own, whatever their names
    if (follows or is_sql) and is_local and writes_into_source(spec.source, sink, find_connection):
        problems.add(
            pointer,
            f"{OWN_TABLES} {'follows' if follows else 'reads'}",
            remedy=explain_own_tables(spec.source),
            code="own-tables",
        )


def _check_temporary_slot(spec: TaskSpec, sink: SinkTraits, problems: SpecProblems) -> None:
    if spec.source.get("temporary_slot") and sink.is_log:
        problems.add(
            "/source/temporary_slot",
            "this sink needs a replication slot that stays; otherwise each start would send all rows again, and the "
            "deletes in between never",
            remedy=str(KEEP_SLOT),
        )


def _check_shared_queue(table: PluginTable, pointer: str, problems: SpecProblems) -> None:
    """Refuse the option `hash` of a Redis sink that gets the changes of several tables.

    The tables may share a Redis stream or list, because each record names its table.
    """
    if get_traits(table).has_hashes and "hash" in table:
        problems.add(f"{pointer}/hash", "cannot hold a history of several tables", remedy="use stream or list")


def _check_unnamed_stream(
    table: PluginTable, sink: SinkTraits, pointer: str, problems: SpecProblems, *, combined: bool
) -> None:
    """Refuse `{stream}` where neither the node nor the sink can fill it in."""
    for option in table:
        if option not in sink.stream_options and streams.has_placeholder({option: table[option]}):
            reason = "all tables are collected as one" if combined else "the source does not name its table"
            remedy = "remove combine_streams" if combined else 'set stream = "NAME" in [source]'
            message = f"has {STREAM_PLACEHOLDER}, but {reason}"
            problems.add(f"{pointer}/{escape_pointer(option)}", message, remedy=remedy)


def _check_read_mode(spec: TaskSpec, rule: StreamSpec, pointer: str, problems: SpecProblems) -> None:
    if (rule.cursor or rule.mode == "incremental") and spec.mode != "incremental":
        problems.add(
            f"{pointer}/{'cursor' if rule.cursor else 'mode'}",
            "needs an incremental task",
            remedy='set mode = "incremental" for the task; tables without a cursor are still copied in full',
        )
    elif rule.cursor and rule.mode in ("full", "replace"):
        problems.add(f"{pointer}/cursor", f'has no effect with mode = "{rule.mode}"', remedy="remove one of them")


def _check_write_mode(rule: StreamSpec, sinks: list[SinkTraits], pointer: str, problems: SpecProblems) -> None:
    """Check that the sinks can honour the `mode` and the `key` that [streams] gives to a stream."""
    if rule.mode in SINK_MODES and not all(rule.mode in sink.modes for sink in sinks):
        allowed = ["full", "incremental", *(mode for mode in SINK_MODES if all(mode in sink.modes for sink in sinks))]
        problems.add(f"{pointer}/mode", "a sink cannot write in this mode", value=rule.mode, allowed=allowed)
    if rule.key and sinks and not any("upsert" in sink.modes for sink in sinks):
        problems.add(f"{pointer}/key", "has no effect, because no sink can upsert", remedy="remove it")
    elif rule.key and rule.mode in ("append", "replace"):
        problems.add(f"{pointer}/key", f'has no effect with mode = "{rule.mode}"', remedy="remove one of them")
