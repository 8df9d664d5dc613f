"""The main program of a worker process: `python -m collect_node.launcher node.execution.worker FD PARENT`.

A worker runs jobs until its socket closes or its node dies. It has the node's plugins and folders, but no
keys, no ledger and no HTTP API.
"""

import asyncio
import contextlib
import ctypes
import importlib
import operator
import os
import signal
import socket
import sys
import time
from collections.abc import Coroutine
from pathlib import Path
from typing import Any, cast

import msgspec
import uvloop

from node.core.protocol.jobs import Job, JobKey, Report
from node.execution.bundle import BundleProgress, BundleQueue, BundleRun
from node.execution.job import JobRun, refusal
from node.execution.loop import StopReason, Turn
from node.execution.plugin_context import Tally
from node.execution.plugins import UNENCODABLE, JobPlugins, PluginHost
from node.execution.roots import FolderRoots
from node.execution.sandbox import Sandboxes
from node.execution.secrets import Secrets, clean
from node.execution.worker_protocol import (
    Frames,
    Heartbeat,
    JobReported,
    Message,
    PluginCounted,
    PluginLogged,
    Questions,
    Ready,
    Reply,
    SetRate,
    Setup,
    StartBundle,
    StartJob,
    StopJob,
    frame,
)
from node.tuning import tune_interpreter
from plugins.http.session import Web
from plugins.net import NetworkRules
from state.storage.cipher import Cipher

TICK = 0.25
"""Seconds between two checks of deadlines and slow sources."""

_PR_SET_PDEATHSIG = 1


class Link(asyncio.Protocol):
    """The worker's end of the socket, and the jobs that arrived through it."""

    def __init__(self) -> None:
        self._frames = Frames()
        self._transport: asyncio.Transport | None = None
        self._host: PluginHost
        self._bundles: BundleQueue
        self._tally = Tally()
        self._job_runs: dict[JobKey, JobRun] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._questions = Questions(self._send)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._tick()

    def data_received(self, data: bytes) -> None:
        for message in self._frames.feed(data):
            match message:
                case Setup():
                    self._set_up(message)
                case StartBundle(number, bundle):
                    self._bundles.start_bundle(number, bundle)
                case StartJob(job):
                    self._start(job)
                case StopJob(key, drain):
                    self._stop(key, StopReason.DRAIN if drain else StopReason.STOP)
                case SetRate(key, rate):
                    if key in self._job_runs:
                        self._job_runs[key].plugins.pace(rate)
                case Reply():
                    self._questions.resolve(message)
                case _:
                    pass

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 -- nothing can be reported any more
        os._exit(0)

    def _set_up(self, setup: Setup) -> None:
        self._host = host = self._make_host(setup)
        self._bundles = BundleQueue(
            host,
            emit=self._report_bundle,
            schedule=lambda run, _: self._spawn(self._run_bundle(run)),
            slow=setup.cadence.member_seconds,
        )
        self._send(Ready())

    def _start(self, job: Job) -> None:
        host = self._host
        try:
            job_run = JobRun(JobPlugins(job, host), host, self._report)
        except Exception as error:  # noqa: BLE001 -- the job fails, the worker continues
            self._report(refusal(job, error))
            return
        self._job_runs[job.key] = job_run
        self._spawn(self._run(job_run))

    def _spawn(self, work: Coroutine[None, None, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _run(self, job_run: JobRun) -> None:
        if job_run.job.key.kind == "solo" and self._host.turn.over():
            await self._host.turn.pass_on()  # it can only be prompt in a turn of its own
        await job_run.run()

    async def _run_bundle(self, run: BundleRun) -> None:
        await self._host.turn.pass_on()
        await self._bundles.run(run)

    def _stop(self, key: JobKey, reason: StopReason) -> None:
        if key in self._job_runs:
            self._job_runs[key].control.request_stop(reason)
        else:
            self._bundles.stop_member(key, reason)

    def _report(self, report: Report) -> None:
        ended = None if report.state == "progress" else self._job_runs.pop(report.key, None)
        if ended:
            self._send_counts()  # the worker may be replaced before its next tick
        self._send(JobReported(report, ended.plugins.names if ended and ended.prompt else ()))

    def _report_bundle(self, progress: BundleProgress) -> None:
        try:
            self._send(progress)
        except UNENCODABLE:  # the member restarts as a separate job, which fails with an explanation
            self._send(msgspec.structs.replace(progress, left=dict.fromkeys(progress.left)))

    def _log(self, event: str, **fields: Any) -> None:
        self._send(PluginLogged(event, {key: _loggable(value) for key, value in fields.items()}))

    def _send(self, message: Message) -> None:
        if self._transport is not None:
            self._transport.write(frame(message))

    def _tick(self) -> None:
        now = time.monotonic()
        for job_run in list(self._job_runs.values()):
            job_run.tick(now)
        self._send(Heartbeat([key for key, run in self._job_runs.items() if run.control.committing]))
        self._send_counts()
        asyncio.get_running_loop().call_later(TICK, self._tick)

    def _send_counts(self) -> None:
        if counts := self._tally.drain():
            self._send(PluginCounted(counts))

    def _make_host(self, setup: Setup) -> PluginHost:
        rules = NetworkRules(**setup.network)
        module, _, factory = setup.registry.partition(":")
        roots = FolderRoots({name: Path(folder) for name, folder in setup.roots.items()}, map(Path, setup.private))
        return PluginHost(
            registry=operator.attrgetter(factory)(importlib.import_module(module))(),
            secrets=Secrets(Path(setup.secrets) if setup.secrets else None, cipher=Cipher(setup.data_keys)),
            roots=roots,
            sandboxes=Sandboxes(roots, rules),
            metrics=self._tally.for_plugin,
            clock=time.time,
            monotonic=time.monotonic,
            log=self._log,
            turn=Turn(time.monotonic),
            http=Web(rules).session,
            network=rules,
            cadence=setup.cadence,
            ask=self._questions.ask,
            programs=setup.programs,
        )


def _loggable(value: Any) -> Any:
    return value if isinstance(value, float | bool | None) else clean(str(value))


def die_with(parent: int) -> None:
    """Have the kernel kill this process when its parent dies. Exit at once if the parent is already dead.

    Linux watches the thread that started this process, not the whole parent. That works because a node runs
    its event loop in its main thread.
    """
    if sys.platform == "linux":
        ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(0)


def die_first() -> None:
    """Make the kernel kill this worker before the node if the host runs out of memory."""
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("500")


async def serve(end: socket.socket) -> None:
    await asyncio.get_running_loop().create_unix_connection(Link, sock=end)
    await asyncio.Event().wait()


def main() -> None:
    descriptor, parent = (int(argument) for argument in sys.argv[1:3])
    die_with(parent)
    die_first()
    tune_interpreter()  # batches are many small objects without cycles: a quarter more records a second
    # Ctrl-C and `systemctl stop` signal the whole process group, but the node decides when its workers exit.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: None)  # not SIG_IGN: the programs that plugins run would inherit it
        signal.siginterrupt(number, False)
    end = socket.socket(fileno=descriptor)
    end.setblocking(False)
    uvloop.run(serve(end))
