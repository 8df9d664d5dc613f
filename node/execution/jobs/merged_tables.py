"""Compares the keys of the tables that a run merges into one, before it writes a row; see `pipeline.merged_keys`.

Each run reads all keys, even one with a cursor: a new row may have the key of a row that an earlier run has copied.
"""

import contextlib
import functools
from collections.abc import AsyncGenerator, Collection, Sequence

from msgspec.structs import replace

from collect_node._plugin.notices import as_warning
from collect_node.plugin import Batch, CollectContext, Permanent, Source
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.source_keys import read_source_keys
from node.execution.pipeline.merged_keys import REMEDY, KeyOwners, SharedKey, can_compare_before_run, list_merged_keys
from plugins.catalog.capabilities import ListsKeys
from plugins.catalog.traits import TRAITS


async def check_merged_tables(plugins: JobPlugins, source: Source) -> None:
    """Raise SharedKey if two tables would overwrite each other's rows. Warn if that cannot be ruled out."""
    info = plugins.info
    for key in list_merged_keys(info):
        if can_compare_before_run(info):
            await _compare_keys(plugins, source, key)
        elif not TRAITS[info.source].runs_program:  # a program has one shard, whose stage sees all tables
            _warn_of_unknown_keys(plugins, key)


async def _compare_keys(plugins: JobPlugins, source: Source, key: Sequence[str]) -> None:
    tables = await source.list_streams()
    if len(tables) < 2:
        return

    try:
        with contextlib.closing(KeyOwners(key)) as owners:
            for table in tables:
                read_rows = functools.partial(_read_table, source, table)
                async with contextlib.aclosing(read_source_keys(plugins, source, key, read_rows)) as batches:
                    async for batch in batches:
                        owners.add_batch(table, batch)
    except SharedKey as shared:
        # The keys were listed without the filters, which may leave only one of these rows.
        if all(plugin.describe_names(options).keeps_rows for plugin, options in plugins.info.bind_transforms()):
            raise
        plugins.notices.report(
            as_warning(f"{shared.problem}, which overwrite each other if both pass the filter; {REMEDY}")
        )
    except Permanent as error:
        if error.code != "key":
            raise
        _warn_of_unknown_keys(plugins, key)  # for example, a function may change them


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


def _warn_of_unknown_keys(plugins: JobPlugins, key: Sequence[str]) -> None:
    """Warn that the keys of merged tables cannot be compared.

    Only the first run warns, because the user has no way to confirm that the keys differ.
    """
    past = plugins.info.job.past
    if not (past and past.last_run):
        plugins.notices.report(
            as_warning(
                f"several tables go into one, and their keys ({', '.join(key)}) cannot be compared; if two tables have "
                f"the same key, one row overwrites the other. In that case, {REMEDY}"
            )
        )
