"""The stage that warns of what an incremental run misses below its cursor."""

from node.execution.checks.cursor_gaps import warn_of_shared_cursor
from node.execution.checks.rewinds import check_rewind
from node.execution.pipeline.stage import Stage
from plugins.catalog.capabilities import ReadsParents


class CursorStage(Stage):
    """The stage that warns of data below the cursor, as far as that shows only while rows are read or written.

    It warns if the source's highest value is below the cursor, and if all parent records share one cursor.
    """

    def on_source_end(self) -> None:
        source = self.source.plugin
        if source is not None and source.highest_cursor is not None:
            check_rewind(self.plugins.info, source.highest_cursor, self.plugins.notices.report)
        if isinstance(source, ReadsParents) and source.shares_cursor:
            warn_of_shared_cursor(self.plugins.info, self.plugins.notices)
