"""Checks a task with `[targets]` when it is submitted.

The source is checked with sample values in its placeholders. Only a run fills in the real values of the targets.
"""

import dataclasses
from collections.abc import Iterator
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node._plugin.options import PluginUsage
from collect_node._plugin.remedies import SetOption
from collect_node._plugin.tables import STREAM_PLACEHOLDER
from collect_node.plugin import Permanent, Source
from collect_node.schema.spec import PluginTable, TargetsSpec, TaskSpec
from node.base.systems import find_table_option
from node.spec import streams
from node.spec.addresses import split_suffix
from node.spec.effective import has_placed_sides
from node.spec.model import SpecContext
from node.spec.plugins import PluginChecker, describe_plugin_usage
from node.spec.problems import SpecProblems, escape_pointer
from node.spec.stream_sources import list_stream_options
from node.spec.target_templates import MARK, PLACES, SourceRenderer, TemplateError, list_used_fields, match_names
from node.spec.targets import SHARE, build_list_spec, build_targets, explain_loose_secret, has_variable_connection
from plugins.catalog.capabilities import VisitsSites
from plugins.catalog.traits import get_traits

_LIST = "/targets/source"
_SAME_SOURCE = "source: has no placeholder such as {target.id}, so all targets get the same rows"


def refuse_stray_placeholders(spec: TaskSpec, problems: SpecProblems) -> None:
    """Report `{target.FIELD}` where nothing fills it in. Raises InvalidSpec, because other errors would mislead."""
    if spec.targets is None:
        parts = {"source": {name: spec.source.get(name) for name in (*PLACES, "connection")}}
        parts["streams"] = {name: {"source": rule.source} for name, rule in spec.streams.items()}
        message = "has {target.FIELD}, but there is no list of targets"
        remedy = "add [targets] to the task, or --targets to `collect copy`"
    else:
        rules = {name: replace(rule, source=None) for name, rule in spec.streams.items()}
        parts = msgspec.to_builtins(replace(spec, source={}, streams=rules, targets=replace(spec.targets, values=None)))
        if len(spec.sink) == 1:
            parts["sink"] = spec.sink[0]
        message = "has {target.FIELD}, which is filled in only in [source]"
        remedy = "remove it; the column _target tells the rows of the targets apart"

    if pointers := list(_find_placeholders(parts, "")):
        for pointer in pointers:
            problems.add(pointer, message, remedy=remedy)
        problems.raise_if_invalid()


def _find_placeholders(value: Any, pointer: str) -> Iterator[str]:
    if isinstance(value, str) and MARK in value:
        yield pointer
    elif isinstance(value, dict | list):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _find_placeholders(key, pointer)
            yield from _find_placeholders(inner, f"{pointer}/{escape_pointer(str(key))}")


def check_target_rules(spec: TaskSpec, plugins: PluginChecker, problems: SpecProblems, *, placed: bool) -> None:
    """Check the list of targets, and refuse the keys of the task that cannot be combined with `[targets]`."""
    section = spec.targets
    assert section is not None

    for key in ("sites", "range", "limit"):
        if getattr(spec, key) is not None:
            problems.add(f"/{key}", "cannot be used with targets", remedy="remove one of them")
    if spec.diff is not None and spec.diff.schedule:
        remedy = "remove it, and run `collect diff TASK --target ID`"
        problems.add("/diff/schedule", "targets are compared one at a time", remedy=remedy)
    if len(spec.sink) > 1:
        problems.add("/sink", "a task with targets has one sink", remedy="write each as [sinks.NAME]")
    if has_placed_sides(spec):
        problems.add("/targets", "needs source and sink on the same node", remedy="use one [placement] for the task")
    if isinstance(section.max_failed, str) and not SHARE.fullmatch(section.max_failed):
        remedy = 'write a number such as 5, or a share such as "2%"'
        problems.add("/targets/max_failed", "is no number of targets", value=section.max_failed, remedy=remedy)
    if section.version == "":
        problems.add("/targets/version", "is empty", remedy="name a field of the list, such as updated_at")

    if not list_used_fields(spec.source, *list_stream_options(spec)):
        problems.hints.append(_SAME_SOURCE)
    if (section.source is None) == (section.values is None):
        problems.add(
            "/targets", "needs either source or values", remedy='write values = [{ id = "acme" }], for example'
        )
    elif section.source is not None:
        _check_list_source(build_list_spec(spec), plugins, problems, placed=placed or bool(spec.after))
    else:
        _check_values(spec, section, problems)


def _check_values(spec: TaskSpec, section: TargetsSpec, problems: SpecProblems) -> None:
    try:
        targets = build_targets(spec, section.values or ())
    except Permanent as error:
        problems.add("/targets/values", str(error))
    else:
        problems.hints += [f"targets.values: {each.id} will fail: {each.error}" for each in targets if each.error][:5]


def _check_list_source(reader: TaskSpec, plugins: PluginChecker, problems: SpecProblems, *, placed: bool) -> None:
    """Check `targets.source`: each run must be able to read it in full, as one table."""
    table = reader.source
    if "placement" in table:
        problems.add(f"{_LIST}/placement", "the list is read where the source runs", remedy="remove it")
    plugins.bind_connection("source", table, reader.tenant, _LIST, problems)
    if problems.has_error_at(_LIST):
        return

    plugin = plugins.check_table("source", table, _LIST, problems, placed=placed, usage=PluginUsage())
    if plugin is None or not issubclass(plugin, Source) or problems.has_error_at(_LIST):
        return

    if not plugin.replayable or plugin.captures_changes or "full" not in plugin.modes or _is_endless(table):
        remedy = "take the list from a file, a table, a query or an API"
        problems.add(f"{_LIST}/plugin", "cannot be read in full for each run", value=table["plugin"], remedy=remedy)
    elif streams.has_several_streams(reader, plugin):
        choice = SetOption(f"targets.source.{find_table_option(table['plugin']) or 'sheet'}", "NAME")
        problems.add(_LIST, "has several tables", remedy=f"to choose one, {choice}")


def _is_endless(table: PluginTable) -> bool:
    return table.get("idle_timeout") == "never"


def check_target_source(
    spec: TaskSpec, plugins: PluginChecker, problems: SpecProblems, *, placed: bool
) -> tuple[type[Source] | None, PluginTable]:
    """Check the source of a task with targets, with sample values in its placeholders.

    Returns (its class or None, the source with these values), or (None, {}) if they cannot be filled in. It also writes
    into `spec.source` what the check adds, such as the plugin of its connection or the digest of its code.
    """
    renderer = SourceRenderer(None)
    try:
        template = _bind_template(spec, plugins, problems)
        if problems.has_error_at("/source"):
            return None, {}
        sample = renderer.render_source(template)
    except TemplateError as error:
        _report_template_error(error, problems)
        return None, {}

    context = plugins.context
    variable = {name for name, is_variable in renderer.secrets.items() if is_variable}
    if renderer.has_variable_host and context.has_mesh:
        for name in sorted(context.secrets.intersection(renderer.secrets) - variable):
            if reason := explain_loose_secret(name, dict(context.bindings).get(name), is_variable=False):
                problems.add("/source", reason)

    # Skip the checks that need the values of a target: of the secrets, hosts and files that the list chooses.
    context = replace(
        context,
        secrets=context.secrets | variable,
        bindings=() if renderer.has_variable_host else context.bindings,
        folders={} if MARK in f"{template.get('path')}{template.get('url')}" else context.folders,
    )
    lenient = dataclasses.replace(plugins, _context=context)
    source = lenient.check_source(sample, describe_plugin_usage(spec), problems, placed=placed)
    spec.source.update({name: sample[name] for name in sample.keys() - template.keys()})  # such as a digest of its code
    if source is not None:
        _check_source_kind(spec, source, problems)
    return source, sample


def _report_template_error(error: TemplateError, problems: SpecProblems) -> None:
    problems.add("/".join(["/source", *(escape_pointer(str(key)) for key in error.path)]), error.reason)


def bind_shared_source(spec: TaskSpec, plugins: PluginChecker, problems: SpecProblems) -> None:
    """Copy the connection's plugin into `[source]`, and its address too unless each target has its own connection."""
    try:
        _bind_template(spec, plugins, problems)
    except TemplateError as error:
        _report_template_error(error, problems)


def _bind_template(spec: TaskSpec, plugins: PluginChecker, problems: SpecProblems) -> PluginTable:
    """Add the plugin and the address of its connection to `[source]`, and return that table. Raises TemplateError.

    If the connection's name has a placeholder, `[source]` gets only the plugin. The result is then a copy, with the
    address of the first connection that a target could name.
    """
    template = spec.source
    if has_variable_connection(template):
        SourceRenderer(None).render_source({"connection": template["connection"]})
        own = sorted(info.name for info in plugins.context.connections.values() if info.tenant == spec.tenant)
        template = template | {"connection": next(match_names(template["connection"], own), template["connection"])}
    plugins.bind_connection("source", template, spec.tenant, "/source", problems)
    if "plugin" in template:
        spec.source["plugin"] = template["plugin"]
    return template


def _check_source_kind(spec: TaskSpec, source: type[Source], problems: SpecProblems) -> None:
    table = spec.source
    compares_runs = source.compares_runs and not issubclass(source, VisitsSites)
    can_reread = source.replayable and not (compares_runs or (_is_endless(table) and not source.captures_changes))
    if source.captures_changes:
        _check_change_source(spec, problems)
    if issubclass(source, VisitsSites):
        _check_site_source(table, problems)

    if get_traits(table).runs_program or not can_reread:
        remedy = "use a source for SQL, MongoDB, HTTP, pages, feeds, files or Python, or submit a task for each target"
        problems.add("/source/plugin", "cannot be used with targets", value=table["plugin"], remedy=remedy)
    elif (
        not problems.has_error_at("/source")
        and MARK in streams.get_stream_label(table, source)
        and any(map(streams.has_placeholder, spec.sink))
    ):
        problems.add("/sink", "has {stream}, so the list would choose where rows go", remedy="write a fixed name")


def _check_change_source(spec: TaskSpec, problems: SpecProblems) -> None:
    if spec.source.get("slot"):
        problems.add("/source/slot", "each target needs a replication slot of its own", remedy="remove it")
    if any(get_traits(table).is_file for table in spec.sink if "plugin" in table):
        remedy = "write into PostgreSQL, MySQL, SQLite or DuckDB"
        problems.add("/sink", "a folder cannot take the changes of several targets", remedy=remedy)


def _check_site_source(table: PluginTable, problems: SpecProblems) -> None:
    """Check a crawl with targets. Each target is a small crawl of its own, with one URL.

    Unless `depth`, `follow` or `store` is given, it sets `depth = 0` in the table, so that only this URL is read.
    """
    if not table.keys() & {"depth", "follow", "store"}:
        table["depth"] = 0
    if len(table["urls"]) > 1:
        problems.add("/source/urls", "a target has only one URL", remedy="give each URL a row in the list")
    for option in ("login", "render"):
        if table.get(option):
            remedy = "remove it, or write the URLs into `urls` and leave out [targets]"
            problems.add(f"/source/{option}", "would start again for each target", remedy=remedy)


def choose_layout(spec: TaskSpec, source: type[Source], context: SpecContext, problems: SpecProblems) -> None:
    """Decide whether the sink keeps the rows and state of each target apart, or takes all targets as one result.

    Sets `targets.one_result` in `spec` if the task needs the latter, and reports what the chosen layout cannot do. Call
    it only if the task's plugins are valid.
    """
    section = spec.targets
    assert section is not None
    sink = spec.sink[0]
    obstacle = _find_scope_obstacle(source, sink, is_wanted=bool(section.version) or section.one_result is False)
    has_cursor = spec.mode != "full" or source.captures_changes

    names_one_file = get_traits(sink).is_file and split_suffix(str(sink.get("path", "")))[0]
    # On a node, tasks have always used such a path with scopes, and must keep their layout.
    needs_one_file = names_one_file and context.runs_here
    if section.one_result is None and (obstacle or needs_one_file) and not (has_cursor or section.version):
        spec.targets = replace(section, one_result=True)
    if section.version and source.captures_changes:
        problems.add("/targets/version", "cannot be used with change capture", remedy="remove it")

    if spec.has_one_result:
        _check_one_result(spec, source, problems)
    elif needs_one_file:
        remedy = "name a database, or a folder such as lake/"
        problems.add("/sink", "is one file, but each of these targets replaces only its own rows", remedy=remedy)
    elif obstacle:
        pointer, remedy = obstacle
        setting = "version" if section.version else "one_result = false"
        if has_cursor:
            setting = "a cursor"
        problems.add(pointer, f"cannot be used with targets and {setting}", remedy=remedy)
    elif names_one_file and section.one_result is None and not (has_cursor or streams.has_placeholder(sink)):
        problems.hints.append("each target gets a file of its own; for a single file, set targets.one_result = true")


def _find_scope_obstacle(source: type[Source], sink: PluginTable, *, is_wanted: bool) -> tuple[str, str] | None:
    """Return the pointer and the remedy if the rows and the state of each target cannot be kept apart.

    `is_wanted`: the task asks for that. MongoDB takes one result otherwise, which is cheaper.
    """
    traits = get_traits(sink)
    if issubclass(source, VisitsSites):
        return "/source/plugin", "let the list name only the new pages, and append or upsert their rows"
    if traits.has_optional_scopes and is_wanted and not source.captures_changes:
        has_many_databases = STREAM_PLACEHOLDER in str(sink.get("url"))
        return ("/sink/url", "write into one database") if has_many_databases else None
    if not (traits.has_dialect or traits.is_file):
        return "/sink/plugin", "write into PostgreSQL, MySQL, SQLite, DuckDB, or a folder of CSV, JSON Lines or Parquet"
    if sink.get("replace_by"):
        return "/sink/replace_by", "remove it, or upsert by a key"
    return None


def _check_one_result(spec: TaskSpec, source: type[Source], problems: SpecProblems) -> None:
    remedy = "write into an SQL database or a folder, without targets.one_result"
    if spec.mode != "full" or source.captures_changes:
        problems.add("/targets/one_result", "has no cursor for each target", remedy=f"copy in full, or {remedy}")
    elif spec.streams or streams.has_several_streams(spec, source):
        problems.add("/source", "has several tables, but one result has one", remedy=f"choose one, or {remedy}")
    assert spec.targets is not None
    if spec.targets.version:
        problems.add("/targets/version", "needs a state for each target", remedy="remove one_result")
    if spec.targets.max_failed:
        remedy = "limit the failed targets with errors.max, or set one_result = false"
        problems.add("/targets/max_failed", "cannot be used with one result", remedy=remedy)
    if spec.diff is not None:
        problems.add("/diff", "one result of targets cannot be compared", remedy="remove [diff]")
