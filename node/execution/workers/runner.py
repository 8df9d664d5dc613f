"""Hands jobs to worker processes, and delivers their reports.

The caller limits how many jobs run at once. No plugin runs on the node's event loop, because nothing could interrupt it
there.

The jobs of a bundle are divided among the workers; see `job_costs`. A job that reports anything but a plain success
*leaves* its bundle, and is tracked on its own.
"""

import asyncio
import itertools
import math
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from collect_node._plugin.remedies import wording
from collect_node.platform.capacity import count_cores
from collect_node.plugin import Retryable
from collect_node.schema.access import TenantPolicy
from collect_node.schema.spec import TaskSpec
from node.base.calls import Ask
from node.config.credentials import CredentialsConfig
from node.core.protocol.jobs import UNLEASED_KINDS, BundleReport, Job, JobBundle, JobKey, JobReport
from node.execution.host.fallbacks import suppress_shortcut_error
from node.execution.host.job_info import JobInfo, decode_job_spec, read_job_info
from node.execution.host.loop import JobQueue, StopReason
from node.execution.host.plugin_context import PluginCounters
from node.execution.host.plugin_host import Cadence
from node.execution.host.programs import NO_PROGRAMS, ProgramRules
from node.execution.host.roots import FolderRoots
from node.execution.host.secrets import Secrets
from node.execution.jobs.bundle import BundleProgress
from node.execution.jobs.failures import build_refusal_report, build_unstarted_report
from node.execution.jobs.job import COMMIT_GRACE_SECONDS
from node.execution.workers.job_costs import JobCosts, describe_kind
from node.execution.workers.watchdog import MemoryLimits, MemoryScope, Scopes
from node.execution.workers.worker_pool import WorkerPool
from node.execution.workers.worker_process import WorkerOwner
from node.execution.workers.worker_protocol import WorkerSetup
from node.spec.outside_plugins import list_plugin_references
from plugins.catalog.registry import PluginRegistry, is_built_in
from plugins.shared.network.net import NetworkRules

INSTALLED_PLUGINS = "plugins.catalog.registry:Registry.from_entry_points"
"""The function with which a worker finds its plugins, unless the node names another."""
TICK_INTERVAL = 0.25
"""Seconds between two checks of the workers."""

SHUTDOWN_TIMEOUT = 10.0
"""Seconds that running jobs get to commit when the node stops. After that their uncommitted rows are discarded."""


class _BundleEntry(NamedTuple):
    """The part of a bundle that one worker runs.

    Attributes:
        bundle: The whole bundle, as the runner has accepted it.
        jobs: The jobs of this part that have neither finished nor left the bundle.
        kind: The result of `describe_kind`.

    """

    bundle: JobBundle
    jobs: set[JobKey]
    kind: bytes


@dataclass(slots=True, eq=False)
class _JobEntry:
    """A job that has not sent its last report yet.

    Attributes:
        job: The job, with its current rate.
        pooled: Whether the job has left the runner's queue for the worker pool.
        successor: The same job under a newer token. It starts when this one has ended.
        stop_reason: Why the job was asked to stop, if it was.

    """

    job: Job
    pooled: bool = False
    successor: Job | None = None
    stop_reason: StopReason | None = None


class Runner:
    """Runs the jobs of one node in worker processes, and passes their reports to the node.

    Args:
        on_report: Called on the node's event loop for each job: any number of times with the state "progress", then
            once with the final state.
        log: Writes a structured log line, as `log(event, **fields)`.
        workers: The maximum number of worker processes; None for one per core.
        worker_memory: The maximum bytes of memory that one worker may use.
        worker_registry: The "module:callable" that creates the plugin registry in a worker.
        policy_of: Returns the policy of a tenant, or None if it has none.
        ask: Answers the calls that plugins make to their node.

    """

    def __init__(
        self,
        *,
        registry: PluginRegistry,
        roots: FolderRoots,
        secrets: Secrets,
        network: NetworkRules,
        on_report: Callable[[JobReport | BundleReport], None],
        log: Callable[..., None],
        workers: int | None = None,
        worker_memory: int | None = None,
        worker_registry: str = INSTALLED_PLUGINS,
        cadence: Cadence | None = None,
        policy_of: Callable[[str], TenantPolicy | None] = lambda _: None,
        ask: Ask | None = None,
        programs: ProgramRules = NO_PROGRAMS,
        credentials: dict[str, CredentialsConfig] | None = None,
    ) -> None:
        self._on_report = on_report
        self._registry = registry
        self._log = log
        self._policy_of = policy_of
        self.complete_job: Callable[[Job], Job] | None = None
        """If set, it is applied to a job before it starts. The node inside a command adds its data this way."""

        self._counters = PluginCounters()
        self._entries: dict[JobKey, _JobEntry] = {}
        self._bundles: dict[int, _BundleEntry] = {}
        self._costs = JobCosts()
        self._numbers = itertools.count()
        self._unleased: dict[JobKey, asyncio.Queue[JobReport]] = {}
        self._all_ended: asyncio.Event | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False

        self._queue = JobQueue(self._start_job)

        setup = WorkerSetup(
            registry=worker_registry,
            roots={name: str(folder) for name, folder in roots.folders.items()},
            private=list(map(str, roots.private)),
            secrets=None if secrets.folder is None else str(secrets.folder),
            data_keys=secrets.cipher.keys,
            network=network.arguments,
            wording=dict(wording),
            programs=programs,
            credentials=credentials or {},
            cadence=cadence or Cadence(),
        )
        owner = WorkerOwner(
            setup=setup,
            emit=self._on_job_report,
            on_progress=self._on_bundle_progress,
            log=log,
            counters=self._counters,
            ask=ask,
        )
        self.memory = MemoryLimits(worker_memory)
        self._pool = WorkerPool(owner, workers or count_cores(), self.memory)

    def submit_job(self, job: Job) -> None:
        """Start the job.

        If a job with this key already runs, the token decides. With a newer token, the running job drains,
        reports "stopped", and this one takes its place. Otherwise the lease was delivered twice and this call
        does nothing.
        """
        if self._closed:
            return
        entry = self._find_job_entry(job.key)
        if entry is None:
            entry = self._entries[job.key] = _JobEntry(job)
            self._queue.add(entry, job.tenant)
        elif job.token > (entry.successor or entry.job).token:
            entry.successor = job
            self._request_stop(entry, StopReason.DRAIN)

    def submit_jobs(self, jobs: Iterable[Job]) -> None:
        """Start the jobs.

        If they are a `JobBundle`, their successes are reported together in `BundleReport`s, and none of them may
        already be running here.
        """
        if isinstance(jobs, JobBundle) and not self._closed:
            self._submit_bundle(jobs)
            return
        for job in jobs:
            self.submit_job(job)

    def stop_job(self, key: JobKey, *, drain: bool) -> None:
        """Stop the job; it reports "stopped" unless it finishes first. Unknown keys are ignored.

        `drain`: commit what was written before stopping. A job that waits for its source or its rate limit
        stops at once.
        """
        if (entry := self._find_job_entry(key)) is not None:
            entry.successor = None
            self._request_stop(entry, StopReason.DRAIN if drain else StopReason.STOP)

    def finish_job(self, key: JobKey) -> None:
        """Drain the job as soon as its open requests and function calls have ended. It begins no further one."""
        if (entry := self._find_job_entry(key)) is None:
            return
        entry.successor = None
        if entry.pooled:
            self._pool.finish_job(key)
        else:
            entry.stop_reason = StopReason.DRAIN

    def set_job_rate(self, key: JobKey, rate: float) -> None:
        """Change the rate limit of a running job to `rate` units per second, or remove it with 0."""
        if (entry := self._find_job_entry(key)) is None:
            return
        entry.job = msgspec.structs.replace(entry.job, rate=rate or None)
        if entry.pooled:
            self._pool.set_rate(key, rate)

    def list_running_jobs(self) -> tuple[JobKey, ...]:
        """Return the jobs that have not sent their final report yet."""
        jobs = (key for entry in self._bundles.values() for key in entry.jobs)
        return tuple(dict.fromkeys((*self._entries, *jobs)))

    def __len__(self) -> int:
        return len(self.list_running_jobs())

    def get_plugin_counts(self) -> dict[str, dict[str, int]]:
        """Return the counters of all plugins since the start: plugin -> name -> sum."""
        return self._counters.copy_counts()

    def measure_cpu_seconds(self) -> float:
        """Return the CPU time of this process and of its workers, including those that have exited."""
        return time.process_time() + self._pool.cpu_seconds

    def list_worker_pids(self) -> list[int]:
        return [worker.pid for worker in self._pool.list_live_workers()]

    def list_blocks(self, task: str) -> list[str]:
        """Say where outside plugins have blocked the workers that are running the jobs of a task, given by its id."""
        blocks = set[str]()
        for worker in self._pool.list_live_workers():
            blocks.update(text for key, text in worker.blocked_jobs.items() if key.task == task and worker.has_job(key))
        return sorted(blocks)

    async def run_in_worker(self, job: Job, seconds: float) -> JobReport:
        """Run a job of one of the `UNLEASED_KINDS`, and return its report to the caller instead of to `on_report`.

        The job may wait `seconds` for a worker, and that worker is killed if the job runs for longer than `seconds`. If
        the caller is cancelled, the job is stopped.
        """
        reports = self._unleased[job.key] = asyncio.Queue()
        try:
            self._pool.submit_job(
                self._attach_tenant_policy(job),
                timeout=seconds,
                scopes=self._find_scopes(job, decode_job_spec(job.spec)),
            )
            async with asyncio.timeout(2 * seconds):
                return await reports.get()
        except TimeoutError:
            return build_refusal_report(job, Retryable("all worker processes are busy; try again", code="timeout"))
        finally:
            self._pool.stop_job(job.key, drain=False)
            del self._unleased[job.key]

    async def start(self) -> None:
        """Start the timer that checks the workers. Worker processes start on first use."""
        self._timer = asyncio.get_running_loop().call_later(TICK_INTERVAL, self._on_tick)

    async def close(self) -> None:
        """Drain all jobs for at most `SHUTDOWN_TIMEOUT` seconds, then stop the workers. Later jobs are ignored."""
        self._closed = True
        for key in self.list_running_jobs():
            self.stop_job(key, drain=True)
        if self._entries:
            self._all_ended = asyncio.Event()
            try:
                await asyncio.wait_for(self._all_ended.wait(), SHUTDOWN_TIMEOUT)
            except TimeoutError:
                self._log(
                    "jobs did not end in time and were cut off", jobs=len(self._entries), seconds=SHUTDOWN_TIMEOUT
                )
        if self._timer is not None:
            self._timer.cancel()
        self._queue.clear()
        await self._pool.close()

    def _attach_tenant_policy(self, job: Job) -> Job:
        policy = self._policy_of(job.tenant)
        return job if policy is None else msgspec.structs.replace(job, policy=policy)

    def _find_scopes(self, job: Job, spec: TaskSpec) -> Scopes:
        """Return the memory limits and the outside plugins of a job. Only jobs that agree in both share a worker."""
        outside = set()
        for reference in list_plugin_references(spec):
            plugin = self._registry.find_plugin(reference.kind, reference.name)
            if plugin is not None and not is_built_in(plugin):
                outside.add(MemoryScope("plugin", reference.key))
        limits = self.memory.find_scopes(job, spec) if self.memory.limits else ()
        return (*limits, *sorted(outside))

    def _find_job_entry(self, key: JobKey) -> _JobEntry | None:
        """Return the entry of a job, or None if it is unknown. For a job in a bundle, it is created on first use."""
        for bundle_entry in self._bundles.values():
            if key in bundle_entry.jobs and key not in self._entries:
                self._entries[key] = _JobEntry(bundle_entry.bundle.build_job(key), pooled=True)
        return self._entries.get(key)

    def _start_job(self, entry: _JobEntry) -> None:
        if entry.stop_reason is not None:
            self._on_job_report(build_unstarted_report(entry.job))
            return

        try:
            job = self._attach_tenant_policy(self.complete_job(entry.job) if self.complete_job else entry.job)
            info = read_job_info(job, self._registry)
            scopes = self._find_scopes(job, info.task_spec)
            entry.pooled = True
            self._pool.submit_job(job, timeout=_compute_hard_timeout(info), scopes=scopes)
            if info.spec.is_recurring:
                self._pool.keep_warm_worker(job.tenant, scopes)
        except Exception as error:  # noqa: BLE001 -- the job fails, the runner continues
            self._on_job_report(build_refusal_report(entry.job, error))

    def _submit_bundle(self, bundle: JobBundle) -> None:
        unstarted = dict(bundle.specs)
        with suppress_shortcut_error(self._log):  # each job meets the same error, and reports it
            self._start_bundled_jobs(bundle, unstarted)
        for key in unstarted:
            self.submit_job(bundle.build_job(key))

    def _start_bundled_jobs(self, bundle: JobBundle, unstarted: dict[JobKey, bytes]) -> None:
        """Start the jobs that can stay in their bundle, and remove them from `unstarted`."""
        suspects = self._pool.suspects.records
        if suspects and any(key.task in suspects for key in unstarted):  # a suspect may need a worker to itself
            return

        info = read_job_info(self._attach_tenant_policy(bundle.first), self._registry)
        scopes = self._find_scopes(info.job, info.task_spec)
        timeout = _compute_hard_timeout(info)

        kind = describe_kind(info.job.tenant, info.task_spec)
        full_load = self._costs.count_full_load(kind, has_rate_key=bool(info.spec.limits.rate_key))
        load = sum(worker.load for worker in self._pool.list_live_workers())
        share = max(full_load, math.ceil((load + len(unstarted)) / self._pool.size))
        while unstarted and (worker := self._pool.choose_worker(info.job.tenant, scopes, full_load)) is not None:
            room = share - worker.load if worker.load < share else len(unstarted)  # the others serve other tenants
            part = {key: unstarted.pop(key) for key in list(unstarted)[:room]}
            number = next(self._numbers)
            self._bundles[number] = _BundleEntry(bundle, set(part), kind)
            worker.start_bundle(number, JobBundle(info.job, part), timeout)

    def _on_bundle_progress(self, progress: BundleProgress) -> None:
        if (bundle_entry := self._bundles.get(progress.number)) is None:
            return
        progress.remove_from_jobs(bundle_entry.jobs)
        if not bundle_entry.jobs:
            del self._bundles[progress.number]

        if progress.done:
            self._on_report(BundleReport(bundle_entry.bundle, progress.done))
        for alike in progress.done:
            self._costs.count_ended_jobs(bundle_entry.kind, len(alike.keys))
            for key in self._entries.keys() & alike.keys:  # it was told to stop, but too late
                if (successor := self._remove_job_entry(key)) is not None:
                    self.submit_job(successor)
        for key, report in progress.left.items():
            self._entries.setdefault(key, _JobEntry(bundle_entry.bundle.build_job(key), pooled=True))
            self._on_job_report(report)

    def _request_stop(self, entry: _JobEntry, reason: StopReason) -> None:
        entry.stop_reason = reason
        if entry.pooled:
            self._pool.stop_job(entry.job.key, drain=reason is StopReason.DRAIN)

    def _on_job_report(self, report: JobReport) -> None:
        if report.key.kind in UNLEASED_KINDS:
            if report.key in self._unleased:
                self._unleased[report.key].put_nowait(report)
            return
        successor = self._remove_job_entry(report.key) if report.state != "progress" else None
        self._on_report(report)
        if successor is not None:
            self.submit_job(successor)

    def _remove_job_entry(self, key: JobKey) -> Job | None:
        entry = self._entries.pop(key, None)
        if self._all_ended is not None and not self._entries:
            self._all_ended.set()
        return None if entry is None else entry.successor

    def _on_tick(self) -> None:
        loop = asyncio.get_running_loop()
        self._pool.on_tick(loop.time())
        self._costs.measure_jobs(self._pool.cpu_seconds)
        self._timer = loop.call_later(TICK_INTERVAL, self._on_tick)


def _compute_hard_timeout(info: JobInfo) -> float | None:
    """Return the seconds after which the worker of a job that has not ended is killed."""
    timeout = None if info.spec.targets else info.spec.limits.timeout  # each target has its own
    return None if timeout is None else timeout + 2 * COMMIT_GRACE_SECONDS
