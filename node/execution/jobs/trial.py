"""Reads the first records of a source and sends them through the transforms. It opens no sink."""

import asyncio
import contextlib
import functools
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any

import msgspec

from collect_node._data.text_times import INSTANT_KINDS, infer_time_type
from collect_node._data.values import infer_type
from collect_node._plugin.changes import ChangeContext
from collect_node._plugin.data import SelectorMatches
from collect_node.plugin import CollectContext, Field, FollowsLog, Permanent, Record, Schema, ShardPlan, Source
from collect_node.schema.tasks import StreamStatus
from node.core.plan_view import describe_stream_plan
from node.core.protocol.jobs import NO_STEP
from node.core.protocol.run_notes import CHOICES, PROPOSED_KEY, TIMES, list_notes
from node.execution.checks.shared_names import bind_shared_names
from node.execution.host.change_rules import build_change_context
from node.execution.host.dead_letters import DeadLetters
from node.execution.host.endpoint_source import EndpointSource
from node.execution.host.loop import JobControl
from node.execution.host.plugins import JobPlugins
from node.execution.host.records import close_stream
from node.execution.host.secrets import mask_record, mask_secrets, replace_surrogates
from node.execution.jobs.planning import (
    RunPlanner,
    StreamFailure,
    collects_several_streams,
    find_unmatched_patterns,
    narrow_to_only_stream,
    narrow_to_stream,
)
from node.execution.jobs.source_tables import SourceTable, list_source_tables
from node.execution.pipeline.change_transforms import create_transforms
from node.execution.pipeline.transforms import check_batch_type
from node.execution.stages.choices import propose_key
from plugins.catalog.capabilities import ChoosesOptions, require_capability
from plugins.catalog.traits import TRAITS, get_traits
from plugins.shared.records.json_batches import to_json_batch

TRIAL_TIMEOUT = 15.0
"""Seconds that the source gets on a node. The answer must come before a client gives up."""
MAX_RECORDS = 5
MAX_FIELDS = 100
MAX_REASONS = 10
MAX_VALUE_LENGTH = 200
"""Maximum records, fields, reasons and characters per value. The answer must fit in a message between nodes."""
QUEUE_NOTE = "The source answers. No row was read, because that would take it from the queue."
STREAM_HINT = "sample_stream"
"""The hint of a trial's job that names the stream to read."""
TABLES_HINT = "sample_tables"
"""The hint of a trial's job that asks for the tables of the source instead of records."""


class Sample(msgspec.Struct, kw_only=True):
    """The first records of a source as the sinks would get them, and what else a trial has found.

    Attributes:
        source: The name of the source plugin.
        shards: The number of shards that the source has planned.
        fields: The type of each field, by name.
        records: The records, after the transforms.
        left_out: The number of rejected or dropped records, by reason.
        note: Why there are no more records.
        streams: How each stream would be collected.
        stream: The stream that the records come from.
        columns: For each sink with typed columns, by plugin name, the type in which it would store each field.
        warnings: How a run could harm the source, and which selectors find nothing.
        selectors: What each selector of a crawl has found.
        tables: All tables in the database of the source, if they were asked for.
        target: The target that the records come from.
        targets: The number of targets in the task's list.
        notes: The options that a run would choose, and a proposed key.
        key: The fields of that key. It is unique in the sample, which does not prove that it is one.

    """

    source: str
    shards: int = 0
    fields: dict[str, str] = {}
    records: list[Record] = []
    left_out: dict[str, int] = {}
    note: str = ""
    sinks: list[str] = []
    streams: list[StreamStatus] = []
    stream: str = ""
    columns: dict[str, dict[str, str]] = {}
    warnings: list[str] = []
    selectors: list[SelectorMatches] = []
    tables: list[SourceTable] = []
    target: str = ""
    targets: int = 0
    notes: list[str] = []
    key: list[str] = []


ChooseTarget = Callable[[Sample, JobPlugins, str], Awaitable[JobPlugins]]
"""Returns the plugins of the target with this id, or else of the first valid one, and notes that in the sample."""


async def read_sample(
    plugins: JobPlugins,
    max_records: int,
    *,
    timeout: float,
    queues: bool,
    choose_target: ChooseTarget,
    stream: str = "",
    target: str = "",
) -> Sample:
    """Read the first records of a source, and transform them. Raises the errors of the plugins.

    Args:
        plugins: The plugins of the job.
        max_records: The most records to return.
        timeout: The seconds after which the reading ends.
        queues: Whether to read from a queue too. The queue gets its records back.
        choose_target: Narrows a task with targets to one of them.
        stream: The stream to read, if there are several. By default, the first that has records.
        target: The id of the target to read, for a task with targets. By default, the first that is valid.

    """
    result = Sample(source=plugins.info.source)
    try:
        async with contextlib.AsyncExitStack() as stack, asyncio.timeout(timeout) as limit:
            if plugins.info.spec.targets is not None:
                plugins = await choose_target(result, plugins, target)
            source = await stack.enter_async_context(plugins.open_source())
            if plugins.info.captures_changes:
                await _sample_tables(result, source, plugins, stream, max_records)
            else:
                await _sample_streams(result, source, plugins, stream, max_records, queues=queues)
    except TimeoutError:
        if not limit.expired():
            raise
        if not (result.records or result.left_out or any(each.tried for each in result.selectors)):
            raise Permanent(f"it has sent nothing within {timeout:g} seconds", code="timeout") from None
        result.note = f"No more rows came within {timeout:g} seconds."

    del result.records[max_records:]
    result.warnings += [
        f"{each.name}: the selector {each.selector!r} finds nothing"
        for each in result.selectors
        if each.tried and not each.hits
    ]
    return result


async def _sample_streams(
    result: Sample, whole: Source, plugins: JobPlugins, stream: str, max_records: int, *, queues: bool
) -> None:
    if not get_traits(plugins.info.spec.source).is_api:  # for an API, the first request of the sample is the check
        await whole.check_connection()
    for narrowed in await _narrow_to_streams(result, whole, plugins, stream):
        source = await whole.open_endpoint(narrowed.info.stream_name) if isinstance(whole, EndpointSource) else whole
        plans = await source.plan(narrowed.build_request())
        result.stream = narrowed.info.stream_name
        result.shards = len(plans)
        if queues or plugins.info.replayable:
            try:
                await _fill_sample(result, source, narrowed, plans, max_records)
            finally:  # also when the time is up
                result.selectors += source.list_selector_matches()
                result.key = propose_key(narrowed.info, result.records) if isinstance(source, ChoosesOptions) else []
                result.notes = _list_notes(result, source, narrowed)
        else:
            result.note = QUEUE_NOTE
        if result.records:
            break


def _list_notes(result: Sample, source: Source, plugins: JobPlugins) -> list[str]:
    if not isinstance(source, ChoosesOptions):
        return list_notes({CHOICES: plugins.notices.pending.fields.get(plugins.info.stream_name + CHOICES, [])})
    choices = plugins.notices.mask_text(source.describe_choices())
    times = [name for name, kind in result.fields.items() if kind in INSTANT_KINDS]
    return list_notes({CHOICES: [choices] if choices else [], TIMES: times, PROPOSED_KEY: result.key})


async def _sample_tables(result: Sample, source: Source, plugins: JobPlugins, wanted: str, max_records: int) -> None:
    """Sample the tables of a source that `captures_changes` into `result`, until one has records.

    It uses the source's previews, because `collect` would create objects on the server, such as a replication slot.
    """
    changes = build_change_context(plugins.info.job, plugins.info.spec, plugins.info.registry)
    preview = await require_capability(source, FollowsLog).preview_changes(changes)
    modes = ["upsert" if changes.mirrors else "append"]
    find_unmatched_patterns(plugins.info, list(preview.keys))
    await bind_shared_names(plugins, list(preview.keys))

    result.shards = 1
    result.warnings += preview.warnings
    result.streams = [
        StreamStatus(name=name, state="skipped")
        if changes.get_rules(name).skip
        else StreamStatus(name=name, state="pending", mode="incremental", write_modes=modes, key=key)
        for name, key in preview.keys.items()
    ]

    tables = [stream.name for stream in result.streams if stream.state == "pending" and wanted in ("", stream.name)]
    if wanted and not tables:
        raise Permanent(f"would not collect a table {wanted!r}; leave out --stream to list them", code="options")
    for table in tables:
        result.stream = table
        await _fill_sample(result, source, plugins, [ShardPlan(key="0")], max_records, changes)
        if result.records:
            break


async def _narrow_to_streams(result: Sample, source: Source, plugins: JobPlugins, wanted: str) -> Iterable[JobPlugins]:
    """List the streams in `result`, and return the plugins of each that may give the sample."""
    if not collects_several_streams(plugins.info, source):
        if wanted:
            raise Permanent("has a single table; leave out --stream", code="options")
        await bind_shared_names(plugins)
        narrowed = await narrow_to_only_stream(plugins, source)
        result.streams = [describe_stream_plan(narrowed.info.job.stream)] if narrowed.info.job.stream else []
        return [narrowed]

    chosen = await RunPlanner(
        plugins,
        JobControl(),
        lambda error, _: StreamFailure(mask_secrets(str(error), plugins.credentials.secret_values)),
    ).choose_streams(source)
    result.streams = list(map(describe_stream_plan, chosen))

    # A stream has a status only if a run would not collect it: it is skipped, missing or has failed.
    readable = [stream for stream in chosen if not stream.status and wanted in ("", stream.name)]
    errors = [
        f"table {stream.name}: {stream.error}" for stream in chosen if stream.error and wanted in ("", stream.name)
    ]
    if errors and not readable:
        raise Permanent(errors[0], code="stream")
    if wanted and not readable:
        raise Permanent(f"would not collect a table {wanted!r}; leave out --stream to list them", code="options")
    return (narrow_to_stream(plugins, stream) for stream in readable)


async def read_short_sample(plugins: JobPlugins, choose_target: ChooseTarget) -> Sample:
    """Read a sample for the API, in which each value is a short text without secrets."""

    def format_value(value: Any) -> str:
        if not isinstance(value, str):
            value = msgspec.json.encode(value, enc_hook=repr).decode()
        masked = replace_surrogates(mask_record(value, plugins.credentials.secret_values))
        return masked if len(masked) <= MAX_VALUE_LENGTH else f"{masked[: MAX_VALUE_LENGTH - 1]}…"

    if plugins.info.job.hints.get(TABLES_HINT):
        if plugins.info.spec.targets is not None:
            plugins = await choose_target(Sample(source=""), plugins, "")
        return Sample(source=plugins.info.source, tables=await list_source_tables(plugins))

    result = await read_sample(
        plugins,
        MAX_RECORDS,
        timeout=TRIAL_TIMEOUT,
        choose_target=choose_target,
        queues=False,
        stream=str(plugins.info.job.hints.get(STREAM_HINT, "")),
    )

    names = {name: format_value(name)[: MAX_VALUE_LENGTH // 2] for name in list(result.fields)[:MAX_FIELDS]}
    result.fields = {short: format_value(result.fields[name]) for name, short in names.items()}
    result.columns = {
        sink: {short: format_value(columns[name]) for name, short in names.items()}
        for sink, columns in result.columns.items()
    }
    result.records = [
        {short: format_value(record[name]) for name, short in names.items() if record.get(name) is not None}
        for record in result.records
    ]
    result.target = format_value(result.target)
    result.warnings = list(map(format_value, result.warnings[:MAX_FIELDS]))
    result.notes = list(map(format_value, result.notes))
    result.selectors = [
        SelectorMatches(
            format_value(each.name), format_value(each.selector), each.hits, each.tried, format_value(each.example)
        )
        for each in result.selectors[:MAX_FIELDS]
    ]
    result.left_out = {format_value(reason): count for reason, count in result.left_out.items()}
    return result


async def _fill_sample(
    result: Sample,
    source: Source,
    plugins: JobPlugins,
    plans: Sequence[ShardPlan],
    max_records: int,
    changes: ChangeContext | None = None,
) -> None:
    """Add row batches to `result` until it has enough records. With `changes`, read the table `result.stream`."""
    transforms = create_transforms(plugins)
    left_out = Counter[str]()
    await transforms.open()
    request = msgspec.structs.replace(plugins.build_request(), schema=source.schema)

    for plan in plans:
        context = CollectContext(
            request=request,
            shard=plan,
            batch_records=max(max_records, source.default_batch_records if plugins.binder.needs_sample else 20),
            changes=changes or ChangeContext(),
            is_preview=True,
        )
        async with contextlib.AsyncExitStack() as stack:
            if changes and isinstance(source, FollowsLog):
                batches = source.preview_table(result.stream, context)
            else:
                batches = source.collect(context)
            stack.push_async_callback(close_stream, batches)
            async for batch in batches:
                check_batch_type(batch)
                letters = DeadLetters(
                    "", secrets=plugins.credentials.secret_values, list_hidden=plugins.list_hidden_fields
                )
                if changes:
                    transformed = await transforms.transform_batch(batch, letters)
                else:
                    transformed = await transforms.run_steps(functools.partial(transforms.apply, batch, letters))

                left_out["by a transform"] += len(batch.records) - len(transformed.records) - letters.count
                letters.add_rejected_records(batch, NO_STEP)
                left_out.update(letter.reason for letter in letters.uncommitted)
                for drop in (*plugins.binder.hide_examples(batch.dropped), *transformed.dropped):
                    left_out[drop.reason] += drop.count
                result.left_out = dict((+left_out).most_common(MAX_REASONS))
                left_out = Counter(result.left_out)

                # An empty row batch may declare the fields of an empty table, but must not replace the types of earlier
                # records.
                if transformed.records or not result.records:
                    result.records += to_json_batch(transformed, None).records
                    _describe_types(result, transformed.schema, plugins)
                if len(result.records) >= max_records:
                    return
                await asyncio.sleep(0)  # the time limit must also end a source that never waits


def _describe_types(result: Sample, schema: Schema, plugins: JobPlugins) -> None:
    """Set the types of the fields, and of the columns that the sinks would create for them."""
    fields = schema.index_fields()
    records = result.records
    result.fields = {}
    for name in dict.fromkeys([*fields, *(name for record in records for name in record)]):
        values = [record[name] for record in records if record.get(name) is not None]
        field = fields.get(name)
        if field is None or field.type.kind == "null":  # a transform may name a field without knowing its type
            field = fields[name] = Field(name, infer_type(values), inferred=True)
        is_inferred_text = field.inferred and field.type.kind == "text"
        time_type = infer_time_type(values) if is_inferred_text and _may_become_time(name, plugins) else None
        if time_type is not None:
            fields[name] = Field(name, time_type, inferred=True)
            result.fields[name] = str(time_type)
        elif is_inferred_text and values and all(type(value) is str for value in values):
            result.fields[name] = _describe_texts(values)
        else:
            result.fields[name] = str(field.type)

    result.columns = {}
    for index, table in enumerate(plugins.info.spec.sink):
        sink, options = plugins.read_sink_options(index)
        chosen = {name: sink.choose_column(options, field) for name, field in fields.items()}
        if columns := {name: _format_column(column) for name, column in chosen.items() if column}:
            label = f"{table['plugin']} {index + 1}" if table["plugin"] in result.columns else table["plugin"]
            result.columns[label] = columns


def _may_become_time(name: str, plugins: JobPlugins) -> bool:
    """Check whether a sink would give a new column the type of the times that its texts spell."""
    if not TRAITS[plugins.info.source].is_api:
        return False
    return any(
        plugins.info.get_sink_traits(index).typed
        and not get_traits(table).stores_documents
        and name not in (*(table.get("key") or ()), *table.get("types", ()))
        for index, table in enumerate(plugins.info.spec.sink)
    )


def _describe_texts(texts: Sequence[str]) -> str:
    """Name the type that all these texts spell, as a hint for the option `types`."""
    from plugins.files.reading import casts

    spelled = casts.infer_type(texts)
    return "text" if spelled == "text" else f"text, fits {spelled}"


def _format_column(column: Field) -> str:
    return column.native[1] if column.native else str(column.type)
