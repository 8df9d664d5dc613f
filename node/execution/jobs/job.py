"""Runs the handler of one job: it enforces the time limit, stops the job on request, and sends its last report.

`node.job_catalog` says which handler does the work of each kind of job.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Protocol

import msgspec

from collect_node._plugin.faults import Fault
from collect_node.plugin import Permanent
from node.core.protocol.jobs import NO_STEP, DoneReport, FailedReport, Job, JobKind, JobReport, JobStep, StoppedReport
from node.execution.host.loop import JobControl, StopReason
from node.execution.host.notices import current_notices
from node.execution.host.plugin_host import PluginHost
from node.execution.host.plugins import UNENCODABLE, JobPlugins
from node.execution.jobs.failures import build_failure_report, build_unencodable_report, find_blamed_plugin
from node.execution.pipeline.owner_names import insert_owner_name

COMMIT_GRACE_SECONDS = 10.0
"""Seconds that a job past its time limit gets to commit before it is cancelled."""

JobHandler = Callable[["JobRun"], Awaitable[JobReport]]
"""Does the work of a job, and returns its last report. It may raise any exception, which then fails the job."""


def enforce_deadline(control: JobControl, deadline: float, now: float) -> None:
    """After its deadline, ask a job to commit and fail. Cancel it if that takes too long."""
    if now > deadline and control.stop_reason is None:
        control.request_stop(StopReason.TIMEOUT)
    elif now > deadline + COMMIT_GRACE_SECONDS:
        control.force_cancel()


class RunningShard(Protocol):
    """What a `JobRun` needs from the part of a job that moves rows; see `shards.ShardRun`."""

    @property
    def step(self) -> JobStep:
        """The plugin that is running."""

    @property
    def has_read_records(self) -> bool: ...

    def on_tick(self, now: float) -> None:
        """Report progress, and commit if that is due. `now` is in monotonic seconds."""

    def amend_failure(self, report: FailedReport) -> FailedReport:
        """Return the report of a failure, corrected by what the shard has done so far."""

    def build_final_fields(self) -> Mapping[str, object]:
        """Return the fields of the last report that describe the progress, such as the position and the counts."""

    async def close(self) -> None:
        """Shut the plugins down. Raises no error of theirs."""


class JobRun:
    """One job from its start to its last report.

    Attributes:
        plugins: Creates the plugins of the job. A handler may replace it after it has narrowed the job.
        control: Stops the job early.
        emit: Receives any number of progress reports, and then exactly one that is done, planned, failed or stopped.
        started_at: The monotonic time at which it began. A job that takes the place of a small task gets its time, and
            its `control`.
        deadline: The monotonic time at which the job must commit and fail, or None if it has no time limit.
        step: What the job is doing. The handler keeps it up to date, so that an error can name its plugin.
        shard: The part of the job that moves rows, if its handler has one.

    With `owns_task`, only `control` may cancel the job's asyncio task, so any other cancellation is a plugin's error.

    """

    def __init__(
        self,
        plugins: JobPlugins,
        host: PluginHost,
        emit: Callable[[JobReport], None],
        *,
        control: JobControl | None = None,
        started_at: float | None = None,
        owns_task: bool = False,
    ) -> None:
        self._owns_task = owns_task
        self.plugins = plugins
        self.control = control or JobControl()
        self.emit = emit
        self.step = NO_STEP
        self.shard: RunningShard | None = None
        self._host = host
        self.started_at = host.monotonic() if started_at is None else started_at

        # A sink for another node lasts as long as the job that it serves, and each target has a time limit of its own.
        spec = plugins.info.spec
        timeout = None if self.job.key.kind == JobKind.SERVE or spec.targets else spec.limits.timeout
        self.deadline = None if timeout is None else self.started_at + timeout

    @property
    def job(self) -> Job:
        return self.plugins.info.job

    async def run(self, handler: JobHandler) -> None:
        """Run the job to its last report. It raises only if its caller cancels its asyncio task."""
        self.control.attach_task()
        current_notices.set(self.plugins.notices)

        try:
            try:
                report = await handler(self)
            except Permanent as refusal:
                await insert_owner_name(self.plugins, refusal)
                raise
        except asyncio.CancelledError as error:
            if self.control.absorb_cancellation():
                report = self.describe_early_stop()
            elif self._is_cancelled_by_caller():
                raise
            else:
                report = self._describe_error(error)
        except (KeyboardInterrupt, GeneratorExit):
            raise
        except BaseException as error:  # noqa: BLE001 -- a plugin may raise anything, even SystemExit
            report = self._describe_error(error)
        finally:
            self.control.close()
            await self._close_plugins()

        progress = self.shard.build_final_fields() if self.shard else {}

        # Objects that refer to each other would wait for the garbage collector, which a worker runs rarely.
        self.shard = None
        self.plugins.drop_time_zones()
        report = msgspec.structs.replace(report, **progress, seconds=self._host.monotonic() - self.started_at)

        try:
            self.emit(report)
        except UNENCODABLE as error:  # without a last report the run would never end
            self.emit(build_unencodable_report(self.plugins, error))

    def on_tick(self, now: float) -> None:
        """Enforce the time limit and report progress. Call it a few times a second, with the monotonic time."""
        if self.deadline is not None and now > self.deadline:
            enforce_deadline(self.control, self.deadline, now)
        elif self.shard is not None:
            self.shard.on_tick(now)

    def describe_success(self, result: object = None) -> DoneReport:
        """Return the last report of a job that has done its work. Only a job that belongs to no run has a `result`."""
        return DoneReport(**self.job.report_header, result=msgspec.to_builtins(result))

    def describe_session_end(self, *, has_finished: bool) -> DoneReport | StoppedReport:
        """Return the last report of a job that has answered the requests of another node.

        It is a success if `has_finished`. Otherwise the job counts as stopped, not failed, even after its time limit.
        """
        return self.describe_success() if has_finished else StoppedReport(**self.job.report_header)

    def describe_early_stop(self) -> StoppedReport | FailedReport:
        """Return the last report of a job that was asked to stop early."""
        if self.control.stop_reason is not StopReason.TIMEOUT:
            return StoppedReport(**self.job.report_header)
        limit = self.plugins.info.spec.limits.timeout
        message = f"took longer than limits.timeout ({limit:g} s); another attempt would continue from the last commit"
        # This limit may be shorter than the timeout of a connection whose packets are dropped.
        has_read = self.shard is not None and self.shard.has_read_records
        side, plugin = find_blamed_plugin(self._get_step())
        fault = Fault(code="timeout", side=side, plugin=plugin, may_be_local=not has_read)
        return FailedReport(**self.job.report_header, code="timeout", error=message, fault=fault)

    def _is_cancelled_by_caller(self) -> bool:
        """Tell that from a `CancelledError` of a plugin, as when a driver cancels a read whose connection closes."""
        task = asyncio.current_task()
        return not self._owns_task and task is not None and task.cancelling() > 0

    def _get_step(self) -> JobStep:
        return self.step or (self.shard.step if self.shard is not None else NO_STEP)

    def _describe_error(self, error: BaseException) -> FailedReport:
        report = build_failure_report(error, self._get_step(), self.plugins)
        return report if self.shard is None else self.shard.amend_failure(report)

    async def _close_plugins(self) -> None:
        writes = self.plugins.notices.sum_writes()
        if writes and writes.waits_since_ms:
            self.control.shielded = True  # the sink now commits what has waited
        try:
            if self.shard is not None:
                await self.shard.close()
        except asyncio.CancelledError:
            if self._is_cancelled_by_caller():
                raise
