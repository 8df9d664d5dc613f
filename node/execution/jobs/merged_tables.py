"""Compares the keys of the tables that a run merges into one, before it writes a row; see `pipeline.merged_keys`.

Each run reads all keys, even one with a cursor: a new row may have the key of a row that an earlier run has copied.

The user's code is not run for this, because it may remember rows or have side effects. For such a task, and for a
source that cannot be read twice, `report_overwritten_rows` counts the copy afterwards.
"""

import contextlib
import functools
from collections.abc import AsyncGenerator, Callable, Collection, Sequence

from msgspec.structs import replace

from collect_node._plugin.notices import as_note
from collect_node._plugin.outcomes import KEY_COLLISION
from collect_node.plugin import Batch, CollectContext, Permanent, Sink, Source
from node.core.protocol.jobs import JobCounts
from node.execution.host.dead_letters import DeadLetters
from node.execution.host.job_info import JobInfo
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.source_keys import ReadRows, build_full_context, read_source_keys
from node.execution.pipeline.merged_keys import REMEDY, KeyOwners, SharedKey, can_compare_before_run, list_merged_keys
from node.execution.pipeline.sink_check import count_published_rows
from node.execution.pipeline.traced_transforms import TracedTransforms
from plugins.catalog.capabilities import ListsKeys
from plugins.catalog.traits import TRAITS


async def check_merged_tables(plugins: JobPlugins, source: Source) -> None:
    """Raise SharedKey or Doubt if two tables would overwrite each other's rows."""
    info = plugins.info
    for key in list_merged_keys(info):
        if can_compare_before_run(info):
            await _compare_keys(plugins, source, key)
        elif not TRAITS[info.source].runs_program:  # a program has one shard, whose stage sees all tables
            _note_unknown_keys(plugins, key)


async def _compare_keys(plugins: JobPlugins, source: Source, key: Sequence[str]) -> None:
    tables = await source.list_streams()
    if len(tables) < 2:
        return

    try:
        await _require_own_keys(source, tables, key, functools.partial(read_source_keys, plugins, source, key))
    except SharedKey:
        if all(plugin.describe_names(options).keeps_rows for plugin, options in plugins.info.bind_transforms()):
            raise
    except Permanent as error:  # for example, a transform rejects the key of a row
        if error.code != "key":
            raise
    else:
        return

    # The keys were listed without the filters, which may leave only one of the rows. So look at the whole rows.
    if _runs_code(plugins.info):
        _note_unknown_keys(plugins, key)
        return
    try:
        await _require_own_keys(source, tables, key, functools.partial(_transform_rows, plugins, source))
    except SharedKey as shared:
        plugins.notices.report(KEY_COLLISION.attach(f"{shared.problem} that both pass the filter", REMEDY))


async def _require_own_keys(
    source: Source, tables: Sequence[str], key: Sequence[str], read: Callable[[ReadRows], AsyncGenerator[Batch, None]]
) -> None:
    """Raise SharedKey if two tables have the same key. `read` turns the rows of a table into batches with the key."""
    with contextlib.closing(KeyOwners(key)) as owners:
        for table in tables:
            async with contextlib.aclosing(read(functools.partial(_read_table, source, table))) as batches:
                async for batch in batches:
                    owners.add_batch(table, batch)


async def _transform_rows(plugins: JobPlugins, source: Source, read_rows: ReadRows) -> AsyncGenerator[Batch, None]:
    """Yield all rows of a table as the sinks would get them."""
    transforms = TracedTransforms(plugins)
    await transforms.open()
    async with contextlib.aclosing(read_rows(None, build_full_context(plugins, source))) as batches:
        async for batch in batches:
            letters = DeadLetters("", secrets=set())  # the run reports the rejected rows
            traced = await transforms.run_steps(functools.partial(transforms.apply_traced, batch, letters))
            if traced.batch.records:
                yield traced.batch


def _runs_code(info: JobInfo) -> bool:
    return not all(plugin.typed for plugin, _ in info.bind_transforms())


async def _read_table(
    source: Source, table: str, fields: Collection[str] | None, context: CollectContext
) -> AsyncGenerator[Batch, None]:
    if isinstance(source, ListsKeys):
        async with contextlib.aclosing(source.read_fields(table, fields, context)) as batches:
            async for batch in batches:
                yield batch
        return

    request = replace(context.request, stream=table)
    for shard in await source.plan(request):
        async for batch in source.collect(replace(context, request=request, shard=shard)):
            # The run reads all sheets as one stream without their names, and reports the rejected rows.
            yield replace(batch, stream="", rejected=[])


def _note_unknown_keys(plugins: JobPlugins, key: Sequence[str]) -> None:
    """Tell the user in the first run that the keys of merged tables cannot be compared beforehand."""
    past = plugins.info.job.past
    if not (past and past.last_run):
        plugins.notices.report(
            as_note(
                f"several tables go into one, and their keys ({', '.join(key)}) cannot be compared; if two tables have "
                "the same key, one row overwrites the other"
            )
        )


async def report_overwritten_rows(plugins: JobPlugins, index: int, sink: Sink, counts: JobCounts) -> None:
    """After merged tables are published, report a gap if the copy has fewer rows than the run has written.

    It does nothing if the keys were compared before the run. Otherwise it may shut the sink down.
    """
    info = plugins.info
    keys = list_merged_keys(info)
    if not keys or (can_compare_before_run(info) and not _runs_code(info)):
        return
    key = tuple(info.drop_site_field(info.spec.sink[index].get("key") or ()))
    # `written` counts the rows of the last sink, which may have rejected other rows than this one.
    if key not in keys or (counts.dead and len(info.spec.sink) > 1):
        return

    stored = await count_published_rows(plugins, index, sink)
    if stored is not None and stored < counts.written:
        problem = (
            f"several tables go into one, and {counts.written - stored:,} of their rows were overwritten by others "
            f"with the same key ({', '.join(key)})"
        )
        plugins.notices.report(replace(KEY_COLLISION, effect="gap").attach(problem, REMEDY))
