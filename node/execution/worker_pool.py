"""Starts worker processes on first use, sends them jobs, replaces dead ones and stops idle ones.

A worker is a fresh interpreter at the other end of a socket pair. It is spawned, not forked, because the node
has threads. It exits when the socket closes, and the kernel kills it when its node dies. Each job goes to the
worker with the fewest jobs. A new worker starts while all are busy and there are fewer than `size`.
A bundle counts as one job. Jobs under a limit of `memory` get additional workers of their own.
"""

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from typing import cast

import msgspec
import psutil

from node.core.protocol.jobs import Bundle, Job, JobKey, Report
from node.execution.bundle import BundleProgress
from node.execution.loop import StopReason
from node.execution.memory import MemoryLimits, Scopes
from node.execution.plugin_context import Ask, AskLock, Tally
from node.execution.worker_protocol import (
    Frames,
    JobReported,
    Message,
    PluginCounted,
    PluginLogged,
    Question,
    Ready,
    Reply,
    SetRate,
    Setup,
    StartBundle,
    StartJob,
    StopJob,
    answer,
    frame,
)

IDLE = 60.0
"""Seconds without a job after which a worker exits. A longer time ties up memory; a shorter one means more starts
(0.3 s each).
"""

WARM = 3900.0
"""Seconds for which one worker stays after a job of a scheduled task. An hourly run then finds its plugins loaded."""

WORTH_A_WORKER = 20_000
"""Running this many bundle members costs about as much as starting a worker."""

EXIT_TIMEOUT = 5.0
"""Seconds that a worker gets to exit by itself after its socket was closed."""


class Pool:
    """The workers of one node.

    `emit` receives the reports of all workers. If a worker dies, its jobs fail with code "worker-died" and
    are retried, and the members of its bundles leave them. `on_prompt` receives `JobReported.prompt`.
    """

    def __init__(
        self,
        setup: Setup,
        size: int,
        *,
        memory: MemoryLimits,
        emit: Callable[[Report], None],
        on_progress: Callable[[BundleProgress], None],
        on_prompt: Callable[[tuple[str, ...]], None],
        log: Callable[..., None],
        tally: Tally,
        locks: AskLock | None = None,
        ask: Ask | None = None,
    ) -> None:
        self._setup = setup
        self._size = size
        self._warm_until = 0.0
        self._memory = memory
        self.emit, self.on_progress, self.on_prompt = emit, on_progress, on_prompt
        self._unserved = 0
        """Members of bundles for which `spare` has found no idle worker."""
        self.log = log
        self.tally = tally
        self.parts = {"locks": locks, "services": ask}
        self._workers: list[Worker] = []
        self._leaving: list[Worker] = []
        """Workers that are exiting or dead, and not reaped yet."""

    def submit(self, job: Job, *, timeout: float | None = None, scopes: Scopes = ()) -> None:
        """Send the job to a worker. Raises OSError if a worker cannot be started.

        `timeout`: seconds after which the job should have ended. If it has not, its worker is
        killed: a plugin may be stuck without ever awaiting.
        """
        self.choose(scopes).start(job, timeout)

    def spare(self, members: int) -> "Worker | None":
        """A ready worker that runs only bundles, or None. For a bundle that could also run on the event loop.

        If many members find no idle worker, another one starts. One core is left to the node itself.
        """
        free = [worker for worker in self._workers if worker.ready and not worker.jobs and not worker.scopes]
        best = min(free, key=lambda worker: worker.load, default=None)
        most = min(self._memory.workers((), self._size), (os.cpu_count() or 1) - 1)
        if (best is None or best.load) and len(self._workers) < most:
            self._unserved += members
            if self._unserved >= WORTH_A_WORKER:
                self._unserved = 0
                with contextlib.suppress(OSError):  # the event loop keeps doing the work
                    self._workers.append(Worker(self, self._setup))
        return best

    def keep_warm(self) -> None:
        """More jobs will come, so keep one idle worker."""
        self._warm_until = asyncio.get_running_loop().time() + WARM

    def stop(self, key: JobKey, *, drain: bool) -> None:
        for worker in self._workers:
            if key in worker.jobs:
                worker.send(StopJob(key, drain))

    def pace(self, key: JobKey, rate: float) -> None:
        for worker in self._workers:
            if key in worker.jobs:
                worker.send(SetRate(key, rate))

    def tick(self, now: float) -> None:
        """Stop workers that have been idle for long. Kill those that are stuck or use too much memory. `now`: the
        time of the event loop.
        """
        for worker in self._workers:
            worker.kill_if_stuck(now)
        for index, cause in self._memory.check(
            [(worker.scopes, worker.memory()) for worker in self._workers]
        ):
            self._workers[index].kill(cause)
        spare = self._workers[1:] if now < self._warm_until else self._workers
        for worker in [w for w in spare if not w.load and now - w.idle_since > IDLE]:
            self.dismiss(worker)
            worker.hang_up()

    def processes(self) -> list[int]:
        """The process ids of the workers."""
        return [worker.pid for worker in self._workers]

    async def close(self) -> None:
        """Stop all workers at once. Uncommitted rows are discarded, and their jobs send no more reports."""
        for worker in list(self._workers):
            worker.jobs.clear()
            worker.bundles.clear()
            self.dismiss(worker)
            worker.hang_up()
        await asyncio.gather(*(worker.gone for worker in self._leaving))

    def dismiss(self, worker: "Worker") -> None:
        """Give the worker no more jobs."""
        if worker in self._workers:
            self._workers.remove(worker)
            self._leaving.append(worker)

    def reaped(self, worker: "Worker") -> None:
        self._leaving.remove(worker)

    def choose(self, scopes: Scopes = ()) -> "Worker":
        """The worker for the next job. Raises OSError if it cannot be started."""
        alike = [worker for worker in self._workers if worker.scopes == scopes]
        best = min(alike, key=lambda worker: worker.load, default=None)
        if best is None or (best.load and len(alike) < self._memory.workers(scopes, self._size)):
            best = Worker(self, self._setup, scopes)
            self._workers.append(best)
        return best


class Worker(asyncio.Protocol):
    """One worker process. `jobs`: the jobs that it runs, each with its latest report."""

    def __init__(self, pool: Pool, setup: Setup, scopes: Scopes = ()) -> None:
        loop = asyncio.get_running_loop()
        self._pool, self.scopes = pool, scopes
        self._frames = Frames()
        self._transport: asyncio.Transport | None = None
        self._unsent = [frame(setup)]
        self._hung_up = False
        self._cause = ""
        """Why the node has killed it."""
        self.jobs: dict[JobKey, Report] = {}
        self.bundles: dict[int, set[JobKey]] = {}
        """Bundle number -> its members that are not yet done and have not left."""
        self.ready = False
        self._questions: set[asyncio.Task[Reply]] = set()
        self._deadlines: dict[JobKey, float] = {}
        self.idle_since = loop.time()
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        with theirs:
            try:
                self._process = _spawn(theirs)
            except OSError:
                ours.close()
                raise
        self._connecting = loop.create_task(self._connect(ours))
        self.gone: asyncio.Future[None] = loop.create_future()
        """Done when the process has exited and was reaped."""

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def load(self) -> int:
        return len(self.jobs) + len(self.bundles)

    def start_bundle(self, number: int, bundle: Bundle) -> None:
        self.bundles[number] = set(bundle.specs)
        self.send(StartBundle(number, bundle))

    def stop_member(self, key: JobKey, reason: StopReason) -> None:
        self.send(StopJob(key, reason is StopReason.DRAIN))

    def start(self, job: Job, timeout: float | None) -> None:
        if timeout is not None:
            self._deadlines[job.key] = asyncio.get_running_loop().time() + timeout
        self.jobs[job.key] = Report(
            key=job.key, state="progress", token=job.token, attempt=job.attempt, position=job.resume
        )
        self.send(StartJob(job))

    def send(self, message: Message) -> None:
        data = frame(message)
        if self._transport is None:
            self._unsent.append(data)
        elif not self._transport.is_closing():
            self._transport.write(data)

    def kill_if_stuck(self, now: float) -> None:
        if any(now > deadline for deadline in self._deadlines.values()):
            self._process.kill()

    def memory(self) -> int:
        """Bytes of memory that the worker does not share with other processes."""
        try:
            used = psutil.Process(self.pid).memory_info()
        except psutil.Error:  # it has just exited
            return 0
        return int(used.rss - getattr(used, "shared", 0))

    def kill(self, cause: str) -> None:
        self._cause = cause
        self._process.kill()

    def hang_up(self) -> None:
        """Close the socket. The worker then exits; anything that it still sends is ignored."""
        self._hung_up = True
        if self._transport is not None:
            self._transport.abort()

    async def _connect(self, ours: socket.socket) -> None:
        await asyncio.get_running_loop().create_unix_connection(lambda: self, sock=ours)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._transport.writelines(self._unsent)
        self._unsent.clear()
        if self._hung_up:
            self._transport.abort()

    def data_received(self, data: bytes) -> None:
        if self._hung_up:
            return
        for message in self._frames.feed(data):
            match message:
                case JobReported(report, prompt):
                    if prompt:
                        self._pool.on_prompt(prompt)
                    self._on_report(report)
                case BundleProgress():
                    self._on_progress(message)
                case Ready():
                    self.ready = True
                case PluginLogged(event, fields):
                    self._pool.log(event, **fields)
                case Question():
                    self._answer(message)
                case PluginCounted(counts):
                    self._pool.tally.merge(counts)
                case _:
                    pass

    def _answer(self, request: Question) -> None:
        task = asyncio.get_running_loop().create_task(answer(request, self._pool.parts))
        self._questions.add(task)

        def done(task: "asyncio.Task[Reply]") -> None:
            self._questions.discard(task)
            if not task.cancelled() and not self._hung_up:
                self.send(task.result())

        task.add_done_callback(done)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 -- the exit status says more
        self._ending = asyncio.get_running_loop().create_task(self._end())

    def _on_report(self, report: Report) -> None:
        if report.key not in self.jobs:
            return
        if report.state == "progress":
            self.jobs[report.key] = report
        else:
            del self.jobs[report.key]
            self._deadlines.pop(report.key, None)
            self.idle_since = asyncio.get_running_loop().time()
        self._pool.emit(report)

    def _on_progress(self, progress: BundleProgress) -> None:
        members = self.bundles.get(progress.number)
        if members is None:
            return
        progress.remove_from(members)
        if not members:
            del self.bundles[progress.number]
            self.idle_since = asyncio.get_running_loop().time()
        self._pool.on_progress(progress)

    async def _end(self) -> None:
        self._pool.dismiss(self)
        status = await asyncio.to_thread(_reap, self._process, kill_at_once=not self._hung_up)
        self._pool.reaped(self)
        jobs, self.jobs = self.jobs, {}
        for last in jobs.values():
            self._pool.emit(_died(last, self._cause or _how(status)))
        for number, members in list(self.bundles.items()):
            cause = self._cause or _how(status)
            self._pool.log(
                "a worker died with a bundle; its tasks start again", tasks=len(members), cause=cause
            )
            self._on_progress(BundleProgress(number, left=dict.fromkeys(sorted(members)), last=True))
        if not self.gone.done():
            self.gone.set_result(None)


def _spawn(end: socket.socket) -> subprocess.Popen[bytes]:
    """Start a worker. It shares our stderr. What plugins print to stdout is dropped."""
    command = [sys.executable, "-P", "-m", "node.execution.worker", str(end.fileno()), str(os.getpid())]
    return subprocess.Popen(  # noqa: S603 -- our own interpreter and module
        command, pass_fds=(end.fileno(),), stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL
    )


def _reap(process: subprocess.Popen[bytes], *, kill_at_once: bool) -> int:
    try:
        return process.wait(timeout=0.2 if kill_at_once else EXIT_TIMEOUT)
    except subprocess.TimeoutExpired:
        process.kill()
        return process.wait()


def _how(status: int) -> str:
    try:
        return f"killed by {signal.Signals(-status).name}" if status < 0 else f"exit status {status}"
    except ValueError:
        return f"signal {-status}"


def _died(last: Report, how: str) -> Report:
    counts = last.counts
    # The next attempt reads and counts uncommitted records again.
    committed = min(counts.read, counts.written + counts.skipped + counts.dead)
    return msgspec.structs.replace(
        last,
        state="failed",
        counts=msgspec.structs.replace(counts, read=committed),
        letters=(),
        error=f"the worker process died ({how}); the next attempt continues from the last commit",
        code="worker-died",
        retryable=True,
    )
