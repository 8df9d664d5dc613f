"""Runs one copy on a private node, in five steps.

    inspect   A worker looks at both ends. That finds a wrong address, password or table before anything is written.
    decide    `decide_start` says of each table whether it resumes, continues, reloads, starts over or is refused.
    confirm   `decide_write` says whether the user must agree to that.
    run       The node gets the commands for that start, and copies the rows.
    report    The files are delivered, and the run is added to the result.

Invariant: rows are replaced only by a publish, and only if `decide_write` or the user has allowed it.
"""

import contextlib
from collections.abc import Sequence
from pathlib import Path

import msgspec

from collect_node.schema.copy import CopyResult
from collect_node.schema.tasks import TERMINAL, DeadLetterItem, ErrorEntry, Task
from node.commands.copy import files
from node.commands.copy.call import CopyCall
from node.commands.copy.confirmation import WriteConfirmation
from node.commands.copy.destinations import Destinations
from node.commands.copy.job import CopyJob, CopyOptions, remove_state
from node.commands.copy.known_columns import record_known_columns
from node.commands.copy.last_results import recall_last_results, record_last_result
from node.commands.copy.messages import CopyFailed
from node.commands.copy.old_state import protect_checkpoints, warn_of_outdated_cursor
from node.commands.copy.outputs import CopyOutputs, FileRefused
from node.commands.copy.overlaps import Overlap, OverlapGuard
from node.commands.copy.rejections import recount_rejected_rows
from node.commands.copy.report import ProgressBars
from node.commands.copy.run_errors import find_error_code, find_fatal_error
from node.commands.copy.safeguards import refuse_other_default_mode, refuse_own_tables, refuse_unknown_columns
from node.commands.copy.start_plan import CopyStart, plan_after_source_change, plan_copy_start
from node.commands.copy.starter import RunStarter
from node.commands.copy.state_folder import CallOutcome, decide_cleanup
from node.commands.copy.steps import STEP_FAILED
from node.commands.copy.summary import CopySummary
from node.commands.copy.twins import find_twin_name
from node.core.starts.answers import StartAction
from node.core.stream_view import describe_with_streams
from node.execution.checks.empty_input import EMPTY_INPUT
from node.execution.jobs.inspection import InspectedStream, InspectJob
from node.execution.jobs.sink_changes import RollBackJob
from plugins.catalog.registry import Registry
from plugins.catalog.traits import get_traits
from plugins.shared.concurrency import wait_for_event

POLL_INTERVAL = 0.2
"""Seconds between two updates of the progress bars. The end of a run is noticed at once."""
RESUMED_WARNING = (
    "rows that were read before the interruption are as they were then; "
    "if the source has changed since, repeat the command to copy everything again"
)


class _Overtaken(Exception):
    """Another call with the same name has written to the sink, so this one must inspect it again."""


class Copier:
    """Runs one job to its end. `result` is complete when `copy` returns, and has what was done so far if it raises."""

    def __init__(self, job: CopyJob, registry: Registry, options: CopyOptions, result: CopyResult) -> None:
        self.result = result
        self._call = call = CopyCall(job, registry, options, result)
        self._confirmation = WriteConfirmation(call, self._inspect_task)
        self._starter = RunStarter(call)
        self._overlaps = OverlapGuard(call)
        self._outputs = CopyOutputs(call)
        self._summary = CopySummary(call)
        self._outcome = CallOutcome()

    @property
    def dead_letters(self) -> list[DeadLetterItem]:
        return self._summary.dead_letters

    async def copy(self) -> None:
        """Run the copy, and clean up after it. If it is cancelled, the next call continues.

        Raises CopyFailed, Refused, CannotStart and OSError.
        """
        call = self._call
        await call.node.start()
        self._outcome.had_state = call.node.find_task() is not None
        work_folders = [work.parent for work, _ in call.job.list_single_files() if work.parent.exists()]

        try:
            while True:
                with contextlib.suppress(_Overtaken):
                    await self._copy_streams()
                    break
        finally:
            if self._outcome.has_begun:
                record_known_columns(call, has_failed=bool(self._outcome.code))
            await call.node.close()
            await self._clean_up(work_folders)

        call.job.call_mark.unlink(missing_ok=True)

    async def _copy_streams(self) -> None:
        await self._inspect()
        if not self._call.streams:  # the streams are the sheets of files that have not arrived yet
            return
        start = await self._decide()
        await self._check_api(start)
        await self._confirm(start)
        task, code = await self._run(start)
        await self._report(task, code)

    # ---- inspect

    async def _inspect(self) -> None:
        """Find the streams of the source, and what their destinations hold."""
        call = self._call
        await self._inspect_streams(
            InspectJob(estimate=call.options.shows_progress, compare=True, mirrored_rows=call.list_mirrored_rows())
        )
        if call.streams:
            self._summary.note_destinations()
            self._outputs.note_destinations()
            await protect_checkpoints(call)

    async def _inspect_streams(self, inspection: InspectJob) -> None:
        """Inspect the streams together with their bookmarks, and let the runs leave new ones."""
        call = self._call
        job = call.job
        inspection = msgspec.structs.replace(
            inspection,
            bookmarks=not (job.spool or job.is_embedded),
            request=call.node.request,
            is_named=job.is_named,
            is_piped=job.is_piped,
        )
        call.streams = await self._inspect_task(inspection)
        if name := find_twin_name(call):
            await call.switch_job(job.derive_named_job(name, name))
            self._outcome = CallOutcome(had_state=call.node.find_task() is not None)
            remove_state(job, kept=())
            call.streams = await self._inspect_task(inspection)
        if self._needs_own_name():
            await self._take_own_name()
            remove_state(job, kept=())
            call.streams = await self._inspect_task(inspection)

        refuse_own_tables(call)
        refuse_other_default_mode(call)
        call.node.keep_bookmarks(call.streams)
        recall_last_results(call)
        for sink in call.list_sinks():
            sink.has_cursor = call.is_own(sink)

    async def _inspect_task(self, call: InspectJob) -> list[InspectedStream]:
        return await self._call.inspect_task(call)

    def _needs_own_name(self) -> bool:
        call = self._call
        return Destinations(job=call.job, registry=call.registry, options=call.options).needs_own_name(call.streams)

    async def _take_own_name(self) -> None:
        await self._call.take_own_name()
        self._outcome = CallOutcome(had_state=self._call.node.find_task() is not None)

    # ---- decide and confirm

    async def _decide(self) -> CopyStart:
        await self._starter.update_settings()
        start = plan_copy_start(self._call)
        while start.action is StartAction.ROLL_BACK:
            await self._call.discard_state()  # it may be that of the failed refresh
            await self._call.change_sinks(RollBackJob())
            await self._inspect_streams(InspectJob(compare=True))
            start = plan_copy_start(self._call)
        return start

    async def _check_api(self, start: CopyStart) -> None:
        """Send the run's first request before the user is asked, or a destination is changed.

        A run that continues an earlier one needs no such check: it replaces nothing early, and its request has worked.
        """
        call = self._call
        if start.restores:
            continues = any(stream.saved and stream.saved.cursor is not None for stream in call.streams)
        else:
            continues = self._outcome.had_state and start.action in (StartAction.CONTINUE, StartAction.RESUME)
        spec = call.job.task.spec
        if get_traits(spec.source).is_api and not (continues or spec.targets):  # a bad target must cost only itself
            plans = [stream.plan for stream in call.streams if stream.name and stream.plan]
            await self._inspect_task(InspectJob(first_request=True, streams=plans))

    async def _confirm(self, start: CopyStart) -> None:
        if self._call.node.find_task() is None:
            refuse_unknown_columns(self._call)
            warn_of_outdated_cursor(self._call)
        await self._confirmation.confirm_start(start)

    # ---- run

    async def _run(self, start: CopyStart) -> tuple[Task, str]:
        """Start the run, and return what `_wait_for_run` does. Raises _Overtaken."""
        call = self._call
        await self._request_run(start)
        call.job.call_mark.touch()
        self._start_scheduling()

        task, code = await self._wait_for_run()
        await self._yield_to_other_call(task)
        if self.result.resumed:
            task, code = await self._follow_up_resumed_run(task, code)

        self._outcome.code = code
        if not code:
            call.run = ""
        return task, code

    async def _request_run(self, start: CopyStart) -> None:
        call = self._call
        await self._starter.request_run(start)
        call.mark_source()
        if call.has_cursors_in_sink and not call.options.full_refresh:
            recount_rejected_rows(call.job, call.streams, call.node.open_task())
            call.node.keep_bookmarks(call.streams)

    def _start_scheduling(self) -> None:
        self._outcome.has_begun = True
        self._call.mark_name()
        self._call.node.job_options.releases_history = self._call.releases_history
        self._call.node.start_scheduling()

    async def _wait_for_run(self) -> tuple[Task, str]:
        """Show the progress until the run ends, and return the task with its error code, which is "" for none.

        Raises CopyFailed for an error that a node would retry but a command reports at once, such as a wrong password.
        """
        with self._create_display() as bars:
            while True:
                self._call.node.changed.clear()
                reader = self._call.node.open_task()
                task = describe_with_streams(reader)
                # Leave out dead letters, and errors of the task's `steps`, which `find_error_code` checks separately.
                errors = [error for error in reader.list_errors() if error.step in ("shard", "plan", "publish", "run")]
                if run := reader.live_run:
                    self._call.run = run.origin or run.name  # a retry writes under the id of the run that it continues
                retried = run.find_retried_shard() if run else None
                fatal = None if task.state in TERMINAL else self._find_fatal_error(task, errors)

                # While a failed attempt waits for its retry, the display shows its error.
                bars.update(task, retried.error if retried and retried.retry_ms and not fatal else "")
                if self._call.options.on_progress:
                    self._call.options.on_progress(bars.describe_totals(task))

                if task.state in TERMINAL:
                    return task, find_error_code(task, reader, errors)
                if fatal:
                    await self._give_up_run(fatal)
                    raise fatal
                await self._wait_for_progress(task)

    def _create_display(self) -> ProgressBars:
        return ProgressBars(
            self._call.streams, is_shown=self._call.options.shows_progress, groups=self._call.node.groups
        )

    async def _wait_for_progress(self, task: Task) -> None:  # noqa: ARG002 -- for subclasses
        await wait_for_event(self._call.node.changed, POLL_INTERVAL)

    @property
    def _is_following(self) -> bool:
        """Whether the copy has caught up once, and now waits for changes."""
        return False

    def _find_fatal_error(self, task: Task, errors: list[ErrorEntry]) -> CopyFailed | None:
        return find_fatal_error(self._call, task, errors, is_following=self._is_following)

    async def _give_up_run(self, fatal: CopyFailed) -> None:
        self._outcome.code = fatal.reason
        self._outcome.is_fatal = True
        cleanup = decide_cleanup(self._call, self._outcome)
        if cleanup.keeps_state and not cleanup.keeps_run:
            await self._call.node.write_commands(self._starter.abandon_open_run())

    async def _yield_to_other_call(self, task: Task) -> None:
        """Raise _Overtaken if another call has stopped this run, and this one can try again."""
        overlap = await self._overlaps.give_way(task)
        if overlap is Overlap.NONE:
            return

        if overlap is Overlap.RENAME:
            await self._take_own_name()
        elif any(stream.name and not stream.error for stream in task.streams):
            self._finish_run(task, "")
        self.result.resumed = False
        raise _Overtaken

    async def _follow_up_resumed_run(self, task: Task, code: str) -> tuple[Task, str]:
        """Run again if the run that an earlier call began has not copied the source as it is now, or warn of that.

        Returns the task and the error code after the last run, as `_wait_for_run` does.
        """
        may_have_new_rows = self._call.is_incremental and not code
        if code == "source-changed" or may_have_new_rows:
            if not code:
                self._finish_run(task, code)
            if self._call.job.adds_records:
                await self._starter.start_next_run()
            else:
                start = plan_after_source_change(self._call)
                await self._confirm(start)
                await self._starter.request_run(start)
            return await self._wait_for_run()

        # A change of local files would have been noticed before the run was resumed.
        source = self._call.job.task.spec.source
        is_snapshot = source.get("snapshot") == "require"
        if not (is_snapshot or files.to_local_path(source.get("path"))):
            self.result.warnings.append(RESUMED_WARNING)
        return task, code

    # ---- report

    async def _report(self, task: Task, code: str) -> None:
        self._finish_run(task, code)
        await self._summary.note_differences(task)

    def _finish_run(self, task: Task, code: str) -> None:
        """Deliver the files of the run, and add it to the result. Raises CopyFailed if nothing was copied."""
        self._summary.add_problems(task)
        if code:
            self._raise_unless_partial(task, code)

        try:
            self._outputs.deliver_run(task)
        except FileRefused:
            self._outcome.is_file_refused = True
            self._summary.add_run_warnings(task)
            raise
        record_last_result(self._call)
        self._summary.add_tables(task)

    def _raise_unless_partial(self, task: Task, code: str) -> None:
        """Raise CopyFailed for a run with an error, unless the error has left some of its streams copied."""
        if code == STEP_FAILED:
            raise CopyFailed(f"{task.last_error}; the same command runs the steps again", code)
        if any(stream.state in ("succeeded", "partial") for stream in task.streams if stream.name):
            return

        if not (task.run and task.run.records.written):
            self._confirmation.withdraw_warnings()
        if code == EMPTY_INPUT:
            self._summary.add_run_warnings(task)
        reason = next((stream.error for stream in task.streams if stream.error), None) or task.reason
        raise CopyFailed(reason or f"the copy was {task.state}", code, fault=task.last_fault)

    async def _clean_up(self, work_folders: Sequence[Path]) -> None:
        """Remove what the next call does not need.

        `work_folders`: the work folders that earlier calls have left for single files.
        """
        cleanup = decide_cleanup(self._call, self._outcome)
        if self._call.run and not cleanup.keeps_run:
            await self._outputs.discard_staged_rows()
        if not cleanup.keeps_state:
            # After a refusal, the next call must find the same parts there, and refuse too.
            remove_state(self._call.job, kept=() if self._outcome.has_begun else work_folders)
        if not cleanup.keeps_run:
            self._outputs.remove_unpublished_files()
