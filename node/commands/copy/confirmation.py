"""Gets the consent of the user for a start, and takes over the destinations whose rows it replaces."""

from collections.abc import Awaitable, Callable, Sequence

from collect_node.schema.losses import Loss
from node.commands.copy.call import CopyCall
from node.commands.copy.destinations import Destinations
from node.commands.copy.report import describe_sink
from node.commands.copy.start_plan import CopyStart
from node.core.starts.answers import StartAction
from node.execution.jobs.inspection import InspectedSink, InspectedStream, InspectJob
from node.execution.jobs.sink_changes import TakeOverJob
from node.spec.effective import deletes_rows, keeps_rows
from node.spec.kept_history import HISTORY_EFFECT
from node.spec.streams import has_time_filter
from node.spec.write_modes import WINDOW_EFFECT, Decision
from plugins.catalog.traits import get_traits

RELOADED_WARNING = (
    "this command has no cursor for the rows in the sink, so it has read all rows and updated them by key"
)
KEPT_ROWS = "rows that the source does not have were kept; to remove them, empty the table and add --full-refresh"
DUPLICATES_WARNING = "this command has no cursor for the rows in the sink, so it has appended all rows of the source"


class WriteConfirmation:
    """Asks each kind of question once in a call. `inspect_task`: runs an inspection, and returns the streams."""

    def __init__(self, call: CopyCall, inspect_task: Callable[[InspectJob], Awaitable[list[InspectedStream]]]) -> None:
        self._call = call
        self._inspect_task = inspect_task
        self._confirmed: set[Decision] = set()

    async def confirm_start(self, start: CopyStart) -> None:
        """Raise UsageError or CopyFailed unless the run may begin in this way."""
        self._call.result.warnings += start.warnings
        if start.action not in (StartAction.RESUME, StartAction.START_OVER):
            self.confirm_repeated_day()
        decisions = await self.confirm_writes(replaces=start.action is StartAction.START_OVER, obstacle=start.obstacle)
        reads_again = start.restores or start.action in (StartAction.RELOAD, StartAction.START_OVER)
        if reads_again and Decision.RELOAD in decisions:
            self._call.result.warnings.append(self._describe_reload())

        if start.restores and any(map(_is_emptied_and_foreign, self._call.list_sinks())):
            await self._call.change_sinks(TakeOverJob(keeps_rows=True))

    async def confirm_writes(self, *, replaces: bool, obstacle: str = "", only: Sequence[str] = ()) -> set[Decision]:
        """Ask or refuse as `decide_write` says, and take over the destinations that the run replaces.

        `replaces`: the run begins a new generation. `obstacle`: why it cannot keep rows. `only`: the tables of
        `--follow --full-refresh --stream NAME`. Returns the decisions for all destinations that were checked.
        """
        # If all tables share one destination, there is a single stream, whose name is "".
        streams = [stream for stream in self._call.streams if not only or stream.name in ("", *only)]
        destinations = Destinations(
            job=self._call.job,
            registry=self._call.registry,
            replaces=replaces,
            options=self._call.options,
            obstacle=obstacle,
        )
        decisions = destinations.decide_writes(streams)
        self._confirm_history_loss()
        self._confirm_window_loss(streams)

        if questions := decisions - {Decision.GO_ON, Decision.RELOAD, *self._confirmed}:
            if self._call.options.confirm:
                # A question says how many rows it concerns. They are counted only if there is a question.
                counted = await self._inspect_task(InspectJob(count=True))
                self._call.options.confirm(
                    destinations.list_questions(streams, counted), questions == {Decision.ASK_MODE}
                )
            self._confirmed |= questions
            # A start at the end of a log or a queue reads no old rows, so it appends no duplicates.
            if Decision.ASK_DUPLICATES in questions and not self._call.job.skips_existing_rows:
                self._call.result.warnings.append(DUPLICATES_WARNING)

        replaced = self._call.list_sinks()
        # A run that continues may still replace some destinations, such as that of a table without the cursor column.
        # One that the job has written last (`has_cursor`) is already its own.
        if not replaces:
            replaced = [sink for sink in replaced if sink.is_always_replaced and not sink.has_cursor]
        await self._protect_cursors(replaced)
        # The rows of a foreign destination can be replaced only after the task has become its owner. A take-over
        # applies to all destinations, so a refresh of only some tables does without it.
        if not only and any(sink.content.is_foreign for sink in replaced):
            await self._call.change_sinks(TakeOverJob(keeps_rows=not replaces))
        return decisions

    def confirm_repeated_day(self) -> None:
        """Ask before a run appends a day that the sinks already have."""
        confirm = self._call.options.confirm
        if not (confirm and self._call.job.due_ms):
            return
        from node.commands.copy.loaded_days import list_repeated_day  # most copies start faster without it

        if losses := list_repeated_day(self._call):
            confirm(losses, False)

    def _confirm_history_loss(self) -> None:
        """Ask before a reload removes what `on_delete` has kept; see `node.spec.kept_history`."""
        options = self._call.options
        tables = tuple(describe_sink(sink.table) for sink in self._call.list_sinks() if _keeps_history(sink))
        if options.reload and tables and options.confirm:
            options.confirm([Loss(effect=HISTORY_EFFECT, tables=tables)], False)
        self._call.releases_history = options.reload and (bool(tables) or options.yes)

    def _confirm_window_loss(self, streams: Sequence[InspectedStream]) -> None:
        """Ask before a reload deletes the rows that passed a filter with now() when they were copied.

        For example, an incremental upsert whose filter selects the last 30 days accumulates older rows over time.
        `--reload` reads them again, and deletes them because they now fail the filter, unless `on_delete` is `keep`.
        """
        options, spec = self._call.options, self._call.job.task.spec
        if not (options.reload and options.confirm and self._call.is_incremental):
            return

        windowed = [stream for stream in streams if has_time_filter(spec, stream.name, self._call.registry)]
        filled = [sink for stream in windowed for sink in stream.sinks if sink.upserts and sink.content.has_records]
        if tables := tuple(describe_sink(sink.table) for sink in filled if not keeps_rows(sink.table)):
            alternative = "to keep them, add --set sink.on_delete=keep"
            options.confirm(
                [Loss(effect=f"the copy would {WINDOW_EFFECT}", tables=tables, alternative=alternative)], False
            )

    def withdraw_warnings(self) -> None:
        """Remove the warnings that say that rows were written, after a run that has written none."""
        untrue = (self._describe_reload(), DUPLICATES_WARNING)
        self._call.result.warnings[:] = [text for text in self._call.result.warnings if text not in untrue]

    def _describe_reload(self) -> str:
        deletes = any(map(deletes_rows, self._call.job.task.spec.sink))
        return RELOADED_WARNING if deletes else f"{RELOADED_WARNING}; {KEPT_ROWS}"  # else the run says what it keeps

    async def _protect_cursors(self, replaced: Sequence[InspectedSink]) -> None:
        """Refuse empty source files before they replace destinations that may hold cursors.

        The run would refuse them too, but only after it has voided those cursors.
        """
        spec = self._call.job.task.spec
        if not get_traits(spec.source).is_file or spec.targets:
            return

        filled = [sink for sink in replaced if sink.can_replace and sink.content.has_records]
        shared = [sink for sink in filled if _may_have_cursors(sink)]
        if names := [stream.name for stream in self._call.streams if any(sink in shared for sink in stream.sinks)]:
            await self._inspect_task(InspectJob(needs_rows=names))


def _may_have_cursors(sink: InspectedSink) -> bool:
    """Check whether other jobs have written to this destination, or its last writer adds to the rows there."""
    return bool(sink.content.history.others or (sink.identity and sink.identity.keeps_rows))


def _keeps_history(sink: InspectedSink) -> bool:
    identity = sink.identity
    if not (identity and sink.content.has_records and deletes_rows(sink.table)):
        return False
    return "history" in identity.provenance.doubts if identity.provenance else bool(identity.run)


def _is_emptied_and_foreign(sink: InspectedSink) -> bool:
    return sink.content.is_foreign and bool(sink.content.history.run) and not sink.content.has_records
