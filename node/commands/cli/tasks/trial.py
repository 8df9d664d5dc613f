"""`collect try`: reads the first records of a task's source, without a node and without writing anything."""

import sys
from decimal import Decimal
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from cyclopts import Parameter

from collect_node.platform.loops import run_standard_loop
from node.commands.cli.session import Output
from node.commands.cli.tasks.show import format_streams
from node.commands.local_job import open_job
from node.commands.logins.local_connections import export_connections
from node.commands.terminal.failures import FAILED, OK, UsageError, build_refusal_error, format_json, sanitize_text
from node.commands.terminal.inputs import load_node_config
from node.commands.terminal.output import format_pairs, format_table, print_result, print_warning, print_warnings
from node.commands.terminal.spec_files import read_specs

if TYPE_CHECKING:
    from collect_node._plugin.data import SelectorMatches
    from collect_node.schema.spec import TaskSpec
    from node.config.config import Config
    from node.core.protocol.jobs import Job
    from node.execution.jobs.trial import Sample
    from node.spec.check import CheckedSpec

TRIAL_TIMEOUT = 60.0
"""Seconds that the source has to deliver its records."""
MAX_COLUMNS = 6
"""Columns that a table of records shows."""


def try_task(
    file: Annotated[str, Parameter(help="Task file. - reads standard input.")],
    *,
    records: Annotated[int, Parameter(help="How many rows to show.")] = 5,
    stream: Annotated[str, Parameter(help="The table whose rows to show. By default the first that has any.")] = "",
    target: Annotated[str, Parameter(help="With [targets]: the id of the one to read. By default the first.")] = "",
    due: Annotated[str, Parameter(help="The day or the time to fill into {due}. By default now.")] = "",
    config: Annotated[Path | None, Parameter(help="node.toml with the roots and networks to use.")] = None,
    output: Output = "table",
) -> int:
    """Connect to the source of a task and show its first rows. Needs no node, and writes nothing.

    It also shows the type of each field, and the column that the sink would create for it. For a crawl, it shows
    what each selector finds.

    It uses the folders and secrets that a node would have if you started it here. Without a node.toml, it reaches
    private addresses too.

    For example:

        collect try weather.toml
    """
    from node.execution.jobs.trial_job import build_trial_job
    from node.spec.effective import list_sources
    from node.spec.sinks import describe_destinations
    from plugins.catalog.registry import Registry

    (label, spec), *more = read_specs(file)
    if more:
        raise UsageError(f"{file} holds {1 + len(more)} tasks; try one at a time")
    if target and "targets" not in spec:
        raise UsageError(f"--target: {label} has no [targets]; leave it out")

    settings = _allow_sendable_functions(load_node_config(config), label, spec)
    connections = export_connections(spec)
    tasks = check_local_task(label, spec, settings, connections)
    for hint in dict.fromkeys(hint for task in tasks for hint in task.hints):
        print_warning(f"{label}: {hint}")

    if settings.source is None:
        for source in list_sources(tasks[0].spec):
            settings = _allow_source_host(settings, source)

    due_ms = _choose_due_time(due, tasks[0].spec)
    if dated := _describe_dated_options(tasks[0].spec, due_ms):  # first, because they may explain an error
        print(f"{format_pairs(dated)}\n", file=sys.stdout if output == "table" else sys.stderr, flush=True)

    job = build_trial_job(tasks[0].data, due_ms=due_ms)
    result = run_standard_loop(
        _run_trial(job, tasks[0], settings, connections, max(1, records), stream=stream, target=target)
    )
    print_warnings(result.warnings)
    folders = {name: str(root.path) for name, root in settings.roots.items()}
    result.sinks = [
        line for task in tasks for line in describe_destinations(task.spec, folders, Registry.from_entry_points())
    ]

    if output == "table":
        _print_sample(result)
    else:
        print_result(result, result.records, output, exact=True)
    return OK if result.records and not any(stream.error for stream in result.streams) else FAILED


def _choose_due_time(due: str, spec: "TaskSpec") -> int:
    from node.base.clock import read_wall_ms
    from node.spec.due import uses_due
    from node.spec.due_rules import parse_single_due

    if not due:
        return read_wall_ms()
    if not uses_due(spec):
        raise UsageError("--due: the task does not use {due}; leave it out")
    try:
        return parse_single_due(due, spec)
    except ValueError as error:
        raise UsageError(f"--due: {error}") from None


def _describe_dated_options(spec: "TaskSpec", due_ms: int) -> dict[str, str]:
    """Return the due time, and each option that uses it with its value. Empty if the task does not use `{due}`."""
    from node.spec.due import fill_due, format_due_time, get_option, list_filled_texts

    if not (texts := list_filled_texts(spec)):
        return {}
    filled = msgspec.to_builtins(fill_due(spec, due_ms))
    options = {".".join(map(str, dated.path)): " ".join(str(get_option(filled, dated.path)).split()) for dated in texts}
    return {"due": format_due_time(due_ms, spec.timezone)} | options


def _allow_sendable_functions(config: "Config", label: str, spec: dict[str, Any]) -> "Config":
    """Allow the Python functions that `collect submit` would send, unless there is a node.toml that accepts no code."""
    from node.commands.cli.tasks.code import locate_sendable_functions

    if config.source is not None and not config.exec.accept_code:
        return config
    functions = config.exec.functions | locate_sendable_functions(label, spec, config.exec.functions)
    return msgspec.structs.replace(config, exec=msgspec.structs.replace(config.exec, functions=functions))


def _allow_source_host(config: "Config", source: dict[str, Any]) -> "Config":
    """Allow the private addresses of the source, as `collect copy` does, and say that a node would not."""
    from node.spec.hosts import find_host, list_private_addresses
    from node.spec.target_templates import has_variable_host
    from plugins.catalog.registry import Registry, is_built_in
    from plugins.shared.network.net import NetworkRules

    if has_variable_host(source):
        print_warning("a node reaches the private hosts of a list only if [network] allow has their addresses")
        return _allow_private_hosts(config)
    if source.get("connection"):  # it brings its own permission
        return config

    host = find_host(source)
    plugin = Registry.from_entry_points().find_plugin("source", source.get("plugin", ""))
    if host is None and plugin is not None and not is_built_in(plugin):  # only its own code knows its host
        return _allow_private_hosts(config)

    rules = NetworkRules(config.network.allow)
    if not (private := list(filter(rules.find_block_reason, list_private_addresses(host)))):
        return config
    print_warning(f"a node reaches {host} only through a connection, or with [network] allow = {format_json(private)}")
    network = msgspec.structs.replace(config.network, allow=(*config.network.allow, *private))
    return msgspec.structs.replace(config, network=network)


def _allow_private_hosts(config: "Config") -> "Config":
    from plugins.shared.network.net import METADATA_NETWORKS

    network = msgspec.structs.replace(
        config.network, allow=("0.0.0.0/0", "::/0"), deny=(*config.network.deny, *METADATA_NETWORKS)
    )
    return msgspec.structs.replace(config, network=network)


def check_local_task(
    label: str, spec: dict[str, Any], config: "Config", connections: dict[str, str]
) -> list["CheckedSpec"]:
    from collect_node.schema.tasks import ProblemItem
    from node.base.problems import build_validation_error
    from node.execution.host.programs import check_local_configs, list_programs
    from node.execution.host.secrets import Secrets
    from node.spec.check import SpecChecker
    from node.spec.model import SpecContext
    from node.spec.problems import InvalidSpec
    from plugins.catalog.registry import Registry

    context = SpecContext(
        roots={name: root.shared for name, root in config.roots.items()},
        folders={name: str(root.path) for name, root in config.roots.items()},
        secrets=Secrets(config.node.data_dir / "secrets").list_names(),
        connections=Secrets(None, connections).list_connections(),
        nodes=frozenset(),
        has_mesh=False,
        programs=list_programs(config).list_offers().union(config.exec.programs),
    )
    try:
        if "sites" in spec:
            remedy = "remove `sites` from the file, and try it at one of the sites"
            raise InvalidSpec([ProblemItem(pointer="/sites", message="the source is at the sites", remedy=remedy)])
        # Only a mesh can check these keys.
        wanted = {key: value for key, value in spec.items() if key not in ("placement", "on_partition")}
        tasks = SpecChecker(Registry.from_entry_points(), context).check_file(wanted)
        return check_local_configs(tasks, list_programs(config))
    except InvalidSpec as error:
        raise build_refusal_error(label, build_validation_error(error.items).problem) from None


async def _run_trial(
    job: "Job",
    checked: "CheckedSpec",
    config: "Config",
    connections: dict[str, str],
    max_records: int,
    *,
    stream: str,
    target: str,
) -> "Sample":
    from node.core.protocol.jobs import JobStep
    from node.execution.jobs.trial import read_sample
    from node.features.targets.trial import narrow_to_target

    step = JobStep("source", checked.spec.source["plugin"])
    async with open_job(job, config, connections, step) as plugins:
        return await read_sample(
            plugins,
            max_records,
            timeout=TRIAL_TIMEOUT,
            queues=True,
            choose_target=narrow_to_target,
            stream=stream,
            target=target,
        )


def _format_value(value: Any) -> str:
    """Format a value of a record as it is. A table would round numbers and group their digits."""
    if isinstance(value, str | Decimal):
        return str(value)
    return "-" if value is None else format_json(value)


def _describe_selector(matches: "SelectorMatches") -> dict[str, str]:
    share = f"{matches.hits} of {matches.tried}" if matches.hits else f"nothing in {matches.tried}"
    finds = share if matches.tried else "not tried"
    return {"for": matches.name, "selector": matches.selector, "finds": finds, "example": matches.example[:60]}


def _print_sample(result: "Sample") -> None:
    print(format_pairs({"source": result.source, "shards": result.shards, "would write to": ", ".join(result.sinks)}))
    if result.target:
        print(f"\nthe target {sanitize_text(result.target)}, of {result.targets:,} (--target shows another)")
    if result.streams:
        print(f"\n{format_streams(result.streams)}")

    if result.stream and result.records:
        print(f"\nthe table {sanitize_text(result.stream)} (--stream shows another):")
    if result.fields:
        rows = [
            {"field": name, "type": kind} | {f"in {sink}": columns[name] for sink, columns in result.columns.items()}
            for name, kind in result.fields.items()
        ]
        print(f"\n{format_table(rows)}")
    if result.selectors:
        print(f"\n{format_table(list(map(_describe_selector, result.selectors)))}")

    if not result.records:
        print("\nthe source has no rows for this task")
    else:
        columns = list(result.fields)[:MAX_COLUMNS]
        rows = [{name: _format_value(record.get(name)) for name in columns} for record in result.records]
        print(f"\n{format_table(rows, headings={})}")
        if len(result.fields) > MAX_COLUMNS:
            print(f"{MAX_COLUMNS} of {len(result.fields)} fields are shown; --output json shows all")

    for reason, count in result.left_out.items():
        print(f"left out: {count:,} {sanitize_text(reason)}")
    for note in result.notes:
        print(sanitize_text(note))
    if result.note:
        print(result.note)
