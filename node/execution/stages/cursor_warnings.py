"""The stage that warns of what an incremental run misses below its cursor."""

from collect_node.plugin import Checkpoint
from node.execution.checks.cursor_gaps import warn_of_added_columns
from node.execution.checks.rewinds import check_rewind
from node.execution.pipeline.stage import Stage


class CursorStage(Stage):
    """The stage that warns of data below the cursor, as far as that shows only while rows are read or written.

    It warns if the source's highest value is below the cursor, and if a sink has added a column that earlier rows lack.
    """

    def on_source_end(self) -> None:
        source = self.source.plugin
        if source is not None and source.highest_cursor is not None:
            check_rewind(self.plugins.info, source.highest_cursor, self.plugins.notices.report)

    def on_commit(self, checkpoint: Checkpoint | None) -> None:
        if checkpoint is not None and self.plugins.notices.pending.schema_changes:
            warn_of_added_columns(self.plugins)
