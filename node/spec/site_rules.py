"""Checks the rules for a task with `sites`. Its source and transforms run at the sites, its sink in the main mesh."""

import copy
import re
from collections.abc import Mapping

from collect_node._plugin.options import PluginUsage
from collect_node._plugin.tables import STREAM_PLACEHOLDER
from collect_node.plugin import InvalidOption, Source
from collect_node.schema.connections import NAME_PATTERN, ConnectionInfo
from collect_node.schema.spec import PluginTable, TaskSpec
from node.base.systems import load_systems
from node.spec.addresses import find_url_table
from node.spec.connections import bind_table, list_sample_connections
from node.spec.plugins import PluginChecker
from node.spec.problems import SpecProblems, escape_pointer
from node.spec.streams import get_stream_label, list_all_transforms, list_stream_filters
from plugins.catalog.traits import get_traits

MAX_LABELS = 32
_LABEL = re.compile(r"[A-Za-z0-9._/:@+-]{1,63}")
_UNSUPPORTED = {
    "steps": "run them in a task with a schedule that reads the sink",
    "after": "use a schedule instead",
}


def check_labels(labels: Mapping[str, str], pointer: str, problems: SpecProblems) -> None:
    """Check the labels of a site, or those by which a task selects sites."""
    if len(labels) > MAX_LABELS:
        problems.add(pointer, f"has more than {MAX_LABELS} labels")
        return
    for key, value in labels.items():
        if not (_LABEL.fullmatch(key) and _LABEL.fullmatch(value)):
            problems.add(
                f"{pointer}/{escape_pointer(key[:64])}",
                "is not a valid label",
                value=value,
                allowed="for key and value, 1 to 63 letters, digits or . _ / : @ + -",
            )


def check_site_rules(spec: TaskSpec, problems: SpecProblems) -> None:
    """Check the labels in `sites`, and that the task has a name, one sink and no setting that sites do not support."""
    check_labels(spec.sites or {}, "/sites", problems)
    if spec.name is None and not problems.has_error_at("/name"):
        problems.add("/name", "a task with 'sites' needs a name", remedy='add name = "..."')
    if len(spec.sink) > 1:
        problems.add("/sink", "a task with 'sites' has one sink", remedy="write each as [sinks.NAME]")
    for key, remedy in _UNSUPPORTED.items():
        if getattr(spec, key):
            problems.add(f"/{key}", "cannot be used with 'sites'", remedy=remedy)
    if spec.on_partition == "pause":
        problems.add("/on_partition", "cannot be used with 'sites', which collect without a link", remedy="remove it")

    policies = [table for table in list_all_transforms(spec) if get_traits(table).limits_fields]
    if any(table.get("new_fields") != "evolve" and not table.get("fields") for table in policies):
        problems.add(
            "/transform",
            "with 'sites', the transform schema needs `fields`, or a stolen site could add columns anyway",
            remedy='list them, such as fields = ["id", "total"]',
        )


def check_site_sink(
    spec: TaskSpec,
    source: type[Source] | None,
    table: PluginTable,
    plugins: PluginChecker,
    *,
    pointer: str,
    problems: SpecProblems,
) -> None:
    """Refuse a sink with which one site could replace the rows of another."""
    sink = plugins.registry.get_sink_traits(table)
    if ("replace" in sink.modes or sink.mirrors_changes) and not sink.separates_sites:
        problems.add(
            f"{pointer}/plugin",
            f"the sink {table['plugin']!r} cannot keep the rows of several sites apart",
            remedy="use another sink, or a version that has `separates_sites`",
        )
    if not problems.has_error_at("/source"):
        _check_queue(spec, source, table, pointer, problems)


def _check_queue(
    spec: TaskSpec, source: type[Source] | None, table: PluginTable, pointer: str, problems: SpecProblems
) -> None:
    """Refuse a queue name without a fixed prefix, with which a site could write to any queue of the sink's server.

    A queue, unlike a table, does not record which task owns it, so only its name can confine a site.
    """
    wanted = list_stream_filters(spec.source, source)[0] if source else []
    is_listed = wanted and not any(pattern.startswith(("*", "?", "[")) for pattern in wanted)
    fixed: tuple[str, ...] = ("{_site}",)  # the placeholders whose values a site cannot choose freely
    if is_listed or (source and get_stream_label(spec.source, source)):
        fixed += (STREAM_PLACEHOLDER,)

    for option, name in _list_queue_names(table).items():
        # With "", the sink takes the names from the source. A leading placeholder leaves no fixed prefix either.
        if name == "" or (name.startswith("{") and not name.startswith(fixed)):
            problems.add(
                f"{pointer}/{option}",
                "would let a site write to any queue of the server",
                value=name or None,
                remedy=f'add a prefix, such as "sites.{name or STREAM_PLACEHOLDER}"',
            )


def _list_queue_names(table: PluginTable) -> dict[str, str]:
    """Map each option that names a queue to its value. With "", the sink takes the names from the source."""
    system = load_systems().find_by_plugin(table["plugin"])
    if system is not None and system.path_names_table:
        url = str(table.get("url") or table.get("connection_url"))
        return {system.table_option: str(table.get(system.table_option) or find_url_table(url))}
    options = () if table.get("exchange") else get_traits(table).queue_options
    return {option: str(table[option]) for option in options if table.get(option)}


def check_site_source(
    table: PluginTable, usage: PluginUsage, plugins: PluginChecker, problems: SpecProblems
) -> tuple[type[Source] | None, PluginTable]:
    """Check the source of a task with `sites`, as far as is possible without a site.

    Returns (its class, its table). If it names a connection, the table has the address of a sample connection. The
    class is None if the plugin is unknown, the connection is stated wrongly, or only the sites can check it.
    """
    name = table.get("plugin")
    connection = table.get("connection")
    source = plugins.registry.find_source(name) if isinstance(name, str) else None
    if "connection_url" in table:
        problems.add("/source/connection_url", "each site has its own connection", remedy="remove it")
    elif "connection" in table and not (isinstance(connection, str) and re.fullmatch(NAME_PATTERN, connection)):
        problems.add("/source/connection", "is not a valid name", allowed="1 to 63 letters, digits, _ and -")
    elif connection and name is None:
        problems.add(
            "/source/plugin",
            "'plugin' is missing, and only the sites know the connection",
            remedy='name it, such as plugin = "sql"',
        )
    # Without a connection, the options are complete, so the ordinary check applies. It also handles an unknown plugin.
    elif source is None or not connection:
        return plugins.check_source(table, usage, problems, placed=True), table
    elif (sample := _check_with_any_connection(source, table, usage, plugins, problems)) is not None:
        return source, sample
    return None, table


def _check_with_any_connection(
    source: type[Source], table: PluginTable, usage: PluginUsage, plugins: PluginChecker, problems: SpecProblems
) -> PluginTable | None:
    """Check a source whose connection only the sites know, by trying a sample connection of each kind.

    Reports the errors of the best fit, and returns the table with its address. Returns None if no sample fits.
    """

    def check_with(info: ConnectionInfo) -> tuple[SpecProblems, PluginTable]:
        errors = SpecProblems()
        bound = table
        try:
            bound = bind_table(copy.deepcopy(table), info, source)
            plugins.check_source(bound, usage, errors, placed=True)
        except InvalidOption as error:
            errors.add(f"/source/{error.field}", error.message, allowed=error.allowed, remedy=error.remedy)
        return errors, bound

    results = list(map(check_with, list_sample_connections(table["connection"])))
    misfits = [f"/source/{key}" for key in ("url", "path") if key not in table]
    usable = [result for result in results if not result[0].has_error_at("/source/plugin")] or results
    fitting = [result for result in usable if not any(map(result[0].has_error_at, misfits))]
    if not fitting:
        return None  # a plugin of a third party may have a scheme of its own
    errors, bound = min(fitting, key=lambda result: len(result[0].items))
    problems.items += errors.items
    problems.hints += errors.hints
    return bound
