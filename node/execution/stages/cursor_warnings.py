"""The stage that warns of what an incremental run misses below its cursor."""

from node.execution.checks.rewinds import check_rewind
from node.execution.pipeline.stage import Stage


class CursorStage(Stage):
    """The stage that warns if the source's highest value is below the cursor, which shows only once it is read."""

    def on_source_end(self) -> None:
        source = self.source.plugin
        if source is not None and source.highest_cursor is not None:
            check_rewind(self.plugins.info, source.highest_cursor, self.plugins.notices.report)
