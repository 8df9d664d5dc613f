"""The node's end of one worker process: starts it, sends it jobs, receives their reports, and kills it.

A worker is a process at the other end of a socket pair. It exits when the socket closes, and the kernel kills it when
its node dies.
"""

import asyncio
import signal
import subprocess
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple, Protocol, cast

import msgspec
import psutil

from collect_node.platform.loops import connect_socket
from collect_node.platform.process_groups import clear_group
from collect_node.platform.processes import ChildProcess
from node.base.calls import Ask
from node.core.protocol.jobs import Job, JobBundle, JobKey, JobReport, ProgressReport
from node.execution.host.plugin_calls import CheckRunReading
from node.execution.host.plugin_context import PluginCounters
from node.execution.jobs.bundle import BundleProgress
from node.execution.workers.spawning import spawn_worker
from node.execution.workers.watchdog import Activity, KillReason, Scopes, Watchdog, get_task_id
from node.execution.workers.worker_protocol import (
    CallsEnded,
    FinishWorkerJob,
    FrameDecoder,
    Heartbeat,
    JobReported,
    LoopBlocked,
    Message,
    PluginCounted,
    PluginLogged,
    Ready,
    StartBundle,
    StartJob,
    StopWorkerJob,
    TargetCounted,
    WorkerCall,
    WorkerSetup,
    answer_call,
    encode_frame,
)
from plugins.shared.concurrency import TaskSet

HOLD_TIMEOUT = 60.0
"""Seconds after which a worker that has stopped asking about a run no longer counts as holding its snapshot."""
EXIT_TIMEOUT = 5.0
"""Seconds that a worker gets to exit by itself after its socket was closed."""

_ACTIVITIES: dict[str, Activity] = {
    psutil.STATUS_RUNNING: "running",
    psutil.STATUS_STOPPED: "frozen",
    psutil.STATUS_TRACING_STOP: "frozen",
    psutil.STATUS_DISK_SLEEP: "frozen",
}


@dataclass(frozen=True, kw_only=True)
class WorkerOwner:
    """The settings and callbacks that the runner gives to its workers.

    Attributes:
        setup: The first message to each new worker.
        emit: Receives the reports of all jobs.
        on_progress: Receives the progress of bundles.
        counters: Sums the counters of the plugins in all workers.
        ask: Answers the calls of plugins.

    """

    setup: WorkerSetup
    emit: Callable[[JobReport], None]
    on_progress: Callable[[BundleProgress], None]
    log: Callable[..., None]
    counters: PluginCounters
    ask: Ask | None


class WorkerListener(Protocol):
    """The callbacks through which a worker informs its pool.

    `on_exit` is called once the process has been reaped. The worker's `jobs` and `bundles` then hold its unfinished
    work.
    """

    def on_report(self, report: JobReport) -> None: ...
    def on_idle(self, worker: "Worker") -> None: ...
    def on_exit(self, worker: "Worker", verdict: KillReason) -> None: ...


class WorkerBundle(NamedTuple):
    """A bundle that a worker runs: its `first` job, and the `jobs` that have neither finished nor left it."""

    first: Job
    jobs: set[JobKey]


class Worker(asyncio.Protocol):
    """The node's handle of one worker process, which serves one tenant for its whole life.

    Creating it starts the process, and raises OSError if that fails. All times are read from the node's event loop.

    Attributes:
        jobs: The jobs that the worker runs outside bundles, each with its latest report.

    """

    def __init__(self, owner: WorkerOwner, pool: WorkerListener, tenant: str, scopes: Scopes = ()) -> None:
        loop = asyncio.get_running_loop()
        self._owner = owner
        self._pool = pool
        self.tenant = tenant
        self.scopes = scopes

        self._frames = FrameDecoder()
        self._transport: asyncio.Transport | None = None
        plugins = tuple(scope.name for scope in scopes if scope.kind == "plugin")
        self._unsent = [encode_frame(msgspec.structs.replace(owner.setup, outside_plugins=plugins))]
        self._disconnected = False
        self._kill_reason: KillReason | None = None
        self._cpu = 0.0
        self._calls = TaskSet()

        self.watchdog = Watchdog()
        self.running_targets = Counter[tuple[JobKey, str]]()
        self.jobs: dict[JobKey, ProgressReport] = {}
        self.bundles: dict[int, WorkerBundle] = {}
        """The bundles that the worker runs, by their numbers."""
        self.blocked_jobs: dict[JobKey, str] = {}
        """The jobs during which a plugin has blocked the event loop, each with the last `LoopBlocked.description`."""
        self.held_runs: dict[tuple[str, str], float] = {}
        """(task, run) -> when the worker last asked whether that run still needs the snapshot that it holds."""

        self.ready = False
        self.leaving = False
        """Whether the process is exiting or dead, and has not been reaped yet."""
        self.draining = False
        """Whether the worker's jobs were told to stop, to make room for others."""
        self.parked = False
        """Whether the worker is idle and set aside, so that it does not count against the size of the pool."""
        self.was_drained = False
        """Whether the worker's jobs had to be stopped when it was last parked."""
        self.reserved_for = ""
        """The task that has this worker to itself for another `probation` seconds, because it is a suspect; or ""."""
        self.probation = 0.0
        self.has_leftovers = False
        self.retired_at: float | None = None
        """When the worker has stopped taking jobs, because it `has_leftovers`; see `retirement`."""

        self.memory = 0
        """Bytes of memory that the worker did not share with other processes at the last check."""
        self.turn_began = self.idle_since = loop.time()
        self.idle_cpu = 0.0
        """Seconds of CPU time beyond its own housekeeping that the worker has used since its last job ended."""

        self._process, ours = spawn_worker()
        self.pid = self._process.pid
        self._connecting = loop.create_task(connect_socket(lambda: self, ours))
        self.exited: asyncio.Future[None] = loop.create_future()
        """Done when the process has exited and was reaped."""

    @property
    def load(self) -> int:
        """The number of jobs that it runs side by side."""
        return len(self.jobs) + sum(len(bundle.jobs) for bundle in self.bundles.values())

    @property
    def tasks(self) -> set[str]:
        """The tasks that have unfinished work in this worker."""
        return set(map(get_task_id, self.list_job_keys()))

    def list_job_keys(self) -> list[JobKey]:
        """List the keys of the worker's jobs, including the jobs in its bundles."""
        return [*self.jobs, *(key for bundle in self.bundles.values() for key in sorted(bundle.jobs))]

    def has_job(self, key: JobKey) -> bool:
        return key in self.jobs or any(key in bundle.jobs for bundle in self.bundles.values())

    @property
    def holds_snapshot(self) -> bool:
        now = asyncio.get_running_loop().time()
        return any(now - held_at < HOLD_TIMEOUT for held_at in self.held_runs.values())

    @property
    def unresponsive(self) -> bool:
        return self.ready and not self.watchdog.responsive

    def start_bundle(self, number: int, bundle: JobBundle, timeout: float | None) -> None:
        if timeout is not None:
            for key in bundle.specs:
                self.watchdog.limit_job(key, timeout)
        self.bundles[number] = WorkerBundle(bundle.first, set(bundle.specs))
        self.send(StartBundle(number, bundle))

    def start_job(self, job: Job, timeout: float | None) -> None:
        if timeout is not None:
            self.watchdog.limit_job(job.key, timeout)
        self.jobs[job.key] = ProgressReport(**job.report_header, position=job.resume)
        self.send(StartJob(job))

    def stop_job(self, key: JobKey, *, drain: bool) -> None:
        """Tell the job to stop. If it does not, the worker is killed."""
        self.watchdog.expect_stop(key)
        self.send(StopWorkerJob(key, drain))

    def finish_job(self, key: JobKey) -> None:
        """Drain the job as soon as its open requests and function calls have ended."""
        self.send(FinishWorkerJob(key))

    def send(self, message: Message) -> None:
        """Send the message together with the others of this round of the event loop. Each write wakes the worker."""
        self._unsent.append(encode_frame(message))
        if self._transport is not None and len(self._unsent) == 1:
            asyncio.get_running_loop().call_soon(self._write_unsent_frames, self._transport)

    def _write_unsent_frames(self, transport: asyncio.Transport) -> None:
        frames = self._unsent
        self._unsent = []
        if not transport.is_closing():
            transport.write(b"".join(frames))

    def check_health(self, elapsed: float) -> float:
        """Measure the process, and kill it if the watchdog says so.

        Returns the CPU time that it has used in the `elapsed` seconds since the last check.
        """
        try:
            process = psutil.Process(self.pid)
            with process.oneshot():
                used = process.memory_info()
                times = process.cpu_times()
                status = process.status()
        except psutil.Error:  # it has just exited
            self.memory = 0
            return 0.0

        self.memory = int(used.rss - getattr(used, "shared", 0))
        cpu = times.user + times.system - self._cpu
        self._cpu += cpu
        if self.ready and not self.load:
            self.idle_cpu = max(0.0, self.idle_cpu + min(cpu, elapsed) - elapsed / 20)
        if verdict := self.watchdog.check(elapsed, cpu, _ACTIVITIES.get(status, "sleeping")):
            self.kill(verdict)
        return float(cpu)

    def kill(self, verdict: KillReason) -> None:
        self._kill_reason = verdict
        self.leaving = True
        self._process.kill()
        self.disconnect()  # a child process may keep the other end of the socket open

    def disconnect(self) -> None:
        """Close the socket. The worker then exits; anything that it still sends is ignored."""
        self._disconnected = self.leaving = True
        if self._transport is not None:
            self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._write_unsent_frames(self._transport)
        if self._disconnected:
            self._transport.abort()

    def data_received(self, data: bytes) -> None:  # noqa: C901 -- one case for each message
        if self._disconnected:
            return

        for message in self._frames.feed(data):
            match message:
                case JobReported(report):
                    self._on_report(report)
                case BundleProgress():
                    self._on_bundle_progress(message)
                case Ready():
                    self.turn_began = asyncio.get_running_loop().time()
                    self.ready = True
                case Heartbeat(committing, calls, overdue, has_leftovers):
                    self.watchdog.record_heartbeat(committing, calls, overdue)
                    self.has_leftovers = has_leftovers
                case CallsEnded(key) if self.has_job(key):
                    self.watchdog.expect_stop(key)
                case LoopBlocked(description):
                    self._on_loop_blocked(description)
                case PluginLogged(event, fields):
                    self._owner.log(event, **fields)
                case WorkerCall():
                    self._calls.start(self._answer_call(message))
                case PluginCounted(counts):
                    self._owner.counters.merge(counts)
                case TargetCounted(key, target, change):
                    self.running_targets += {(key, target): change}  # that drops a count of zero

    def _on_loop_blocked(self, description: str) -> None:
        """Tell each task of the worker what holds it up. A plugin that keeps blocking at one line is logged once."""
        keys = self.list_job_keys()
        for task, run in {(key.task, key.run) for key in keys if self.blocked_jobs.get(key) != description}:
            self._owner.log(description, task=task, task_run=run, level="warning")
        self.blocked_jobs = dict.fromkeys(keys, description)

    async def _answer_call(self, request: WorkerCall) -> None:
        if request.name == CheckRunReading.wire_name:
            self.idle_since = now = asyncio.get_running_loop().time()
            self.held_runs = {run: held_at for run, held_at in self.held_runs.items() if now - held_at < HOLD_TIMEOUT}
            self.held_runs[str(request.arguments.get("task")), str(request.arguments.get("run"))] = now
        self.send(await answer_call(request, self._owner.ask))

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 -- the exit status says more
        self._ending = asyncio.get_running_loop().create_task(self._reap_and_report_exit())

    def _on_report(self, report: JobReport) -> None:
        if report.key not in self.jobs:
            return
        if report.state == "progress":
            self.jobs[report.key] = report
        else:
            del self.jobs[report.key]
            self.watchdog.forget_job(report.key)
        self._pool.on_report(report)
        self._notify_if_idle()

    def _on_bundle_progress(self, progress: BundleProgress) -> None:
        if (bundle := self.bundles.get(progress.number)) is None:
            return
        watched = self.watchdog.collect_watched_jobs() & bundle.jobs
        progress.remove_from_jobs(bundle.jobs)
        if not bundle.jobs:
            del self.bundles[progress.number]

        for key, report in progress.left.items():
            if report.state == "progress":  # it goes on here, as a job of its own
                self.jobs[key] = report
        for key in watched - bundle.jobs - self.jobs.keys():
            self.watchdog.forget_job(key)
        self._owner.on_progress(progress)
        self._notify_if_idle()

    def _notify_if_idle(self) -> None:
        if not self.load:
            self.idle_since = asyncio.get_running_loop().time()
            self.idle_cpu = 0.0
            self._pool.on_idle(self)

    async def _reap_and_report_exit(self) -> None:
        self.leaving = True
        status = await asyncio.to_thread(_reap_process, self._process, kill_at_once=not self._disconnected)
        exit_reason = KillReason(_describe_exit(status), "crash" if self.ready else "host")
        self._pool.on_exit(self, self._kill_reason or exit_reason)
        if not self.exited.done():
            self.exited.set_result(None)


def _reap_process(process: ChildProcess, *, kill_at_once: bool) -> int:
    try:
        return process.wait(timeout=0.2 if kill_at_once else EXIT_TIMEOUT)
    except subprocess.TimeoutExpired:
        process.kill()
        return process.wait()
    finally:
        clear_group(process.pid)


def _describe_exit(status: int) -> str:
    try:
        return f"killed by {signal.Signals(-status).name}" if status < 0 else f"exit status {status}"
    except ValueError:
        return f"signal {-status}"
