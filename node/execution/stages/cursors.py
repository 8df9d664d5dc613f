"""The stages that guard the cursor of an incremental run: against times in the future, and a source that went back."""

import itertools

from msgspec.structs import replace

from collect_node._data.ordering import MaxValue
from collect_node._plugin.faults import CHANGED_LATER
from collect_node._plugin.notices import as_warning
from collect_node.plugin import Batch, Columns, Dropped
from node.execution.checks.rewinds import check_rewind
from node.execution.host.job_info import JobInfo
from node.execution.host.records import list_cursor_values
from node.execution.pipeline.future_times import list_field_values
from node.execution.pipeline.stage import ReadRowBatch, Stage
from plugins.catalog.capabilities import HandlesFutureTimes
from plugins.shared.reading import future


def holds_future_rows(info: JobInfo) -> bool:
    """Check whether a sink has no key, and the source offers the rows above its cursor again in each run.

    A file does not: it is read only when it has changed.
    """
    source = info.source_class
    if not (info.job.since and info.job.since.field) or info.job.replay or issubclass(source, HandlesFutureTimes):
        return False
    return source.replayable and not source.tracks_changes and not info.may_repeat_rows


class FutureRowsStage(Stage):
    """The stage that holds rows back whose time is further ahead of the node's clock than an inexact clock explains."""

    async def read(self, read_next: ReadRowBatch) -> Batch:
        batch = await read_next()
        since = self.plugins.info.job.since
        assert since is not None
        limit = self.plugins.process_host.clock() + future.MAX_CLOCK_SKEW
        highest = MaxValue().include_values(list_cursor_values(batch.records, since.field)).best
        # With `max_cursor`, the values are in a layout that only the source can read.
        if batch.max_cursor is not None or not future.is_ahead(highest, limit):
            return batch

        is_due = [not future.is_ahead(value, limit) for value in list_field_values(batch, since.field)]
        self.plugins.notices.report(
            as_warning(
                f"rows with a time in the future in {since.field!r} are left out until that time, because they would "
                "hide the rows before it; to copy them at once, give every sink a key"
            )
        )
        if isinstance(batch.records, Columns):
            batch = replace(batch, records=Columns(batch.records.table.filter(is_due)))
        else:
            batch = replace(batch, records=list(itertools.compress(batch.records, is_due)))
        return replace(batch, dropped=[*batch.dropped, Dropped(CHANGED_LATER, is_due.count(False), expected=True)])


class CursorStage(Stage):
    """The stage that warns if the source's highest value is below the cursor, which shows only once it is read."""

    def on_source_end(self) -> None:
        source = self.source.plugin
        if source is not None and source.highest_cursor is not None:
            check_rewind(self.plugins.info, source.highest_cursor, self.plugins.notices.report)
