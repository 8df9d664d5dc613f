"""Merges several tables into one, as for `--table 'order_*' --sink-table orders`.

Each table becomes a target. So it has its own cursor, and the column `_target` keeps equal keys of two tables apart.
Each call lists the tables again, and passes them on as `targets.values`.
"""

import dataclasses
import json
from collections.abc import Mapping
from pathlib import Path

from collect_node._plugin.context import TARGET
from collect_node.platform.loops import run_loop
from collect_node.plugin import CollectError, Source
from collect_node.schema.connections import ConnectionSpec
from collect_node.schema.spec import TaskSpec
from node.base.tuning import reserve_fork
from node.commands.copy.arguments import CopyArguments, build_task, find_default_schema
from node.commands.copy.job import CopyJob, prepare_jobs
from node.commands.copy.messages import CopyFailed
from node.commands.local_job import open_job
from node.commands.terminal.failures import UsageError
from node.core.protocol.jobs import JobStep
from node.execution.jobs.failures import classify_error
from node.execution.jobs.trial_job import build_trial_job
from node.spec.stream_patterns import is_stream_pattern
from node.spec.streams import merge_stream_rules
from plugins.catalog.registry import Registry
from plugins.shared.network.policy import CALLER_POLICY
from plugins.shared.tables.names import ALL_SCHEMAS, matches_name, split_name

Columns = Mapping[str, set[str]]
"""The names of the columns, by table. A collection of documents declares none."""


def turn_tables_into_targets(
    arguments: CopyArguments, source: ConnectionSpec, registry: Registry
) -> tuple[CopyArguments, list[str]]:
    """Return the arguments of the same copy with targets, and the names of its tables.

    Raises CopyFailed if the source cannot be read, and UsageError if the tables are missing or unlike each other.
    """
    job = _prepare_listing(arguments, source, registry)
    reserve_fork()  # this process is about to load drivers and start threads, which no worker may inherit
    tables = run_loop(_read_columns(job))

    # If the sink is in the source's database, a pattern may match the result of the last call.
    result_name = arguments.sink_table.rpartition(".")[2]
    tables = {
        name: columns
        for name, columns in tables.items()
        if not (name.rpartition(".")[2] == result_name and TARGET in columns)
    }
    _require_tables(arguments, job.task.spec, tables)
    _require_similar_columns(tables)

    schema = job.task.spec.source.get("schema") or ""
    table = "{target.id}"
    values = [{"id": name} for name in tables]
    if schema == ALL_SCHEMAS:
        schema, table = "{target.schema}", "{target.table}"
        for value in values:
            value["schema"], value["table"] = split_name(value["id"], find_default_schema(job.task.spec.source))

    settings = (f"targets.values={json.dumps(values)}", *arguments.settings)
    return dataclasses.replace(arguments, schema=schema, tables=(table,), settings=settings), list(tables)


def _prepare_listing(arguments: CopyArguments, source: ConnectionSpec, registry: Registry) -> CopyJob:
    """Return a job that selects the same tables. It never runs, so nothing is written to its sink."""
    listing = CopyArguments(
        source=arguments.source,
        sink="unused/",
        tables=arguments.tables,
        schema=arguments.schema,
        source_format=arguments.source_format,
        settings=tuple(setting for setting in arguments.settings if setting.startswith("source.")),
    )
    draft = build_task(listing, {"source": source, "sink": ConnectionSpec(url=listing.sink)}, registry)
    return prepare_jobs(draft, registry, Path())[0]


async def _read_columns(job: CopyJob) -> Columns:
    async with open_job(
        build_trial_job(job.task.data), job.config, {}, JobStep("source"), policy=CALLER_POLICY
    ) as plugins:
        try:
            async with plugins.open_source() as source:
                return await _describe_tables(source, job.task.spec)
        except CollectError as error:  # keep its code, by which the command knows to ask for a password
            fault = classify_error(error, JobStep("source"), plugins.credentials.secret_values)
    raise CopyFailed(fault.message, fault.code)


async def _describe_tables(source: Source, spec: TaskSpec) -> Columns:
    tables = {}
    for name in sorted(await source.list_streams()):
        if not merge_stream_rules(spec, name).skip:
            stream = await source.describe_stream(name)
            tables[name] = {field.name for field in stream.schema.fields}
    return tables


def _require_tables(arguments: CopyArguments, spec: TaskSpec, tables: Columns) -> None:
    for pattern, rule in spec.streams.items():
        is_required = not rule.skip and not is_stream_pattern(pattern)
        if is_required and not any(matches_name(pattern, name) for name in tables):
            raise UsageError(f"--table {pattern}: the source has no such table")
    if not tables:
        raise UsageError(f"--table {', '.join(arguments.tables)}: no table of the source matches")


def _require_similar_columns(tables: Columns) -> None:
    """Refuse a table that the pattern has matched by accident, as `order_*` matches `order_items`."""
    first, *others = tables
    for name in others:
        shared = tables[first] & tables[name]
        is_extension = shared in (tables[first], tables[name])  # a later shard may have gained many columns
        if not is_extension and 2 * len(shared) < len(tables[first] | tables[name]):
            raise UsageError(
                f"--table matches {first} and {name}, but most of their columns differ; choose a narrower pattern, "
                "such as 'order_[0-9]*'. To merge them anyway, list them in a file for --targets, and use "
                "--table '{target.id}'"
            )
