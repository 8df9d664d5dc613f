"""Stops a table whose source has gone back, if its newest rows contradict the copy.

A source goes back if its newest rows are deleted, and if it is restored from a backup. The run mends both alike: it
reads the newest rows that are left, and goes on from there; see `plugins.shared.reading.overlap`. But after a restore,
only the copy still has what the source has lost. So the plan first looks for two signs of a restore:

- The source has an older version of a row than the copy.
- Its newest row has the key and the cursor value of another row in the copy, because an id was given out again. Only
  that row is compared, since the others may have been edited in a way that a cursor cannot see.
"""

import contextlib
import functools
from collections.abc import AsyncGenerator, Sequence

from msgspec.structs import replace

from collect_node._data import ordering
from collect_node._data.values import to_json_value
from collect_node._plugin.copies import RowSelection
from collect_node._plugin.errors import RecordsRefused
from collect_node._plugin.outcomes import RESTORED_SOURCE
from collect_node._plugin.outdated import refuse_outdated_records
from collect_node.plugin import Batch, Comparable, Schema, Source
from node.execution.checks.rewinds import has_newly_gone_back
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.earlier_rows import EarlierRows
from node.execution.pipeline.provenance import ALL_REWINDS, can_read_copy, list_dismissed
from node.spec import streams
from plugins.catalog.capabilities import require_capability

MAX_COMPARED_ROWS = 50_000


async def refuse_restored_source(plugins: JobPlugins, source: Source) -> None:
    """Compare the source that has just planned a stream with the first sink that can be read. Raises Doubt."""
    info = plugins.info
    highest = source.highest_cursor
    if not (source.deduplicates_overlap and has_newly_gone_back(info, highest)):
        return
    index = next((index for index in range(len(info.spec.sink)) if can_read_copy(info, index)), None)
    if index is None or {ALL_REWINDS, RESTORED_SOURCE.kind}.intersection(list_dismissed(info)):
        return

    traced, _ = streams.trace_source_key(await source.describe_stream(info.stream_name), info.bind_transforms())
    key = info.drop_site_field(info.spec.sink[index].get("key") or traced)
    if not key:
        return

    async with plugins.open_sink(index) as sink:
        sign = await _CopyComparison(plugins, index, require_capability(sink, Comparable), key).find_sign(highest)
    if sign:
        problem = f"the source seems to be restored from a backup: its highest value is below the cursor, and {sign}"
        remedy = ("save the rows that only the copy has. To take those of the source, ", info.suggest_reload())
        plugins.notices.report(replace(RESTORED_SOURCE, table=info.stream_name).attach(problem, remedy))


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
                    return "it has an older version of a row than the copy"
                if newest and await self._has_other_values(replace(batch, records=newest)):
                    return "its newest row has the key of another row in the copy"

                count += len(batch.records)
                if count >= MAX_COMPARED_ROWS:
                    break
        return ""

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

    async def _has_other_values(self, batch: Batch) -> bool:
        from node.execution.row_comparison.comparison import compare_batches  # it imports pyarrow

        info = self._plugins.info
        rows = await self._rows.transform_batch(batch)
        selection = RowSelection(keys=[[to_json_value(row.get(name)) for name in self._key] for row in rows.records])
        if not rows.records:
            return False

        async def read_source() -> AsyncGenerator[Batch, None]:
            yield rows

        described = await self._sink.describe_copy(self._copy)
        ignored = streams.list_run_fields(info.stream, info.bind_transforms())
        async with contextlib.aclosing(self._sink.read_copy(self._copy, selection)) as stored:
            result = await compare_batches(
                read_source(), stored, described, self._key, selection=selection, ignored=ignored
            )
        # A row with another cursor value is a new version, and a column that the copy lacks is new.
        changes = (set(row.columns) for row in result.differences if row.kind == "changed")
        return any(self._version_field not in columns and columns - {*result.missing_columns} for columns in changes)
