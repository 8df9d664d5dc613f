"""Stops a table whose source has gone back, if its newest rows contradict the copy.

A source goes back if its newest rows are deleted, and if it is restored from a backup. The run mends both alike: it
reads the newest rows that are left, and goes on from there; see `plugins.shared.reading.overlap`. But after a restore,
only the copy still has what the source has lost. So the plan first looks for two signs of a restore:

- The source has an older version of a row than the copy.
- Its newest row has the key and the cursor value of another row in the copy, because an id was given out again. Only
  that row is compared, since the others may have been edited in a way that a cursor cannot see.

A run that comes right after the restore finds neither, and goes on. So later runs also look at the rows that a counter
has since got below the cursor. They are a sign if the copy has other rows with their keys. If the copy cannot be read,
it is enough that they might overwrite such rows, or be appended a second time.

The signs vanish once new rows have passed the cursor, but the rows below it are still not copied. So the stop lasts,
unless the source again has the rows of the copy at the cursor, as a replica does that has caught up.
"""

import contextlib
import functools
from collections.abc import AsyncGenerator, Sequence
from typing import Literal

from msgspec.structs import replace

from collect_node._data import ordering
from collect_node._data.values import to_json_value
from collect_node._plugin.bookmarks import RESTORED_HINT
from collect_node._plugin.copies import RowSelection
from collect_node._plugin.errors import RecordsRefused
from collect_node._plugin.outcomes import RESTORED_SOURCE
from collect_node._plugin.outdated import refuse_outdated_records
from collect_node.plugin import Batch, Comparable, Schema, Source
from node.execution.checks.rewinds import find_start_of_rise, is_refilled, may_be_restored
from node.execution.host.job_info import JobInfo
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.earlier_rows import EarlierRows
from node.execution.pipeline.provenance import ALL_REWINDS, can_read_copy, is_below, list_dismissed
from node.spec import streams
from plugins.catalog.capabilities import require_capability
from plugins.shared.tables.scopes import add_scope_to_key

MAX_COMPARED_ROWS = 50_000
MAX_RETURNED_ROWS = 20
"""How many of the rows that have come below the cursor are compared, one by one."""
REUSED_IDS = "its highest value has fallen below the cursor, and its new rows there have the keys of earlier ones"
PASSED_CURSOR = "an earlier run has found it below the cursor, and the rows that it has got there are not copied"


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
    returned = None if has_passed_cursor or lowest is None else await _read_returned_rows(plugins, lowest)

    index = next((index for index in range(len(info.spec.sink)) if can_read_copy(info, index)), None)
    if index is None or not (key := await _find_key(info, source, index)):
        if returned and await _may_confuse_rows(info, source):
            return REUSED_IDS
        return PASSED_CURSOR if has_passed_cursor else ""

    async with plugins.open_sink(index) as sink:
        comparison = _CopyComparison(plugins, index, require_capability(sink, Comparable), key)
        if has_passed_cursor:
            return "" if await comparison.has_same_rows_at_cursor() else PASSED_CURSOR

        # A table that was empty is checked only against a copy, because it may have been rebuilt with the same rows.
        if returned is None and is_refilled(info, highest):
            returned = await _read_returned_rows(plugins, None)
        if returned and await comparison.has_only_other_rows(returned):
            return REUSED_IDS

        has_fallen = lowest is None and is_below(highest, info.job.cursor)
        return await comparison.find_sign(highest) if has_fallen else ""


async def _read_returned_rows(plugins: JobPlugins, lowest: object) -> Batch | None:
    """Return a few rows above `lowest`, if that is set, and not above the cursor; None if there are none."""
    since = plugins.build_request().since
    assert since is not None
    since = replace(since, value=since.start if lowest is None else lowest)
    is_above = ordering.build_cursor_filter(plugins.info.job.cursor)
    async with contextlib.aclosing(EarlierRows(plugins).read_batches(since)) as batches:
        async for batch in batches:
            pairs = ((row, ordering.get_field(row, since.field)) for row in batch.records)
            risen = ((row, value) for row, value in pairs if lowest is None or is_below(lowest, value))
            if rows := [row for row, value in risen if value is not None and not is_above(value)]:
                return replace(batch, records=rows[:MAX_RETURNED_ROWS])
    return None


async def _may_confuse_rows(info: JobInfo, source: Source) -> bool:
    """Check whether a sink appends, or upserts by a key that includes the cursor field."""
    for index, table in enumerate(info.spec.sink):
        if table.get("mode") != "upsert" or info.trace_cursor_field() in await _find_key(info, source, index):
            return True
    return False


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
        since = self._plugins.build_request().since
        assert since is not None
        is_newest = ordering.build_cursor_filter(highest, inclusive=True)
        count = 0
        async with contextlib.aclosing(self._rows.read_batches(since)) as batches:
            async for batch in batches:
                newest = [row for row in batch.records if is_newest(ordering.get_field(row, since.field))]
                if await self._has_older_version(batch):
                    return "its highest value is below the cursor, and it has an older version of a row than the copy"
                if newest and await self._compare_rows(replace(batch, records=newest)) == "other":
                    return "its highest value is below the cursor, and its newest row has the key of another row"

                count += len(batch.records)
                if count >= MAX_COMPARED_ROWS:
                    break
        return ""

    async def has_only_other_rows(self, batch: Batch) -> bool:
        """Check whether the copy has other values for one of the rows, and the same for none.

        A replica that catches up brings the same rows, though some may have been edited since they were copied.
        """
        results = {await self._compare_rows(replace(batch, records=[row])) for row in batch.records}
        return "other" in results and "same" not in results

    async def has_same_rows_at_cursor(self) -> bool:
        """Check whether the source has rows with the value of the cursor, and the copy has them too."""
        since = self._plugins.build_request().since
        assert since is not None
        cursor = self._plugins.info.job.cursor
        is_above = ordering.build_cursor_filter(cursor)
        is_reached = ordering.build_cursor_filter(cursor, inclusive=True)
        async with contextlib.aclosing(self._rows.read_batches(replace(since, inclusive=True))) as batches:
            async for batch in batches:
                pairs = ((row, ordering.get_field(row, since.field)) for row in batch.records)
                if rows := [row for row, value in pairs if is_reached(value) and not is_above(value)]:
                    return await self._compare_rows(replace(batch, records=rows)) == "same"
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

    async def _compare_rows(self, batch: Batch) -> Literal["same", "new", "other"]:
        """Compare some rows with the copy. "new": it lacks a row or version. "other": it has other values for one."""
        from node.execution.row_comparison.comparison import compare_batches  # it imports pyarrow

        info = self._plugins.info
        rows = await self._rows.transform_batch(batch)
        selection = RowSelection(keys=[[to_json_value(row.get(name)) for name in self._key] for row in rows.records])
        if not rows.records:
            return "same"

        async def read_source() -> AsyncGenerator[Batch, None]:
            yield rows

        described = await self._sink.describe_copy(self._copy)
        ignored = streams.list_run_fields(info.stream, info.bind_transforms())
        async with contextlib.aclosing(self._sink.read_copy(self._copy, selection)) as stored:
            result = await compare_batches(
                read_source(), stored, described, self._key, selection=selection, ignored=ignored
            )
        # A row with another cursor value is a new version, and a column that the copy lacks is new.
        differences = [(row.kind, {*row.columns} - {*result.missing_columns}) for row in result.differences]
        if any(kind == "changed" and columns and self._version_field not in columns for kind, columns in differences):
            return "other"
        return "new" if any(kind != "changed" or columns for kind, columns in differences) else "same"
