"""Decides how each stream of a task is collected, and narrows the spec of the task to one stream.

Sinks have no code for streams. `narrow_spec` gives them the spec of a task with a single table: `{stream}` is filled
into their options, and key, mode and transforms are those of the stream. `choose_stream_settings` decides these from
the `[streams]` tables and from what the source knows about the stream.

A stream that lacks the key or the cursor field is copied in full, and replaced. If the user has stated `append` or
`upsert`, it stops instead. But if earlier runs have already replaced its copy, it goes on, with a warning. A sink
that cannot replace gets all rows once. It gets them again only if the user has stated a mode.
"""

import contextlib
import hashlib
import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Literal

import msgspec
from msgspec.structs import replace

from collect_node._data import types
from collect_node._plugin.context import SITE
from collect_node._plugin.faults import Fault
from collect_node._plugin.remedies import SET_KEY, SetOption
from collect_node._plugin.tables import STREAM_PLACEHOLDER
from collect_node._plugin.traits import SinkTraits
from collect_node.plugin import CollectError, InvalidOption, Permanent, Source, Stream, Transform
from collect_node.schema.spec import IncrementalSpec, PluginTable, StreamSpec, TaskSpec
from node.spec.addresses import find_url_table, has_schemas, reads_all_schemas
from node.spec.connections import bind_table, extract_options, list_sample_connections, strip_connection_url
from node.spec.due import fill_sample_due
from node.spec.effective import deletes_rows, drop_operational_options
from node.spec.stream_patterns import is_stream_pattern, list_stream_rules
from node.spec.stream_sources import build_stream_source, has_endpoints, list_defining_options, omits_endpoint
from node.spec.target_templates import build_sample_source
from plugins.catalog.capabilities import BUFFER_SINK, ReadsOffsets
from plugins.catalog.registry import PluginRegistry, Registry
from plugins.catalog.traits import get_traits
from plugins.shared.options.decoding import OptionErrors, decode_options
from plugins.shared.tables.names import ALL_SCHEMAS, list_matching_patterns, matches_name
from state.facts import SinkSettings, StreamPlan

REPEATED_ROWS = "a further run would append all its rows again"
REPLACED_INBOX = "each run replaces its copy, so keep all files in their folder, or their rows are lost"
MAX_PATH_NAME_BYTES = 200
"""The most bytes of a stream's name in a path. File systems allow 255, and a sink may add a prefix or a suffix."""
_POSITION = "\0"
"""Stands for the cursor field of a stream whose cursor is a position."""
_PATH_OPTION = re.compile(r"(.*_)?(path|url|file|folder|dir|directory|prefix)")
_UNSAFE_IN_PATH = re.compile(r"[^\w-]")
_UNSAFE_IN_URL = re.compile(r"[^\w-]", re.ASCII)
COMBINE_REMEDY = "or set combine_streams = true to write all tables to one place"
_Step = tuple[type[Transform], Any]
"""A transform and its options."""

# ---- the tables of [streams]


def merge_stream_rules(spec: TaskSpec, name: str) -> StreamSpec:
    """Merge the `[streams]` tables that match a stream. The more specific table wins, and their transforms add up."""
    merged = StreamSpec()
    for rule in list_stream_rules(spec, name):
        given = {key: value for key, value in msgspec.structs.asdict(rule).items() if value is not None}
        merged = replace(merged, **given | {"transform": [*merged.transform, *rule.transform]})
    return merged


def list_all_transforms(spec: TaskSpec) -> list[PluginTable]:
    """Return the transforms of the task and of all its streams."""
    if not spec.streams:
        return list(spec.transform)
    return [*spec.transform, *(table for rule in spec.streams.values() for table in rule.transform)]


def find_last_reset(resets: Mapping[str, int], name: str) -> int:
    """Return the revision at which the user last refreshed a stream, or 0. `resets` is `Job.stream_resets`."""
    return max((revision for pattern, revision in resets.items() if matches_name(pattern, name)), default=0)


def hash_stream_rules(spec: TaskSpec, name: str, registry: PluginRegistry) -> str:
    """Hash the `[streams]` settings that determine the result of a stream; "" if it has none.

    The stream starts over when this hash changes.
    """
    rule = merge_stream_rules(spec, name)
    find = registry.get_transform
    transforms = [drop_operational_options(find(table["plugin"]), table) for table in rule.transform]
    settings = msgspec.json.encode(replace(rule, skip=None, transform=transforms, source=None), order="sorted")
    if rule.source is not None:
        source = registry.get_source(spec.source["plugin"])
        requests = [drop_operational_options(source, table) for table in list_defining_options(spec, name)]
        if any(requests):
            settings += msgspec.json.encode(requests, order="sorted")
    return "" if settings == b"{}" else hashlib.blake2b(settings, digest_size=8).hexdigest()


def list_changed_rules(before: TaskSpec, after: TaskSpec, registry: PluginRegistry) -> list[str]:
    """List the names and patterns in `[streams]` whose streams start over when a task gets the spec `after`."""
    names = sorted({*before.streams, *after.streams})
    if has_endpoints(after):  # the copy of a removed endpoint stays
        names = [name for name in names if name in after.streams or is_stream_pattern(name)]
    return [
        name for name in names if hash_stream_rules(before, name, registry) != hash_stream_rules(after, name, registry)
    ]


def extract_destinations(spec: TaskSpec, registry: Registry) -> list[PluginTable]:
    """Return the options that decide where and how each sink stores the records."""
    return [
        drop_operational_options(registry.find_plugin("sink", table["plugin"]), strip_connection_url(table))
        for table in (_drop_default_mode(spec, table, registry) for table in spec.sink)
    ]


def _drop_default_mode(spec: TaskSpec, table: PluginTable, registry: PluginRegistry) -> PluginTable:
    """Return a sink of an incremental task without `mode = "append"`, if it would append anyway.

    A stored task may lack that explicit mode, and the difference must not make the task start over.
    """
    if spec.mode == "incremental" and table.get("mode") == "append":
        with contextlib.suppress(CollectError):  # only other nodes have the plugin
            can_upsert = "upsert" in registry.get_sink_traits(table).modes
            source = registry.get_source(spec.source["plugin"])
            if not (can_upsert and (has_stream_keys(spec, source) or source.may_have_batch_keys)):
                return {name: value for name, value in table.items() if name != "mode"}
    return table


def choose_cursor_field(spec: TaskSpec, rule: StreamSpec) -> str:
    """Return the field by which the task wants to collect a stream incrementally; "" for a full copy."""
    if spec.mode != "incremental" or rule.mode in ("full", "replace"):
        return ""
    return rule.cursor or (spec.incremental.field if spec.incremental else "")


def uses_position(spec: TaskSpec, rule: StreamSpec, registry: PluginRegistry) -> bool:
    """Check whether the task wants a stream to continue at the position where its last run ended."""
    source = registry.get_source(spec.source["plugin"])
    resumes = source.resumes_last_run or source.compares_runs or issubclass(source, ReadsOffsets)
    return resumes and spec.mode == "incremental" and rule.mode not in ("full", "replace")


def _reads_inbox(spec: TaskSpec, rule: StreamSpec, source: type[Source]) -> bool:
    """Check whether a stream incrementally reads the files that match a pattern.

    Users may move such files away once they are loaded, so a run must add rows, and not replace the copy.
    """
    path = str(spec.source.get("path"))
    has_many_files = source.tracks_changes and is_stream_pattern(path) and not path.startswith(("http://", "https://"))
    return has_many_files and spec.mode == "incremental" and rule.mode not in ("full", "replace")


def _describe_missing_field(field: str) -> str:
    if field == _POSITION:
        return 'copied in full, because the source declares no cursor; if it has one, set mode = "incremental" for it'
    return f"copied in full, because it has no field {field!r}"


# ---- key and mode


def knows_keys(source: type[Source]) -> bool:
    """Check whether a source can tell the primary keys of its streams."""
    return source.captures_changes or source.describes_streams


def has_stream_keys(spec: TaskSpec, source: type[Source]) -> bool:
    """Check whether a sink without a key may get one for each stream, from the source or from `[streams]`."""
    return knows_keys(source) or has_endpoints(spec)


def needs_source_key(spec: TaskSpec, registry: PluginRegistry) -> bool:
    """Check whether a task with a single stream has a sink without a key that would upsert by the source's key."""
    if not knows_keys(source := registry.get_source(spec.source["plugin"])) or source.captures_changes:
        return False
    rule = StreamSpec()
    incremental = spec.incremental is not None or (source.compares_runs and spec.mode == "incremental")
    keyless = (table for table in spec.sink if not table.get("key"))
    return any(
        _choose_sink_mode(registry.get_sink_traits(table), table, rule, incremental=incremental) == "upsert"
        for table in keyless
    )


def would_upsert_by_batch_key(spec: TaskSpec, name: str, registry: PluginRegistry) -> bool:
    """Check whether a sink without a key would upsert a stream, if the batches of the source declared a primary key.

    `name` is the name of the stream, or "" if the task has only one. Raises UnknownPlugin.
    """
    if spec.mode != "incremental" or not registry.get_source(spec.source["plugin"]).may_have_batch_keys:
        return False

    rule = merge_stream_rules(spec, name) if name else StreamSpec()
    has_cursor = bool(choose_cursor_field(spec, rule)) or (bool(name) and uses_position(spec, rule, registry))
    if rule.key or not has_cursor:
        return False
    keyless = (table for table in spec.sink if not table.get("key"))
    return any(
        _choose_sink_mode(registry.get_sink_traits(table), table, rule, incremental=True) == "upsert"
        for table in keyless
    )


def choose_stream_settings(
    spec: TaskSpec, name: str, stream: Stream, registry: PluginRegistry, *, has_cursor: bool, was_replaced: bool = False
) -> StreamPlan:
    """Decide the mode and the cursor field of a stream, and the mode and key of each sink. Raises Permanent.

    Args:
        spec: The spec of the whole task.
        name: The name of the stream; "" if the task has only this one.
        stream: What the source knows about it.
        registry: Finds the sinks and transforms.
        has_cursor: Whether the stream has the field that `choose_cursor_field` returns.
        was_replaced: Whether the earlier runs of this task or command have replaced its copy.

    """
    planner = _StreamPlanner(spec, name, stream, registry, has_cursor=has_cursor, was_replaced=was_replaced)
    return planner.build_plan()


class _StreamPlanner:
    """Chooses the cursor of one stream, and the mode and key of each sink, for `choose_stream_settings`.

    Its methods may fall back from the cursor to a full copy, and add warnings to the plan.
    """

    def __init__(
        self,
        spec: TaskSpec,
        name: str,
        stream: Stream,
        registry: PluginRegistry,
        *,
        has_cursor: bool,
        was_replaced: bool,
    ) -> None:
        self._spec = spec
        self._name = name
        self._is_one_of_several = bool(name)
        self._stream = stream
        self._has_cursor = has_cursor
        self._was_replaced = was_replaced
        self._rule = rule = merge_stream_rules(spec, name)
        self._source = registry.get_source(spec.source["plugin"])

        self._warnings: list[str] = []
        self._missing_field = ""
        self._field = self._choose_field(registry)
        """The cursor field, or `_POSITION`; "" if the stream is read in full."""

        self._steps = [bind_transform(registry, table) for table in (*spec.transform, *rule.transform)]
        key, self._no_key_reason = (rule.key, "") if rule.key else trace_source_key(stream, self._steps)
        self._sinks = [
            (registry.get_sink_traits(table), _drop_default_mode(spec, table, registry)) for table in spec.sink
        ]
        self._keys = [
            choose_sink_key(table, key, stream, rule, self._steps, several=self._is_one_of_several)
            for _, table in self._sinks
        ]

    def build_plan(self) -> StreamPlan:
        """Choose the mode of the stream, and the mode and key of each sink. Raises Permanent."""
        # A cursor field brings changed rows again, so its sinks upsert by default. The offsets of a queue do not.
        rereads = bool(self._field) and not issubclass(self._source, ReadsOffsets)
        if self._is_one_of_several and _reads_inbox(self._spec, self._rule, self._source):
            rereads = rereads and all(self._keys)
            self._choose_inbox_cursor()

        modes = [_choose_sink_mode(sink, table, self._rule, incremental=rereads) for sink, table in self._sinks]
        modes = self._drop_keyless_upserts(modes)

        is_full_copy = self._is_one_of_several and not self._field
        if is_full_copy:
            if self._spec.mode == "incremental":
                modes = self._avoid_repeated_rows(modes)
            self._require_stated_modes(modes)

        sinks = []
        for mode, key, (_, table) in zip(modes, self._keys, self._sinks, strict=True):
            keeps_key = mode == "upsert" or (table.get("key") and not self._field)
            sinks.append(SinkSettings(mode, key if keeps_key else []))
        return StreamPlan(
            self._name,
            mode="full" if is_full_copy else self._spec.mode,
            cursor_field=self._field.strip(_POSITION),  # a position has no field name
            sinks=sinks,
            warnings=self._warnings,
            missing_field=self._missing_field,
        )

    def _choose_field(self, registry: PluginRegistry) -> str:
        """Return the cursor field, `_POSITION` if the source's position is the cursor, or "" for a full copy.

        One of several streams that lacks the field is copied in full, with a warning. Raises Permanent instead if
        `[streams]` gives this very stream a cursor, or the mode "incremental".
        """
        spec = self._spec
        rule = self._rule
        if (self._is_one_of_several or self._source.compares_runs) and uses_position(spec, rule, registry):
            field = _POSITION
        else:
            field = choose_cursor_field(spec, rule)

        lacks_cursor = self._is_one_of_several and field and not self._has_cursor
        is_position_stated = field == _POSITION and rule.mode == "incremental"
        if not lacks_cursor or is_position_stated:
            return field

        if spec.streams.get(self._name, StreamSpec()).cursor or rule.mode == "incremental":
            raise Permanent(
                f'it has no field {field!r}; set another cursor in [streams], or mode = "full"',
                code="field",
                fault=Fault(column=field),
            )
        self._missing_field = field
        self._warnings.append(_describe_missing_field(field))
        return ""

    def _choose_inbox_cursor(self) -> None:
        """Give a cursor to a stream of files that may be moved away once loaded, so that its runs add rows.

        If earlier runs have replaced its copy, or it lacks the cursor field, it is copied in full, with a warning.
        """
        if self._was_replaced or self._missing_field:
            self._warnings.append(REPLACED_INBOX)
            self._field = ""
        elif not self._field:
            self._field = _POSITION

    def _drop_keyless_upserts(self, modes: list[str]) -> list[str]:
        """Return `modes` with "", the default mode, for each sink that would upsert without a key.

        The stream then appends its changed rows or is copied in full, with a warning either way. Raises Permanent
        instead if the user has stated "upsert" in `[streams]`, or on the sink of a task with a single stream.
        """
        lacking = [index for index, mode in enumerate(modes) if mode == "upsert" and not self._keys[index]]
        if not lacking:
            return modes

        rule = self._rule
        is_stated = any((rule.mode or self._spec.sink[index].get("mode")) == "upsert" for index in lacking)
        if is_stated and (rule.mode == "upsert" or not self._is_one_of_several):
            raise Permanent(
                f"upsert needs a key, but {self._no_key_reason}; {SET_KEY} to the fields that identify a row",
                code="key",
                fault=Fault(cause="an upsert needs a key"),
            )

        if self._field and not is_stated and self._may_append_changes():
            self._warnings.append(_describe_appended_changes(self._name, self._no_key_reason))
        else:
            self._field = ""
            self._warnings.append(f"copied in full, because {self._no_key_reason}")
        return ["" if index in lacking else mode for index, mode in enumerate(modes)]

    def _may_append_changes(self) -> bool:
        rule = self._rule
        # The stream is the only one, or one of several --table options has selected it.
        is_selected = not self._is_one_of_several or (rule.skip is False and not self._was_replaced)
        return is_selected or self._source.compares_runs or bool(rule.cursor) or rule.mode == "incremental"

    def _avoid_repeated_rows(self, modes: list[str]) -> list[str]:
        """Let a full copy in an incremental task replace its rows. An append would add them all again in each run.

        It still appends if `[streams]` says so, or if the sink cannot replace. Unless the user has stated a mode, the
        plan then has the warning `REPEATED_ROWS`; see `refuse_repeated_rows`.
        """
        chosen = []
        for mode, (sink, _) in zip(modes, self._sinks, strict=True):
            is_inherited_append = mode == "append" and self._rule.mode != "append"
            if mode and not is_inherited_append:
                chosen.append(mode)
            elif "replace" in sink.modes:
                chosen.append("")
            else:
                chosen.append("append")

        appending = [table for table, mode in zip(self._spec.sink, chosen, strict=True) if mode == "append"]
        if not self._rule.mode and any(map(_repeats_rows_unasked, appending)):
            self._warnings.append(REPEATED_ROWS)
        return chosen

    def _require_stated_modes(self, modes: list[str]) -> None:
        """Raise Permanent if a full copy would replace the rows that the stated mode of a sink promises to keep.

        If earlier runs have already replaced the copy, it only adds a warning.
        """
        for table, mode, (sink, _) in zip(self._spec.sink, modes, self._sinks, strict=True):
            would_replace = not mode and "replace" in sink.modes
            if not (would_replace and _promises_to_keep_rows(table)):
                continue

            missing_field = _describe_missing_key(table, self._stream, self._steps)
            reason = self._no_key_reason + missing_field if self._no_key_reason else ""
            error = _explain_unusable_mode(
                self._spec, self._name, table["mode"], reason, sink, has_cursor=self._has_cursor
            )
            if not self._was_replaced:
                raise error
            self._warnings.append(f"each run still replaces its copy: {error}")


def is_redis_log(table: PluginTable) -> bool:
    """Check whether a sink is a list or a stream of Redis. Its traits cannot tell, because a hash is overwritten."""
    return get_traits(table).has_hashes and not table.get("hash")


def is_log_sink(table: PluginTable, traits: SinkTraits | None) -> bool:
    """Check whether a sink promises each row once and takes none back. `traits` is None for an unknown plugin."""
    return is_redis_log(table) or (traits is not None and traits.is_log)


def _repeats_rows_unasked(table: PluginTable) -> bool:
    """Check whether a sink that cannot replace would keep a row twice, and the user has stated no mode for it."""
    is_stated = table.get("mode") or table.get("key")
    return not (is_stated or get_traits(table).is_synthetic or (get_traits(table).has_hashes and table.get("hash")))


def refuse_repeated_rows(spec: TaskSpec, plan: StreamPlan) -> None:
    """Raise Permanent if a stream whose rows a sink has got already would append them all again, without a stated mode.

    A Singer target may upsert by itself, and a site does not know the options of its sink. So those keep the warning.
    """
    repeating = filter(_repeats_rows_unasked, spec.sink)
    may_upsert = all(get_traits(table).may_upsert or table["plugin"] == BUFFER_SINK for table in repeating)
    if REPEATED_ROWS in plan.warnings and not may_upsert:
        raise Permanent(
            "it is read in full, so each run would append all its rows again",
            code="field",
            remedy=(
                "give it a cursor, or leave it out; to allow that, ",
                suggest_stream_option(plan.name, "mode", "append"),
            ),
            fault=Fault(cause="an append needs a cursor"),
        )


def _describe_appended_changes(name: str, keyless: str) -> str:
    """Return the warning for a stream that appends its changed rows because it has no key.

    A key on the sink would apply to the other streams too. So for one of several streams, the remedy is a key in
    `[streams]`.
    """
    remedy = suggest_stream_option(name, "key", ["COLUMN"]) if name else f"{SET_KEY} to the fields that identify a row"
    return f"changed rows are appended, because {keyless}; to update them instead, {remedy}, and do a full refresh"


def _promises_to_keep_rows(table: PluginTable) -> bool:
    follows_deletes = deletes_rows(table) and table.get("on_delete") != "soft_delete"
    return table.get("mode") in ("append", "upsert") and not follows_deletes


def _describe_missing_key(table: PluginTable, stream: Stream, steps: Sequence[_Step]) -> str:
    """Name a field of the sink's own key that the stream lacks, as the end of a sentence."""
    columns = {field.name.casefold(): field.name for field in stream.schema.fields}
    for field in table.get("key", ()):
        if not may_have_field(field, stream.schema.index_fields(), steps):
            near = columns.get(field.casefold(), field)
            hint = f" (did you mean {near!r}?)" if near != field else ""
            return f", and it has no field {field!r}{hint}"
    return ""


def _explain_unusable_mode(
    spec: TaskSpec, name: str, mode: str, keyless: str, sink: SinkTraits, *, has_cursor: bool
) -> Permanent:
    """Build the error for a stream that cannot be written in the stated mode. `keyless` says why it has no key."""
    missing = "" if has_cursor or mode == "upsert" else choose_cursor_field(spec, merge_stream_rules(spec, name))
    if mode == "upsert":
        problem = f"upsert needs a key, but {keyless}"
        remedy = f"to name one, {suggest_stream_option(name, 'key', ['COLUMN'])}"
    else:
        reason = f"it has no field {missing!r}" if missing else "it is read in full"
        problem = f"append would add all its rows again in each run, because {reason}"
        remedy = f"to allow that, {suggest_stream_option(name, 'mode', 'append')}"

    if has_cursor:
        remedy = f"to append its new and changed rows, {suggest_stream_option(name, 'mode', 'append')}"
    elif not keyless and "upsert" in sink.modes:
        remedy = f"to update it by key, {suggest_stream_option(name, 'mode', 'upsert')}"
    return Permanent(
        f"{problem}; {remedy}; to replace all its rows, {suggest_stream_option(name, 'mode', 'replace')}",
        code="key" if mode == "upsert" else "field",
        fault=Fault(column=missing, cause=f"an {mode} needs a {'key' if mode == 'upsert' else 'cursor'}"),
    )


def suggest_stream_option(name: str, option: str, value: object) -> SetOption:
    quoted = f'"{name}"' if _UNSAFE_IN_URL.search(name) else name
    return SetOption(f"streams.{quoted}.{option}", value)


def replaces_copy(plan: StreamPlan) -> bool:
    """Check whether a run with this plan replaces the rows of a sink by default."""
    return plan.mode == "full" and any(not sink.mode for sink in plan.sinks)


def bind_transform(registry: PluginRegistry, table: PluginTable) -> _Step:
    """Return the class and the options of a transform. Unless a job has filled in `{due}`, it gets a sample time."""
    plugin = registry.get_transform(table["plugin"])
    options = {key: value for key, value in fill_sample_due(table, "transform").items() if key != "plugin"}
    return plugin, decode_options(plugin.Options, options)


def trace_source_key(stream: Stream, steps: Sequence[_Step]) -> tuple[list[str], str]:
    """Return (the source's primary key under its names after the transforms, ""), or ([], why there is none)."""
    declared = {field.name: field.type for field in stream.schema.fields}
    key = [trace_key_field(stream.name, name, declared.get(name, types.NULL), steps) for name in stream.schema.key]
    if "" in key:
        return [], f"a transform may drop or change the column {stream.schema.key[key.index('')]!r} of its primary key"
    return key, "" if key else "it has no primary key"


def trace_cursor_field(spec: TaskSpec, stream: str, registry: PluginRegistry) -> str:
    """Return the name under which the sinks get the cursor of a stream; "" if a transform may keep it from them."""
    rule = merge_stream_rules(spec, stream)
    try:
        steps = [bind_transform(registry, table) for table in (*spec.transform, *rule.transform)]
        label = stream or get_stream_label(spec.source, registry.get_source(spec.source["plugin"]))
    except CollectError:  # only other nodes have the plugin
        return ""
    return trace_key_field(label, choose_cursor_field(spec, rule), types.INT64, steps)  # a cast keeps the order


def trace_key_field(stream: str, field: str, source_type: types.Type, steps: Sequence[_Step]) -> str:
    """Return the name of a field after the transforms; "" if they may drop it or change its values."""
    for plugin, options in steps:
        field = field and plugin.trace_key(options, stream, field, source_type)
    return field


def list_run_fields(stream: str, steps: Sequence[_Step], *, knows_start: bool = False) -> list[str]:
    """List the fields whose values differ from run to run, under their names after the transforms.

    With `knows_start`, fields that can be computed again from the start time of the run are left out.
    """
    fields = list[str]()
    for plugin, options in steps:
        names = plugin.describe_names(options)
        derived = [name for name, inputs in names.computed.items() if not set(fields).isdisjoint(inputs)]
        own = [name for name in names.run_fields if not (knows_start and name in names.computed)]
        fields = [plugin.trace_key(options, stream, field, types.NULL) or field for field in fields]
        if names.stream in ("", stream):
            fields = list(dict.fromkeys([*fields, *derived, *own]))
    return fields


def find_time_filter(stream: str, steps: Sequence[_Step]) -> int | None:
    """Return the index of the first transform whose filter depends on the time of the run, or None.

    The filter may depend on it through a field that an earlier transform has computed.
    """
    for index, (plugin, options) in enumerate(steps):
        names = plugin.describe_names(options)
        if names.stream not in ("", stream):
            continue
        inputs = {name for option, name in names.uses if option == "where"}
        if names.filters_by_time or (inputs and not inputs.isdisjoint(list_run_fields(stream, steps[:index]))):
            return index
    return None


def has_time_filter(spec: TaskSpec, stream: str, registry: PluginRegistry) -> bool:
    """Check whether a filter of the stream moves with the time. Its copy may then have rows that no run would bring."""
    try:
        steps = [
            bind_transform(registry, table) for table in (*spec.transform, *merge_stream_rules(spec, stream).transform)
        ]
        label = stream or get_stream_label(spec.source, registry.get_source(spec.source["plugin"]))
    except CollectError:  # only other nodes have a plugin, so any filter may be one
        return any(table.get("where") for table in list_all_transforms(spec))
    return find_time_filter(label, steps) is not None


def choose_sink_key(
    table: PluginTable, key: list[str], stream: Stream, rule: StreamSpec, steps: Sequence[_Step], *, several: bool
) -> list[str]:
    """Choose the key of a sink for one stream. `key` is the stream's key, from `[streams]` or from the source.

    The sink's own `key` takes precedence, unless `[streams]` gives one, or this is one of `several` streams and lacks
    these fields. At a site, `_site` is removed from the key, because the main mesh adds it to each key. It stays if the
    source has such a column, or if it is the whole key.
    """
    own: list[str] = key if rule.key else table.get("key", [])
    if not own:
        return key

    columns = stream.schema.index_fields()
    added = set[str]()
    if table["plugin"] == BUFFER_SINK and (own == [SITE] or not _has_site_column(columns, steps)):
        added = {SITE}

    lacks_fields = several and columns and not all(may_have_field(field, columns, steps) for field in set(own) - added)
    if lacks_fields and not rule.key:
        return key
    return [field for field in own if field not in added] or own


def _has_site_column(columns: Collection[str], steps: Sequence[_Step]) -> bool:
    return SITE in columns and may_have_field(SITE, columns, steps)


def may_have_field(field: str, columns: Collection[str], steps: Sequence[_Step]) -> bool:
    """Check whether records with these columns may have the field after the transforms."""
    try:
        for plugin, options in reversed(steps):
            field = field and plugin.source_field(options, field)
    except LookupError:
        return False
    return not field or field in columns


def _choose_sink_mode(sink: SinkTraits, table: PluginTable, rule: StreamSpec, *, incremental: bool) -> str:
    """Return the mode of a sink if the stream has a key; "" for the default, which appends or replaces."""
    if rule.mode in ("append", "replace", "upsert"):
        return rule.mode
    upserts = "upsert" in sink.modes and (rule.key or (incremental and sink.upserts_by_default))
    return table.get("mode") or ("upsert" if upserts else "")


# ---- the spec of one stream


def narrow_spec(spec: TaskSpec, stream: StreamPlan | None, registry: PluginRegistry) -> TaskSpec:
    """Return the spec of a task that collects only this stream. If `stream` is None, only fill in `{stream}`."""
    label = get_stream_label(spec.source, registry.get_source(spec.source["plugin"]))
    spec = _keep_schemas(spec)
    if stream is None or not stream.name:
        sinks = [fill_stream_name(table, label) if label else table for table in spec.sink]
        return replace(spec, sink=_apply_sink_settings(sinks, stream.sinks if stream else ()))

    sinks = [
        fill_stream_name(table, label) if label else locate_stream_sink(table, stream, registry) for table in spec.sink
    ]

    return replace(
        spec,
        mode=stream.mode,
        source=build_stream_source(spec, stream.name),
        incremental=_narrow_incremental(spec, stream.cursor_field),
        sink=_apply_sink_settings(sinks, stream.sinks),
        transform=[*spec.transform, *merge_stream_rules(spec, stream.name).transform],
        streams={},
    )


def narrow_to_endpoint(spec: TaskSpec, name: str) -> TaskSpec:
    """Return a task with the source and the cursor field of one endpoint, for use before its stream has a plan."""
    section = _narrow_incremental(spec, choose_cursor_field(spec, merge_stream_rules(spec, name)))
    mode: Literal["full", "incremental"] = "full" if section is None else "incremental"
    return replace(spec, source=build_stream_source(spec, name), mode=mode, incremental=section, streams={})


def _narrow_incremental(spec: TaskSpec, field: str) -> IncrementalSpec | None:
    if spec.incremental is not None and spec.incremental.field == field:
        return spec.incremental
    return IncrementalSpec(field=field) if field else None  # `start` and `lag` are values of the task's field


def _keep_schemas(spec: TaskSpec) -> TaskSpec:
    """Let a sink put each table into the schema that it has in the source, unless the sink names a schema."""
    if spec.sites is not None or not reads_all_schemas(spec.source):
        return spec
    sinks = [
        {"schema": ALL_SCHEMAS, **table} if table.get("table") == STREAM_PLACEHOLDER and has_schemas(table) else table
        for table in spec.sink
    ]
    return replace(spec, sink=sinks)


def _apply_sink_settings(tables: list[PluginTable], settings: Sequence[SinkSettings]) -> list[PluginTable]:
    if not settings:
        return tables

    applied = []
    for table, sink in zip(tables, settings, strict=True):
        options = {name: value for name, value in table.items() if name not in ("mode", "key")}
        if sink.mode:
            options["mode"] = sink.mode
        if sink.key:
            options["key"] = sink.key
        applied.append(options)
    return applied


def get_stream_label(source: PluginTable, plugin: type[Source]) -> str:
    """Return the name of the only stream of a source; "" if its options do not give one."""
    label = next((source[option] for option in plugin.stream_options if source.get(option)), "")
    if isinstance(label, list):
        return label[0] if len(label) == 1 and not is_stream_pattern(label[0]) else ""
    if not label and plugin.captures_changes:
        return find_url_table(str(source.get("url", "")))
    return str(label)


def list_stream_filters(source: PluginTable, plugin: type[Source]) -> tuple[list[str], list[str]]:
    """Return two lists of patterns from the options of a source: for streams to select, and for streams to exclude."""

    def list_patterns(option: str) -> list[str]:
        given = source.get(option) if option in plugin.stream_filters else None
        return [given] if isinstance(given, str) else list(given or ())

    return list_patterns("tables") + list_patterns("streams"), list_patterns("exclude")


def selects_stream(spec: TaskSpec, name: str, plugin: type[Source]) -> bool:
    """Check whether the filters of the source and `[streams]` include a stream."""
    if omits_endpoint(spec, name):
        return False

    wanted, excluded = list_stream_filters(spec.source, plugin)
    is_wanted = not (wanted and name) or bool(list_matching_patterns(wanted, name))
    is_excluded = bool(list_matching_patterns(excluded, name))
    return is_wanted and not is_excluded and not merge_stream_rules(spec, name).skip


def locate_stream_sink(table: PluginTable, stream: StreamPlan, registry: PluginRegistry) -> PluginTable:
    """Return the table of the sink for one of several streams. Raises Permanent if they would all share one place."""
    if obstacle := explain_shared_sink(table, registry):
        raise Permanent(f"sink {table['plugin']} would mix several tables; {obstacle}", code="options")
    return fill_stream_name(add_subfolder(table, registry), stream.label or stream.name)


def add_subfolder(table: PluginTable, registry: PluginRegistry) -> PluginTable:
    """Return a sink with `/{stream}` added to its path, if it writes a folder and has no `{stream}`; else unchanged."""
    if not makes_subfolders(table, registry):
        return table
    return {**table, "path": f"{table['path'].rstrip('/')}/{STREAM_PLACEHOLDER}"}


def explain_shared_sink(table: PluginTable, registry: PluginRegistry) -> str:
    """Return the remedy if the sink would write several streams to one place; "" if it keeps them apart."""
    if has_placeholder(table) or registry.get_sink_traits(table).separates_streams or makes_subfolders(table, registry):
        return ""
    option = next((name for name in ("table", "collection", "path") if name in table), "")
    return (
        f"put {STREAM_PLACEHOLDER} into {f'its option {option}' if option else 'one of its options'}, {COMBINE_REMEDY}"
    )


def makes_subfolders(table: PluginTable, registry: PluginRegistry) -> bool:
    """Check whether the sink writes a folder and has no `{stream}`, so that each stream gets a subfolder."""
    output = registry.locate_output(table)
    return output is not None and output.example != table["path"] and not has_placeholder(table)


def has_several_streams(spec: TaskSpec, source: type[Source]) -> bool:
    """Check whether the options of a valid source select several streams."""
    if source.captures_changes:
        return not get_stream_label(spec.source, source)
    if not source.offers_streams:
        return has_endpoints(spec)

    spec = replace(spec, source=fill_sample_due(spec.source, "source"))
    if spec.targets is not None:
        spec = replace(spec, source=build_sample_source(spec.source))
    if "connection" in spec.source and "connection_url" not in spec.source:  # only a site or a target binds it
        for info in list_sample_connections(spec.source["connection"]):
            with contextlib.suppress(InvalidOption, OptionErrors):
                bound = bind_table(spec.source, info, source)
                return source.has_streams(decode_options(source.Options, extract_options(bound)))
        return True
    return source.has_streams(decode_options(source.Options, extract_options(spec.source)))


def has_placeholder(table: PluginTable) -> bool:
    return fill_stream_name(table, "") != table


def fill_stream_name(table: Mapping[str, Any], name: str) -> PluginTable:
    """Replace `{stream}` in the options of a sink. In paths and URLs, special characters are percent-encoded.

    For Delta Lake, `~` takes the place of `%`, because its readers decode a path twice.
    """
    mark = get_traits(table).path_escape
    return {
        option: value if option in ("secret", "key") else _fill_value(option, value, name, mark)
        for option, value in table.items()
    }


def name_stream_folder(sink: Mapping[str, Any], name: str) -> str:
    """Return the name of the folder in which a sink keeps a stream."""
    return str(fill_stream_name({"plugin": sink["plugin"], "path": STREAM_PLACEHOLDER}, name)["path"])


def _fill_value(option: str, value: Any, name: str, mark: str) -> Any:
    if isinstance(value, dict):
        return fill_stream_name(value, name)
    if isinstance(value, list):
        return [_fill_value(option, item, name, mark) for item in value]
    if not isinstance(value, str) or STREAM_PLACEHOLDER not in value:
        return value
    if _PATH_OPTION.fullmatch(option) or "/" in value:
        name = _escape_path_name(name, _UNSAFE_IN_URL if option.endswith("url") else _UNSAFE_IN_PATH).replace("%", mark)
    return value.replace(STREAM_PLACEHOLDER, name)


def _escape_path_name(name: str, unsafe: re.Pattern[str]) -> str:
    """Make a name safe as one part of a path. Different names stay different."""
    escaped = unsafe.sub(lambda match: "".join(f"%{byte:02X}" for byte in match[0].encode()), name)
    if len(escaped.encode()) <= MAX_PATH_NAME_BYTES:
        return escaped
    return f"{escaped[: MAX_PATH_NAME_BYTES // 5].partition('%')[0]}~{hash_stream_name(name)}"


def hash_stream_name(name: str) -> str:
    return hashlib.blake2b(name.encode(), digest_size=4).hexdigest()
