"""Tracks the jobs and the small tasks of a worker, and sends their reports."""

from collections.abc import Callable
from typing import TYPE_CHECKING

from node.core.protocol.jobs import Job, JobBundle, JobCounts, JobKey, JobReport, has_plain_counts, is_plain_success
from node.execution.host.loop import JobControl, StopReason
from node.execution.host.notices import JobNotices
from node.execution.host.plugin_host import PluginHost
from node.execution.host.plugins import UNENCODABLE, JobPlugins
from node.execution.jobs.bundle import BundleProgress, BundleSuccesses
from node.execution.jobs.failures import build_refusal_report, build_unencodable_report
from node.execution.jobs.job import JobHandler, JobRun, enforce_deadline
from node.execution.workers.worker_protocol import CallsEnded, JobReported
from plugins.shared.concurrency import TaskSet
from plugins.shared.open_calls import open_calls
from state.facts import FIRST_RUN

if TYPE_CHECKING:
    from node.execution.jobs.open_shapes import OpenShapes
    from node.execution.jobs.small_tasks import SmallTask

SendResult = Callable[[JobReported | BundleProgress | CallsEnded, bool], None]
"""Sends a message to the node. The second argument says whether a job has ended."""


class RunningJobs:
    """The jobs that have not sent their last report yet. Each is either a `JobRun` or a `SmallTask`."""

    def __init__(self, host: PluginHost, handle_job: JobHandler, send: SendResult) -> None:
        self._host = host
        self._handle_job = handle_job
        self._send = send
        self._runs: dict[JobKey, JobRun] = {}
        self._small_tasks: dict[JobKey, SmallTask] = {}
        self._shapes: OpenShapes | None = None
        self._bundle_numbers: dict[JobKey, int] = {}
        """The number of the bundle of each job that is still in one."""
        self._finishing: dict[JobControl, JobKey] = {}
        """The jobs that must finish."""
        self._successes = BundleSuccesses(lambda progress: send(progress, True))
        self._tasks = TaskSet()

    def start_jobs(self, bundle: JobBundle, number: int | None = None) -> None:
        """Start the jobs of the bundle with this number. Without one, each job reports by itself."""
        if number is not None:
            self._bundle_numbers |= dict.fromkeys(bundle.specs, number)
        first = bundle.first
        is_only_run = first.mode == "full" and first.sink_run == FIRST_RUN and not first.run_policy.keeps_state_in_sink
        if not (is_only_run and self._start_small_tasks(bundle)):
            for job in bundle:
                self._start_job(job)

    def _start_small_tasks(self, bundle: JobBundle) -> bool:
        """Start the jobs as small tasks, unless their shape is known to have none."""
        from node.execution.jobs import open_shapes, small_tasks  # a copy starts faster without them

        self._shapes = self._shapes or open_shapes.OpenShapes(self._host)
        if (lease := self._shapes.join_shape(bundle.first)) is None:
            return False
        now = self._host.monotonic()
        for key, spec in bundle.specs.items():
            task = self._small_tasks[key] = small_tasks.SmallTask(lease, key, spec, self, now)
            open_calls.set(task.control.calls)  # the new asyncio task inherits it
            self._tasks.start(task.run())
        return True

    def _start_job(self, job: Job) -> None:
        try:
            run = JobRun(JobPlugins(job, self._host), self._host, self._send_report, owns_task=True)
        except Exception as error:  # noqa: BLE001 -- the job fails, the worker continues
            self._send_report(build_refusal_report(job, error))
        else:
            self._runs[job.key] = run
            open_calls.set(run.control.calls)
            self._tasks.start(run.run(self._handle_job))

    def stop_job(self, key: JobKey, reason: StopReason) -> None:
        if job := self._runs.get(key) or self._small_tasks.get(key):
            job.control.request_stop(reason)

    def finish_job(self, key: JobKey) -> None:
        """Let the job begin no further call, and drain it when its open ones have ended."""
        if job := self._runs.get(key) or self._small_tasks.get(key):
            job.control.calls.close()
            self._finishing[job.control] = key
            self._drain_if_settled(key, job.control)

    def _drain_if_settled(self, key: JobKey, control: JobControl) -> None:
        job = self._runs.get(key) or self._small_tasks.get(key)
        if job is None or job.control is not control:  # it has ended, and may have been leased again
            del self._finishing[control]
            control.calls.reopen()
        elif control.stop_reason is None and control.calls.is_settled:
            control.request_stop(StopReason.DRAIN)  # at once, or it might get a connection and send its request
            self._send(CallsEnded(key), False)

    def set_rate(self, key: JobKey, rate: float) -> None:
        if key in self._runs:
            self._runs[key].plugins.set_rate(rate)
        elif key in self._small_tasks:
            self._small_tasks[key].set_rate(rate)

    def on_tick(self, now: float) -> None:
        """Enforce the time limits, and let the jobs report their progress. `now` is the monotonic time."""
        for run in list(self._runs.values()):
            run.on_tick(now)
        for task in self._small_tasks.values():
            if task.timeout is not None:
                enforce_deadline(task.control, task.started_at + task.timeout, now)
        for control, key in list(self._finishing.items()):
            self._drain_if_settled(key, control)
        if self._shapes is not None:
            self._shapes.drop_expired()

    def list_committing_jobs(self) -> list[JobKey]:
        """List the jobs that must stop, but may finish their commit."""
        jobs = self._runs | self._small_tasks
        return [key for key, job in jobs.items() if job.control.stop_reason and job.control.committing]

    def list_notices(self) -> list[JobNotices]:
        """List the notices of all jobs that have any. Another thread may ask."""
        runs, tasks = list(self._runs.values()), list(self._small_tasks.values())
        return [run.plugins.notices for run in runs] + [task.plugins.notices for task in tasks if task.has_plugins]

    # ---- what a small task needs; see `SmallTaskOwner`

    def report_success(self, task: "SmallTask", counts: JobCounts) -> None:
        key = task.key
        del self._small_tasks[key]
        try:
            if key in self._bundle_numbers and has_plain_counts(counts):
                self._successes.add_success(self._bundle_numbers[key], key, counts)
                del self._bundle_numbers[key]
            else:
                self._send_report(task.describe_success(counts))
        except UNENCODABLE as error:
            self._send_report(build_unencodable_report(task.plugins, error))

    def start_job_run(self, task: "SmallTask") -> JobRun:
        run = JobRun(
            task.plugins,
            self._host,
            self._send_report,
            control=task.control,
            started_at=task.started_at,
            owns_task=True,
        )
        del self._small_tasks[task.key]
        self._runs[task.key] = run
        return run

    def _send_report(self, report: JobReport) -> None:
        """Send a job's report. Raises one of `UNENCODABLE` if it cannot be encoded; the job then sends another."""
        has_ended = report.state != "progress"
        if has_ended:
            self._runs.pop(report.key, None)

        number = self._bundle_numbers.get(report.key)
        if number is None:
            self._send(JobReported(report), has_ended)
        elif is_plain_success(report):
            self._successes.add_success(number, report.key, report.counts)
        else:
            self._send(BundleProgress(number, left={report.key: report}), has_ended)
        self._bundle_numbers.pop(report.key, None)
