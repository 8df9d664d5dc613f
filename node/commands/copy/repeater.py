"""`collect copy --follow` for a source that `ReadsOffsets`: starts a run whenever the source has new records."""

import asyncio
import sys
import time

from collect_node._plugin.outcomes import GAP
from collect_node.plurals import format_count
from collect_node.schema.tasks import Task
from node.commands.copy.copier import Copier
from node.commands.copy.follower import StatusDisplay
from node.commands.copy.messages import CopyFailed
from node.commands.copy.report import ProgressBars
from node.commands.copy.state_folder import decide_cleanup
from node.core.scheduling.retries import is_outage
from node.execution.jobs.backlog import BacklogJob
from node.execution.jobs.inspection import InspectJob
from plugins.catalog.traits import TRAITS

POLL_SECONDS = 1.0
"""The time between two questions to the source."""
FILE_SECONDS = 5.0
"""The shortest time between two runs that each add a file."""
FAILURE_SECONDS = 15.0
"""The time until a run that has failed, or one of whose streams has, is repeated."""
MAX_WARNINGS = 100


class RepeatDisplay(StatusDisplay):
    def update(self, task: Task, retried: str) -> None:  # noqa: ARG002 -- the parent's
        self.print_retry(retried)


class Repeater(Copier):
    """A signal after the first run is the normal end. The next call continues a run that it has interrupted."""

    _display: RepeatDisplay | None = None
    _printed: frozenset[str] = frozenset()
    _failures = 0
    """Questions in a row that the source has not answered."""

    async def copy(self) -> None:
        try:
            await super().copy()
        except asyncio.CancelledError:
            if self._display is None:
                raise

    @property
    def _is_following(self) -> bool:
        return self._display is not None

    async def _copy_streams(self) -> None:
        try:
            await super()._copy_streams()
            outcome = f"Caught up: {format_count(self.result.rows, 'row')}. Following; press Ctrl-C to stop."
        except CopyFailed as error:
            run = self._call.node.open_task().describe_task().run if self._outcome.has_begun else None
            has_written = run and run.records.written
            if not (has_written and self._should_retry(error)):
                raise
            outcome = f"retrying: {error}"

        is_terminal = self._call.options.shows_progress and not (self._call.job.spool and sys.stdout.isatty())
        with RepeatDisplay(is_terminal=is_terminal, is_quiet=self._call.options.is_quiet) as self._display:
            self._print_problems(self._display)
            self._display.print_event(outcome)
            while True:
                await self._follow_source(self._display)

    async def _follow_source(self, display: RepeatDisplay) -> None:
        """Copy the new records if there are any, and wait. Raises CopyFailed unless an error may go away."""
        started = time.monotonic()
        pause = POLL_SECONDS
        try:
            backlog = await self._measure_backlog()
            display.print_status(
                f"Following: {format_count(self.result.rows, 'row')}, lag {format_count(sum(backlog.values()), 'row')}"
            )
            if backlog:
                pause = FAILURE_SECONDS
                await self._copy_backlog(backlog)
                pause = self._choose_pause()
            display.print_retry("")
        except CopyFailed as error:
            if not self._should_retry(error):
                raise
            display.print_retry(str(error))

        self._print_problems(display)
        await asyncio.sleep(max(0.0, started + pause - time.monotonic()))

    def _should_retry(self, error: CopyFailed) -> bool:
        """Retry an outage without end, unless the user has set a limit. A failed run has reached that limit."""
        attempts = self._call.job.task.spec.retry.attempts
        has_attempts = attempts is None or 0 < self._failures < attempts
        return has_attempts and is_outage(error.reason) and decide_cleanup(self._call, self._outcome).keeps_run

    async def _measure_backlog(self) -> dict[str, int]:
        report = await self._call.node.run_call(BacklogJob.from_task(self._call.node.open_task().live_task))
        if report.state != "done":
            self._failures += 1
            raise CopyFailed(report.error, report.code, fault=report.fault)
        self._failures = 0
        return BacklogJob.read_result(report)

    async def _copy_backlog(self, backlog: dict[str, int]) -> None:
        if backlog.keys() - {
            stream.name for stream in self._call.streams
        }:  # a new stream may meet somebody else's table
            await self._inspect_streams(InspectJob())
            await self._confirmation.confirm_writes(replaces=False)
        await self._starter.start_next_run()
        self._finish_run(*await self._wait_for_run())

    def _choose_pause(self) -> float:
        if any(table.error for table in self.result.tables):
            return FAILURE_SECONDS
        sinks = {sink["plugin"] for sink in self._call.job.task.spec.sink}
        writes_files = any(TRAITS[name].is_file or TRAITS[name].is_lake for name in sinks)
        return FILE_SECONDS if writes_files and not self._call.job.spool else POLL_SECONDS

    def _print_problems(self, display: RepeatDisplay) -> None:
        """Print each warning, gap and error of a stream once. The summary keeps only the latest warnings."""
        self.result.warnings = list(dict.fromkeys(self.result.warnings))[-MAX_WARNINGS:]
        lines = [f"warning: {text}" for text in self.result.warnings]
        lines += [
            f"{table.name} has failed, and is tried again: {table.error}" for table in self.result.tables if table.error
        ]
        if self.result.error and self.result.error.code == GAP:
            lines.append(f"error: {self.result.error.message}")
        for line in lines:
            if line not in self._printed:
                display.print_problem(line)
        self._printed = frozenset(lines)

    def _create_display(self) -> ProgressBars:
        return self._display or super()._create_display()
