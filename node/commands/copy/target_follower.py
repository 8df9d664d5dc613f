"""`collect copy --follow --targets`: follows the logs of a list of databases until a signal ends it."""

import asyncio

from msgspec.structs import replace

from collect_node.plurals import format_count
from collect_node.schema.tasks import Task
from node.commands.copy.follower import StatusDisplay
from node.commands.copy.job import CopyOptions
from node.commands.copy.messages import CopyFailed, format_message
from node.commands.copy.private_node import PrivateNode
from node.commands.copy.target_copier import TargetCopier
from node.commands.terminal.failures import INTERRUPTED, UsageError
from node.core.stream_view import describe_with_streams
from node.execution.jobs.inspection import InspectedStream, InspectJob
from state.facts import TargetTotals

REPLICATION_SLOTS_WARNING = (
    "the replication slot of each target stays, also if it leaves the list, and its server keeps its log until the "
    "next call, which can fill its disk. When you no longer need a copy, drop the slot and the publication whose name "
    "begins with collect_; see pg_replication_slots"
)


class TargetsDisplay(StatusDisplay):
    """Shows which targets fail, and when all others have caught up."""

    def __init__(self, node: PrivateNode, options: CopyOptions, *, is_embedded: bool) -> None:
        super().__init__(is_terminal=options.shows_progress, is_quiet=options.is_quiet, is_embedded=is_embedded)
        self._node = node
        self._printed: list[str] = []
        self.totals = TargetTotals()
        self.has_caught_up = False

    def update(self, task: Task, retried: str) -> None:
        """Print each new problem once, announce when all targets have loaded or failed, and update the status line."""
        self.print_retry(retried)
        run = self._node.open_task().live_run
        # If no run is open, or it has no totals yet, the last known ones stay.
        totals = self.totals = (run and run.shards.sum_totals().targets) or self.totals

        problems = [*self._node.alerts, *(f"target {name}: {error}" for name, error, _ in totals.errors)]
        if totals.list_error:
            problems.append(f"the previous list of targets is used: {totals.list_error}")
        for text in dict.fromkeys(problems):
            if text not in self._printed:
                self.print_problem(f"warning: {text}")
        self._printed = problems  # a problem that ends and returns is printed again

        share = f"{totals.succeeded:,} of {format_count(totals.listed, 'target')}"
        # Without a loaded target there is nothing to follow: the list has not arrived yet, or all have failed.
        if totals.succeeded and totals.succeeded + totals.failed == totals.listed and not self.has_caught_up:
            self.has_caught_up = True
            self.print_event(f"Loaded {share}. Following changes; press Ctrl-C to stop.")
        self.print_status(f"Following {share}: {format_count(task.run.records.written if task.run else 0, 'row')}")


class TargetFollower(TargetCopier):
    """The copier of targets whose source `captures_changes`. A signal after the first loads is the normal end."""

    _display: TargetsDisplay | None = None

    async def copy(self) -> None:
        source = self._call.job.task.spec.source
        try:
            await super().copy()
        except asyncio.CancelledError:
            if self._display is None:
                raise
            self._report_end(self._display)
        finally:
            if self._display and self._call.registry.format_release(source) and not source.get("temporary_slot"):
                self.result.warnings.append(REPLICATION_SLOTS_WARNING)

    def _check_options(self) -> None:
        options = self._call.options
        if options.reload:
            raise UsageError("--reload cannot be used with a change stream; use --target ID --full-refresh")
        is_endless = self._call.job.task.spec.source.get("idle_timeout") == "never"
        if is_endless and options.targets and not options.full_refresh:
            raise UsageError("--follow follows all targets, and --target only limits --full-refresh; leave it out")
        super()._check_options()

    def _report_end(self, display: TargetsDisplay) -> None:
        totals = display.totals
        self._finish_run(describe_with_streams(self._call.node.open_task()), "")
        self.result.targets = totals.succeeded
        self.result.failed_targets = {name: format_message(error) for name, error, _ in totals.errors}
        if totals.succeeded + totals.failed < max(1, totals.listed):
            raise CopyFailed("interrupted before all targets had caught up", "interrupted", INTERRUPTED)
        if totals.failed:
            raise CopyFailed(f"{totals.failed:,} of {format_count(totals.listed, 'target')} failed", "targets")

    async def _inspect_task(self, call: InspectJob) -> list[InspectedStream]:
        """Only a full refresh can lose rows. The tables of a target have one state, so any of them may have some."""
        streams = await super()._inspect_task(call) if self._call.options.full_refresh else []
        for sink in (sink for stream in streams for sink in stream.sinks):
            sink.content = replace(sink.content, has_records=sink.identity is not None)
        return streams

    @property
    def _is_following(self) -> bool:
        return self._display is not None and self._display.has_caught_up

    def _create_display(self) -> TargetsDisplay:
        self._display = TargetsDisplay(self._call.node, self._call.options, is_embedded=self._call.job.is_embedded)
        return self._display
