"""Stops a table whose source has gone back, if its newest rows contradict the copy.

A source goes back if its newest rows are deleted, and if it is restored from a backup. The run mends both alike: it
reads the newest rows that are left, and goes on from there; see `plugins.shared.reading.overlap`. But after a restore,
only the copy still has what the source has lost. So the plan first looks for two signs of a restore:

- The source has an older version of a row than the copy.
- Its newest row has the key and the cursor value of another row in the copy, because an id was given out again. Only
  that row is compared, since the others may have been edited in a way that a cursor cannot see.

A run that comes right after the restore finds neither, and goes on. So later runs also look at the rows that a counter
has since got below the cursor. They are a sign if the copy has other rows with their keys. If the copy cannot be read,
it is enough that they might overwrite such rows. For appends, see also `stages.repeated_rows`.

The signs vanish once new rows have passed the cursor, but the rows below it are still not copied. So the stop lasts,
unless the source again has the rows of the copy at the cursor, as a replica does that has caught up.
"""

import contextlib
import functools
from collections.abc import AsyncGenerator, Sequence
from typing import TYPE_CHECKING

from msgspec.structs import replace

from collect_node._data import ordering
from collect_node._plugin.bookmarks import RESTORED_HINT
from collect_node._plugin.errors import RecordsRefused
from collect_node._plugin.outcomes import RESTORED_SOURCE
from collect_node._plugin.outdated import refuse_outdated_records
from collect_node.plugin import Batch, Comparable, Record, Schema, Since, Source
from node.execution.checks.rewinds import find_start_of_rise, is_refilled, may_be_restored
from node.execution.host.job_info import JobInfo
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.earlier_rows import EarlierRows
from node.execution.pipeline.provenance import ALL_REWINDS, find_readable_sink, is_below, list_dismissed
from node.spec import streams
from plugins.catalog.capabilities import require_capability
from plugins.shared.tables.scopes import add_scope_to_key

if TYPE_CHECKING:
    from node.execution.row_comparison.matching import RowMatch

MAX_COMPARED_ROWS = 50_000
REUSED_IDS = "its highest value has fallen below the cursor, and its new rows there have the keys of earlier ones"
PASSED_CURSOR = "an earlier run has found it below the cursor, and any rows that it has got there are not copied"


async def refuse_restored_source(plugins: JobPlugins, source: Source) -> None:
    """Compare the source that has just planned a stream with the first sink that can be read. Raises Doubt."""
    info = plugins.info
    if not (source.deduplicates_overlap and may_be_restored(info, source.highest_cursor)):
        return
    if {ALL_REWINDS, RESTORED_SOURCE.kind}.intersection(list_dismissed(info)):
        return

    sign = await _find_sign(plugins, source)
    if sign:
        remedy = ("save the rows that only the copy has. To take those of the source, ", info.suggest_reload())
        problem = f"the source seems to be restored from a backup: {sign}"
        plugins.notices.report(replace(RESTORED_SOURCE, table=info.stream_name).attach(problem, remedy))


async def _find_sign(plugins: JobPlugins, source: Source) -> str:
    """Describe a sign of a restore, or return "" if there is none."""
    info = plugins.info
    highest = source.highest_cursor
    has_passed_cursor = RESTORED_HINT in info.job.hints and not is_below(highest, info.job.cursor)
    lowest = find_start_of_rise(info, highest)

    index = find_readable_sink(info)
    if index is None or not (key := await _find_key(info, source, index)):
        if has_passed_cursor:
            return PASSED_CURSOR
        if lowest is None or not await _upserts_by_cursor(info, source):
            return ""
        async with contextlib.aclosing(_read_returned_rows(plugins, lowest)) as batches:
            return REUSED_IDS if await anext(batches, None) else ""

    async with plugins.open_sink(index) as sink:
        comparison = _CopyComparison(plugins, index, require_capability(sink, Comparable), key)
        if has_passed_cursor:
            return "" if await comparison.has_same_rows_at_cursor() else PASSED_CURSOR

        # A table that was empty is checked only against a copy, because it may have been rebuilt with the same rows.
        if (lowest is not None or is_refilled(info, highest)) and await comparison.has_reused_keys(lowest):
            return REUSED_IDS

        has_fallen = lowest is None and is_below(highest, info.job.cursor)
        return await comparison.find_sign(highest) if has_fallen else ""


async def _read_returned_rows(plugins: JobPlugins, lowest: object) -> AsyncGenerator[Batch, None]:
    """Yield the rows above `lowest`, if that is set, and not above the cursor."""
    since = _get_since(plugins)
    since = replace(since, value=since.start if lowest is None else lowest)
    is_above = ordering.build_cursor_filter(plugins.info.job.cursor)
    async with contextlib.aclosing(EarlierRows(plugins).read_batches(since)) as batches:
        async for batch in batches:
            pairs = ((row, ordering.get_field(row, since.field)) for row in batch.records)
            risen = ((row, value) for row, value in pairs if lowest is None or is_below(lowest, value))
            if rows := [row for row, value in risen if value is not None and not is_above(value)]:
                yield replace(batch, records=rows)


def _get_since(plugins: JobPlugins) -> Since:
    since = plugins.build_request().since
    assert since is not None
    return since


def _rank_row(row: Record, field: str) -> ordering.SortKey | tuple[()]:
    return ordering.to_sort_key(ordering.get_field(row, field)) or ()


async def _upserts_by_cursor(info: JobInfo, source: Source) -> bool:
    """Check whether all sinks upsert, and one of them by a key that includes the cursor field."""
    keys = [await _find_key(info, source, index) for index in range(len(info.spec.sink))]
    return info.upserts_tables and any(info.trace_cursor_field() in key for key in keys)


async def _find_key(info: JobInfo, source: Source, sink_index: int) -> Sequence[str]:
    traced, _ = streams.trace_source_key(await source.describe_stream(info.stream_name), info.bind_transforms())
    key = info.drop_site_field(info.spec.sink[sink_index].get("key") or traced)
    return add_scope_to_key(key, info.scope.column) if info.scope else key


class _CopyComparison:
    """Compares the rows that the run would read again with those of one sink."""

    def __init__(self, plugins: JobPlugins, index: int, sink: Comparable, key: Sequence[str]) -> None:
        self._plugins = plugins
        self._sink = sink
        self._key = key
        self._copy = replace(plugins.info.build_copy_context(index), key=key)
        self._version_field = plugins.info.trace_cursor_field()
        self._rows = EarlierRows(plugins)

    async def find_sign(self, highest: object) -> str:
        """Describe the first sign of a restore, or return "" if there is none."""
        since = _get_since(self._plugins)
        is_newest = ordering.build_cursor_filter(highest, inclusive=True)
        count = 0
        async with contextlib.aclosing(self._rows.read_batches(since)) as batches:
            async for batch in batches:
                newest = [row for row in batch.records if is_newest(ordering.get_field(row, since.field))]
                if await self._has_older_version(batch):
                    return "its highest value is below the cursor, and it has an older version of a row than the copy"
                if newest and "other" in await self._match_rows(replace(batch, records=newest)):
                    return "its highest value is below the cursor, and its newest row has the key of another row"

                count += len(batch.records)
                if count >= MAX_COMPARED_ROWS:
                    break
        return ""

    async def has_reused_keys(self, lowest: object) -> bool:
        """Check whether the newest returned row that the copy knows has other values there.

        If it has the same, then the rows below it are the original ones too, though some may have been edited.
        """
        field = _get_since(self._plugins).field
        verdicts = []
        async with contextlib.aclosing(_read_returned_rows(self._plugins, lowest)) as batches:
            async for batch in batches:
                rows = sorted(batch.records, key=lambda row: _rank_row(row, field))
                if known := [match for match in await self._match_rows(replace(batch, records=rows)) if match != "new"]:
                    verdicts.append((_rank_row(rows[-1], field), known[-1]))
        return bool(verdicts) and max(verdicts)[1] == "other"

    async def has_same_rows_at_cursor(self) -> bool:
        """Check whether the source has rows with the value of the cursor, and the copy has them too."""
        since = _get_since(self._plugins)
        cursor = self._plugins.info.job.cursor
        is_above = ordering.build_cursor_filter(cursor)
        is_reached = ordering.build_cursor_filter(cursor, inclusive=True)
        async with contextlib.aclosing(self._rows.read_batches(replace(since, inclusive=True))) as batches:
            async for batch in batches:
                pairs = ((row, ordering.get_field(row, since.field)) for row in batch.records)
                if rows := [row for row, value in pairs if is_reached(value) and not is_above(value)]:
                    return {*await self._match_rows(replace(batch, records=rows))} <= {"same"}
        return False

    async def _has_older_version(self, batch: Batch) -> bool:
        if not (self._version_field and self._copy.mode == "upsert"):  # an append overwrites nothing
            return False
        columns = (await self._sink.describe_copy(self._copy)).schema
        rows = await self._rows.transform_batch(batch)
        schema = Schema(columns.fields or rows.schema.fields, tuple(self._key))
        read_rows = functools.partial(self._sink.read_copy, self._copy)
        try:
            await refuse_outdated_records(rows, schema, self._version_field, read_rows)
        except RecordsRefused:
            return True
        return False

    async def _match_rows(self, batch: Batch) -> list["RowMatch"]:
        from node.execution.row_comparison.matching import match_rows  # it imports pyarrow

        info = self._plugins.info
        ignored = streams.list_run_fields(info.stream, info.bind_transforms())
        rows = await self._rows.transform_batch(batch)
        return await match_rows(rows, self._sink, self._copy, version_field=self._version_field, ignored=ignored)
