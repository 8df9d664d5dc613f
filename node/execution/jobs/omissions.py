"""Finds what a copy lacks: the tables that its source leaves out, and the definitions that its sinks do not have.

The definitions are compared after a run, when the sinks show the columns that they really have. So nothing is named
that the user has prepared in the destination. Each end is asked once, however many tables it has.
"""

import contextlib
import functools
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

from msgspec.structs import replace

from collect_node._plugin.notices import PLAIN_WARNING, SCHEMA_CHANGE, Notice, NoticeText
from collect_node._plugin.outcomes import UNREADABLE_TABLES
from collect_node.grouping import group_pairs
from collect_node.plugin import CollectError, Source
from node.base.systems import find_table_option
from node.core.protocol.jobs import JobKind
from node.execution.host.job_calls import JobCall
from node.execution.host.job_info import JobInfo
from node.execution.host.notices import JobNotices
from node.execution.host.plugins import JobPlugins
from node.spec.addresses import has_schemas
from node.spec.streams import merge_stream_rules
from plugins.catalog.capabilities import OmitsTables, ReadsDefinitions, require_capability
from plugins.shared.concurrency import gather_results
from plugins.shared.tables.definitions import (
    FORBIDDEN_SCHEMA,
    STANDALONE_KINDS,
    CopiedPlace,
    Definitions,
    Differences,
    compare_definitions,
    describe_omitted_tables,
)
from plugins.shared.tables.names import ALL_SCHEMAS, DEFAULT_SCHEMAS, matches_name, split_name


class OmissionsJob(JobCall[Differences]):
    """A job that finds the tables and definitions of the source that its copies lack.

    Attributes:
        copied: Maps each copied stream to the name of its table in each sink, or to "" for a sink without tables.
        patterns: The table name patterns to look for in the other schemas of the source.

    """

    kind: ClassVar[str] = JobKind.OMISSIONS

    copied: dict[str, list[str]]
    patterns: tuple[str, ...] = ()


async def list_omission_notices(info: JobInfo, source: Source) -> list[NoticeText]:
    """Describe the selected tables that the source cannot read; `[]` if there are none.

    Tables that the user may not read are a gap. The others are virtual tables, such as an index that needs an
    extension of SQLite, and are only a warning.
    """
    if not isinstance(source, OmitsTables):
        return []
    reasons = _select_tables(info, await source.list_unreadable_tables())
    forbidden = {name: reason for name, reason in reasons.items() if reason.startswith(FORBIDDEN_SCHEMA)}
    virtual = {name: reason for name, reason in reasons.items() if name not in forbidden}

    exclude = "if you do not need them, add them to the source's option `exclude`"
    notices = []
    if forbidden:
        notices.append(UNREADABLE_TABLES.attach(describe_omitted_tables(forbidden), f"grant access, or {exclude}"))
    if virtual:
        notices.append(PLAIN_WARNING.attach(describe_omitted_tables(virtual), exclude))
    return notices


async def report_omitted_tables(info: JobInfo, notices: JobNotices, source: Source) -> None:
    """Report unreadable tables. In the first run, also name the tables that are left out by design."""
    for notice in await list_omission_notices(info, source):
        notices.report(notice)
    if info.spec.source.get("idle_timeout") == "never":  # such a run cannot end as "partial"
        for text in notices.take_new_gaps():
            await notices.raise_alert(text, critical=True)
    if isinstance(source, OmitsTables) and not (info.job.stream_states or source.captures_changes):
        reasons = _select_tables(info, await source.list_extension_tables())
        if reasons:
            notices.report_schema_change(Notice(SCHEMA_CHANGE).attach(describe_omitted_tables(reasons)))


def _select_tables(info: JobInfo, reasons: Mapping[str, str]) -> dict[str, str]:
    return {name: reason for name, reason in reasons.items() if not merge_stream_rules(info.spec, name).skip}


async def find_differences(plugins: JobPlugins, call: OmissionsJob) -> Differences:
    """Compare the definitions of the source with those of each sink."""
    async with plugins.open_source() as source, contextlib.AsyncExitStack() as stack:
        ends: list[Any] = [require_capability(source, ReadsDefinitions)]
        for index in range(len(plugins.info.spec.sink)):
            is_database = issubclass(plugins.read_sink_options(index)[0], ReadsDefinitions)
            ends.append(await stack.enter_async_context(plugins.open_sink(index)) if is_database else None)
        definitions = await gather_results(map(_read_definitions, ends))

    original = definitions[0]
    names = {*call.copied, *original.columns, *(item.table for item in original.objects)}
    original.objects = [
        item
        for item in original.objects
        if item.kind not in STANDALONE_KINDS or not merge_stream_rules(plugins.info.spec, item.table).skip
    ]

    total = Differences(unlisted=original.unlisted)
    for index, stored in enumerate(definitions[1:]):
        differences = compare_definitions(original, stored, _locate_copies(plugins, call, index))
        _merge_names(total.left_out, differences.left_out)
        _merge_names(total.replaced_types, differences.replaced_types)
        # The name "" stands for the only stream of a task, which has no copies of other tables.
        if "" not in call.copied and not source.captures_changes:
            from node.execution.jobs.stale_copies import find_stale_copies  # a copy of one table starts faster

            tables = stored.columns if ends[index + 1] else None
            stale = await find_stale_copies(plugins, index, present=names, stored=tables)
            total.stale_tables = sorted({*total.stale_tables, *stale})

    with contextlib.suppress(CollectError):  # a server that only resembles PostgreSQL
        total.other_tables = await _match_other_schemas(plugins, call.patterns)
    return total


async def _match_other_schemas(plugins: JobPlugins, patterns: Sequence[str]) -> dict[str, list[str]]:
    """Map each pattern to the tables that it matches in other schemas, for `Differences.other_tables`.

    The result is empty unless the source reads only the default schema.
    """
    spec = plugins.info.spec
    own = spec.source.get("schema", "")
    if not (patterns and own in DEFAULT_SCHEMAS and has_schemas(spec.source)):
        return {}
    everywhere = replace(spec, source={**spec.source, "schema": ALL_SCHEMAS}, streams={})
    async with plugins.derive_for_spec(everywhere).open_source() as source:
        names = await source.list_all_streams() or []
    others = [name for name in names if split_name(name, own)[0] != own]
    return group_pairs((pattern, name) for pattern in patterns for name in others if matches_name(f"*.{pattern}", name))


async def _read_definitions(plugin: ReadsDefinitions | None) -> Definitions:
    return await plugin.read_definitions() if plugin else Definitions()


def _locate_copies(plugins: JobPlugins, call: OmissionsJob, index: int) -> dict[str, CopiedPlace]:
    """Map each table of the source to its copy in one sink.

    For a task with a single stream, the key in the result is the table that its source names, or "" for a query.
    """
    sink, options = plugins.read_sink_options(index)
    source = plugins.info.spec.source
    only = source.get(find_table_option(source["plugin"]) or "table") or ""
    choose_column = functools.partial(sink.choose_column, options)
    overrides = plugins.info.spec.sink[index].get("types") or {}
    return {
        stream or only: CopiedPlace(tables[index], choose_column, overrides) for stream, tables in call.copied.items()
    }


def _merge_names(total: dict[str, list[str]], more: Mapping[str, list[str]]) -> None:
    for key, names in more.items():
        known = set(total.get(key, ()))
        total[key] = sorted([*total.get(key, ()), *(name for name in names if name not in known)])
