"""Starts jobs, on the event loop or in a worker process, and delivers their reports.

The caller limits how many jobs run at once. The runner starts each job as soon as the event loop is free.

The members of a bundle run one after the other, so none of them may wait. A bundle therefore stays together only if a
job with the same plugins has succeeded here without waiting. If a member waits all the same, or is not ordinary
(`bundle`), the bundle is dissolved: that member and all later ones become jobs of their own.
"""

import asyncio
import contextlib
import os
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

import msgspec

from node.core.protocol.jobs import Bundle, BundleReport, Job, JobKey, Report
from node.execution.bundle import BundleRun, is_simple
from node.execution.isolation import Sandboxes
from node.execution.job import GRACE, JobRun, refusal
from node.execution.loop import Control, JobLoop, StopReason, Turn
from node.execution.plugin_context import Ask, AskLock, Tally
from node.execution.plugins import Cadence, JobPlugins, PluginHost, Registry
from node.execution.roots import FolderRoots
from node.execution.secrets import Secrets
from node.execution.worker_pool import Pool
from node.execution.worker_protocol import Setup
from node.schema import TenantPolicy
from plugins.api import Program
from plugins.http.session import Web
from plugins.net import NetworkRules

TICK = 0.25
"""Seconds between two checks of deadlines and slow sources."""

CLOSING = 10.0
"""Seconds that running jobs get to commit when the node stops. After that their uncommitted rows are
discarded.
"""


class _Entry:
    """A job that has not sent its last report yet.

    `job_run`: set while the job runs on this event loop. `pooled`: the job runs in a worker process.
    `control`: interrupts it on this event loop.
    `successor`: the same job under a newer token; it starts when this one has ended.
    """

    __slots__ = ("control", "job", "job_run", "pooled", "stop_reason", "successor")

    def __init__(self, job: Job) -> None:
        self.job = job
        self.job_run: JobRun | None = None
        self.control: Control | None = None
        self.pooled = False
        self.successor: Job | None = None
        self.stop_reason: StopReason | None = None


class Runner:
    """Runs the jobs of one node.

    `on_report` is called on the event loop: any number of times with state "progress", then once with the
    final state. `workers`: the most worker processes (None: one per CPU). `worker_memory`: the
    most bytes that one of them may use. `worker_registry`: the
    "module:callable" that creates the plugin registry in a worker. `clock`: seconds since the epoch, for
    plugins. `log(event, **fields)` writes a structured log line.
    """

    def __init__(
        self,
        *,
        registry: Registry,
        roots: FolderRoots,
        secrets: Secrets,
        network: NetworkRules,
        on_report: Callable[[Report | BundleReport], None],
        log: Callable[..., None],
        workers: int | None = None,
        worker_memory: int | None = None,
        clock: Callable[[], float] = time.time,
        worker_registry: str = "plugins.registry:Registry.installed",
        cadence: Cadence | None = None,
        policy_of: Callable[[str], TenantPolicy | None] = lambda _: None,
        locks: AskLock | None = None,
        ask: Ask | None = None,
        programs: dict[str, Program] | None = None,
    ) -> None:
        cadence = cadence or Cadence()
        self._on_report = on_report
        self._registry = registry
        self._web = Web(network)
        self._sandboxes = Sandboxes(roots, network)
        self._policy_of = policy_of
        self._tally = Tally()
        self._entries: dict[JobKey, _Entry] = {}
        self._bundles: list[BundleRun] = []
        """Only the first one runs: bundles that took turns would all end late, in many small reports."""
        self._prompt: set[tuple[str, ...]] = set()
        """Sources and sinks that have run a job together without waiting."""
        self._ended: asyncio.Event | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False
        self._host = PluginHost(
            registry=registry,
            roots=roots,
            secrets=secrets,
            metrics=self._tally.for_plugin,
            clock=clock,
            monotonic=time.monotonic,
            log=log,
            turn=Turn(time.monotonic),
            http=self._web.session,
            network=network,
            sandboxes=self._sandboxes,
            locks=locks,
            ask=ask,
            programs=programs or {},
            cadence=cadence,
        )
        self._loop: JobLoop[_Entry | BundleRun] = JobLoop(self._run, self._host.turn)
        setup = Setup(
            registry=worker_registry,
            roots={name: str(folder) for name, folder in roots.folders().items()},
            private=list(map(str, roots.private)),
            secrets=None if secrets.folder is None else str(secrets.folder),
            data_keys=secrets.cipher.keys,
            network=network.arguments,
            programs=programs or {},
            cadence=cadence,
        )
        size = workers or os.cpu_count() or 1
        self._pool = Pool(
            setup,
            size,
            memory=worker_memory,
            emit=self._on_job_report,
            log=log,
            tally=self._tally,
            locks=locks,
            ask=ask,
        )

    def submit(self, job: Job) -> None:
        """Start the job.

        If a job with this key already runs, the token decides. With a newer token, the running job drains,
        reports "stopped", and this one takes its place. Otherwise the lease was delivered twice and this call
        does nothing.
        """
        if self._closed:
            return
        entry = self._entry(job.key)
        if entry is None:
            self._accept(job)
        elif job.token > (entry.successor or entry.job).token:
            entry.successor = job
            self._request_stop(entry, StopReason.DRAIN)

    def submit_many(self, jobs: Iterable[Job]) -> None:
        """Start the jobs. A bundle also gets `BundleReport`s. None of its members may run here already."""
        if isinstance(jobs, Bundle) and not self._closed:
            if (run := self._together(jobs)) is not None:
                self._bundles.append(run)
                if len(self._bundles) == 1:
                    self._loop.add(run, jobs.first.tenant)
                return
            self._on_report(BundleReport(jobs, [], 0.0, last=True))
        for job in jobs:
            self.submit(job)

    def stop_job(self, key: JobKey, *, drain: bool) -> None:
        """Stop the job; it reports "stopped" unless it ends by itself first. Unknown keys are ignored.

        `drain`: commit what was written before stopping. A job that waits for its source or its rate limit
        stops at once.
        """
        entry = self._entry(key)
        if entry is not None:
            entry.successor = None
            self._request_stop(entry, StopReason.DRAIN if drain else StopReason.STOP)

    def pace_job(self, key: JobKey, rate: float) -> None:
        """Change the rate limit of a running job to `rate` units per second. Unknown keys are ignored."""
        entry = self._entries.get(key)
        if entry is None:
            return
        entry.job = msgspec.structs.replace(entry.job, rate=rate)
        if entry.job_run is not None:
            entry.job_run.plugins.pace(rate)
        elif entry.pooled:
            self._pool.pace(key, rate)

    def running(self) -> tuple[JobKey, ...]:
        """The jobs that have not sent their last report yet."""
        return (*self._entries, *(key for run in self._bundles for key in run.waiting))

    def __len__(self) -> int:
        return len(self.running())

    def metrics(self) -> dict[str, dict[str, int]]:
        """The counters of all plugins since the start: plugin -> name -> sum."""
        return self._tally.snapshot()

    def limit_memory(self, most: int) -> None:
        """End each worker that uses more bytes."""
        self._pool.memory = most

    def processes(self) -> list[int]:
        """The process ids of the workers."""
        return self._pool.processes()

    def plugins_of(self, job: Job) -> JobPlugins:
        return JobPlugins(self._with_policy(job), self._host)

    async def start(self) -> None:
        """Start the timer that checks deadlines. Worker processes start on first use."""
        self._timer = asyncio.get_running_loop().call_later(TICK, self._tick)

    async def close(self) -> None:
        """Drain all jobs for at most `CLOSING` seconds, then stop the workers. Later jobs are ignored."""
        self._closed = True
        for run in list(self._bundles):
            self._dissolve(run)
        for key in list(self._entries):
            self.stop_job(key, drain=True)
        if self._entries:
            self._ended = asyncio.Event()
            try:
                await asyncio.wait_for(self._ended.wait(), CLOSING)
            except TimeoutError:
                self._host.log(
                    "jobs did not end in time and were cut off", jobs=len(self._entries), seconds=CLOSING
                )
        if self._timer is not None:
            self._timer.cancel()
        self._loop.cancel()
        await self._loop.join()
        await self._pool.close()
        await self._web.close()
        await self._sandboxes.close()

    def _with_policy(self, job: Job) -> Job:
        policy = self._policy_of(job.tenant)
        return job if policy is None else msgspec.structs.replace(job, policy=policy)

    def _accept(self, job: Job) -> None:
        entry = self._entries[job.key] = _Entry(job)
        self._loop.add(entry, job.tenant)

    def _entry(self, key: JobKey) -> _Entry | None:
        """A member of a bundle becomes a job of its own now."""
        for run in list(self._bundles):
            if key == run.current:
                self._dissolve(run)
            elif run.waiting.pop(key, None) is not None:
                self._accept(run.bundle.job(key))
        return self._entries.get(key)

    def _run(self, item: _Entry | BundleRun, task: "asyncio.Task[None]") -> Awaitable[None]:
        return self._run_job(item, task) if isinstance(item, _Entry) else self._run_bundle(item, task)

    async def _run_job(self, entry: _Entry, task: "asyncio.Task[None]") -> None:
        job = self._with_policy(entry.job)
        if entry.stop_reason is not None:
            stopped = Report(key=job.key, state="stopped", token=job.token, position=job.resume)
            self._on_job_report(msgspec.structs.replace(stopped, attempt=job.attempt))
            return
        try:
            plugins = JobPlugins(job, self._host)
            if self._is_inline(plugins):
                entry.job_run = JobRun(plugins, self._host, self._on_job_report)
            else:
                timeout = plugins.spec.limits.timeout
                self._pool.submit(job, timeout=None if timeout is None else timeout + 2 * GRACE)
                entry.pooled = True
                if plugins.spec.schedule is not None:
                    self._pool.keep_warm()
        except Exception as error:  # noqa: BLE001 -- the job fails, the runner continues
            self._on_job_report(refusal(job, error))
            return
        if entry.job_run is not None:
            entry.control = entry.job_run.control
            await self._run_here(entry.job_run, task)

    async def _run_here(self, job_run: JobRun, task: "asyncio.Task[None]") -> None:
        """Run the job, and find out whether its plugins wait."""
        names = _names(job_run.plugins)
        if names in self._prompt or job_run.job.key.kind != "solo" or job_run.job.resume is not None:
            await job_run.run(task)
            return
        waited = asyncio.Event()
        asyncio.get_running_loop().call_soon(waited.set)
        await job_run.run(task)
        if job_run.succeeded and not waited.is_set() and not job_run.job.letters:
            self._prompt.add(names)

    def _together(self, bundle: Bundle) -> BundleRun | None:
        """None if the members must run one by one."""
        with contextlib.suppress(Exception):  # each job reports the error
            plugins = JobPlugins(self._with_policy(bundle.first), self._host)
            if _names(plugins) in self._prompt and is_simple(plugins, self._host):
                return BundleRun(bundle, plugins, self._host)
        return None

    async def _run_bundle(self, run: BundleRun, task: "asyncio.Task[None]") -> None:
        """Report after each turn: the core must know what has succeeded before it hears of a cancel."""
        run.control.begin(task)
        while run.waiting:
            watch = asyncio.get_running_loop().call_soon(self._waits, run)
            last = await run.take_turn(self._accept)
            watch.cancel()
            if run.current is not None:
                self._dissolve(run)
                self._left_bundle(self._entries[run.current], last)
            elif run.waiting:
                self._on_report(run.report(last=False))
                await self._host.turn.pass_on()
        self._dissolve(run)

    def _waits(self, run: BundleRun) -> None:
        self._prompt.discard(_names(run.plugins))
        self._dissolve(run)

    def _dissolve(self, run: BundleRun) -> None:
        """End the first bundle, and start the next. A member that waits for its source starts again."""
        if run not in self._bundles:
            return
        self._bundles.remove(run)
        if self._bundles:
            tenant = run.bundle.first.tenant
            self._bundles.sort(key=lambda other: other.bundle.first.tenant == tenant)  # tenants take turns
            self._loop.add(self._bundles[0], self._bundles[0].bundle.first.tenant)
        if run.current is not None:
            entry = self._entries[run.current] = _Entry(run.bundle.job(run.current))
            entry.control = run.control
            run.control.request_stop(StopReason.DRAIN)
        for key in run.waiting:
            self._accept(run.bundle.job(key))
        run.waiting.clear()
        self._on_report(run.report(last=True))

    def _left_bundle(self, entry: _Entry, last: Report | None) -> None:
        entry.control = None
        if last is None:
            self._loop.add(entry, entry.job.tenant)
        else:
            self._on_job_report(last)

    def _is_inline(self, plugins: JobPlugins) -> bool:
        """Whether all plugins of the job may run on this event loop."""
        spec, registry, kind = plugins.spec, self._registry, plugins.job.key.kind
        if kind != "publish" and not plugins.job.letters and not _inline(registry.collector(plugins.source)):
            return False
        if kind == "plan":
            return True
        for sink in spec.sink:
            if not _inline(registry.sink(str(sink["plugin"]))):
                return False
        return all(_inline(registry.transform(str(step["plugin"]))) for step in spec.transform)

    def _request_stop(self, entry: _Entry, reason: StopReason) -> None:
        entry.stop_reason = reason
        if entry.control is not None:
            entry.control.request_stop(reason)
        elif entry.pooled:
            self._pool.stop(entry.job.key, drain=reason is StopReason.DRAIN)

    def _on_job_report(self, report: Report) -> None:
        successor = self._end(report) if report.state != "progress" else None
        self._on_report(report)
        if successor is not None:
            self.submit(successor)

    def _end(self, report: Report) -> Job | None:
        entry = self._entries.pop(report.key, None)
        if self._ended is not None and not self._entries:
            self._ended.set()
        return None if entry is None else entry.successor

    def _tick(self) -> None:
        loop = asyncio.get_running_loop()
        now = time.monotonic()
        for entry in list(self._entries.values()):
            if entry.job_run is not None:
                entry.job_run.tick(now)
        self._pool.tick(loop.time())
        self._timer = loop.call_later(TICK, self._tick)


def _names(plugins: JobPlugins) -> tuple[str, ...]:
    return (plugins.source, *[str(sink["plugin"]) for sink in plugins.spec.sink])


def _inline(plugin: type[Any]) -> bool:
    return bool(getattr(plugin, "inline", False))
