"""The jobs with which a command changes its destinations outside a run. Only the node that it starts runs them."""

from typing import ClassVar

from collect_node.plugin import Sink, Verifiable
from node.core.protocol.jobs import JobKind
from node.execution.jobs.inspection import InspectedSink, SinkChange
from node.execution.pipeline.failed_refresh import roll_back_refresh


class TakeOverJob(SinkChange, kw_only=True):
    """A job that makes the task the owner of destinations that somebody else has written.

    Attributes:
        keeps_rows: Whether to leave alone the destinations with lasting rows. Rows are not lasting if each run replaces
            them, or if they were deleted after a run had been published.

    """

    kind: ClassVar[str] = JobKind.TAKE_OVER

    keeps_rows: bool

    async def apply(self, sink: Sink, inspected: InspectedSink, task: str) -> None:
        content = inspected.content
        is_emptied = bool(content.history.run) and not content.has_records
        has_lasting_rows = not (inspected.is_always_replaced or is_emptied)
        if self.keeps_rows and has_lasting_rows:
            return
        if isinstance(sink, Verifiable) and content.is_foreign:
            await sink.take_over(task)


class RollBackJob(SinkChange):
    """A job that returns each destination with a failed refresh to its state before that refresh."""

    kind: ClassVar[str] = JobKind.ROLL_BACK
    needs_each_sink: ClassVar[bool] = True

    async def apply(self, sink: Sink, inspected: InspectedSink, task: str) -> None:
        if inspected.has_failed_refresh:
            await roll_back_refresh(sink, task, inspected.content.history)


class DiscardJob(SinkChange):
    """A job that removes the unpublished records from each destination."""

    kind: ClassVar[str] = JobKind.DISCARD

    async def apply(self, sink: Sink, inspected: InspectedSink, task: str) -> None:  # noqa: ARG002 -- any may have some
        if isinstance(sink, Verifiable):
            await sink.discard_unpublished(task)


SINK_CHANGES = {change.kind: change for change in (TakeOverJob, RollBackJob, DiscardJob)}
"""Maps a job kind to its subclass of `SinkChange`."""
