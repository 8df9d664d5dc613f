"""The main program of a worker process: `python -m collect_node.launcher node.execution.workers.worker FD PARENT`.

A worker runs jobs until its socket closes or its node dies. It has the node's plugins, folders and secrets, but
is not sent the key of the mesh, and has no ledger and no HTTP API.
"""

import asyncio
import importlib
import logging
import operator
import os
import socket
import sys
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, cast

from collect_node._plugin.remedies import TASK_WORDING, wording
from collect_node.platform.loops import connect_socket, run_loop
from collect_node.platform.process_groups import OwnGroup
from collect_node.platform.processes import exit_with_parent, ignore_stop_signals, volunteer_for_memory_kill
from collect_node.platform.sockets import inherit_socket
from node.base.logs import mask_library_logs, report_loop_error
from node.base.tuning import schedule_garbage_sweeps, tune_arrow, tune_interpreter
from node.core.protocol.jobs import JobBundle, JobKey
from node.execution.host.code_store import CodeStore
from node.execution.host.environment import hide_credential_variables, read_original_variables
from node.execution.host.grants import Grants
from node.execution.host.loop import StopReason
from node.execution.host.plugin_context import PluginCounters
from node.execution.host.plugin_host import PluginHost
from node.execution.host.programs import Programs
from node.execution.host.roots import FolderRoots
from node.execution.host.running_targets import RunningTargets
from node.execution.host.sandbox import Sandboxes
from node.execution.host.secrets import Secrets, replace_surrogates
from node.execution.workers.blocked_code import DirectWriter, PluginMonitor
from node.execution.workers.plugin_logs import PluginLogHandler
from node.execution.workers.running_jobs import RunningJobs
from node.execution.workers.worker_protocol import (
    FinishWorkerJob,
    FrameDecoder,
    Heartbeat,
    LoopBlocked,
    Message,
    PluginCounted,
    PluginLogged,
    Ready,
    SetWorkerRate,
    StartBundle,
    StartJob,
    StopWorkerJob,
    TargetCounted,
    WorkerCalls,
    WorkerReply,
    WorkerSetup,
    encode_frame,
)
from node.job_catalog import create_targets_source, handle_job
from plugins.http.session import SessionPool
from plugins.shared.network.net import NetworkRules
from plugins.transforms import function_output, function_threads
from state.storage.cipher import Cipher

TICK_INTERVAL = 0.25
"""Seconds between two checks of deadlines and slow sources."""


class NodeConnection(asyncio.Protocol):
    """The worker's end of the socket, and the jobs that arrived through it."""

    def __init__(self) -> None:
        self._frames = FrameDecoder()
        self._transport: asyncio.Transport
        self._write: Callable[[bytes], None]
        self._host: PluginHost
        self._monitor: PluginMonitor | None = None
        self._group: OwnGroup | None = None
        self._jobs: RunningJobs
        self._counters = PluginCounters()
        self._calls = WorkerCalls(self._send)
        self._has_left_programs = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._write = self._transport.write

    def data_received(self, data: bytes) -> None:
        self._check_cut_calls()  # the programs of the next job must not count as left over
        for message in self._frames.feed(data):
            match message:
                case WorkerSetup():
                    self._apply_setup(message)
                case StartBundle(number, bundle):
                    self._jobs.start_jobs(bundle, number)
                case StartJob(job):
                    self._jobs.start_jobs(JobBundle(job, {job.key: job.spec}))
                case StopWorkerJob(key, drain):
                    self._jobs.stop_job(key, StopReason.DRAIN if drain else StopReason.STOP)
                case FinishWorkerJob(key):
                    self._jobs.finish_job(key)
                case SetWorkerRate(key, rate):
                    self._jobs.set_rate(key, rate)
                case WorkerReply():
                    self._calls.handle_reply(message)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 -- nothing can be reported any more
        os._exit(0)

    def _apply_setup(self, setup: WorkerSetup) -> None:
        wording.maps = [setup.wording, TASK_WORDING]
        rules = NetworkRules(**setup.network)
        if not rules.policy.is_attended:
            function_output.is_enabled.set()
        module, _, factory = setup.registry.partition(":")
        roots = FolderRoots({name: Path(folder) for name, folder in setup.roots.items()}, map(Path, setup.private))

        self._host = PluginHost(
            registry=operator.attrgetter(factory)(importlib.import_module(module))(),
            secrets=Secrets(
                Path(setup.secrets) if setup.secrets else None,
                read_original_variables(),
                cipher=Cipher(setup.data_keys),
            ),
            roots=roots,
            sandboxes=Sandboxes(roots, rules),
            metrics=self._counters.get_metrics,
            log=self._forward_log,
            http=SessionPool(rules).get_session,
            network=rules,
            cadence=setup.cadence,
            ask=self._calls.call_service,
            create_targets_source=create_targets_source,
            programs=Programs(setup.programs),
            functions=setup.programs.functions,
            code=CodeStore(setup.programs.code_folder),
            grants=Grants(setup.credentials, policy=rules.policy),
            running_targets=RunningTargets(self._report_target),
            shared={},
        )
        self._jobs = RunningJobs(self._host, handle_job, self._send_result)
        function_threads.before_function.append(self._enter_own_group)
        if setup.outside_plugins:
            self._enter_own_group()
            self._watch_plugins(setup.outside_plugins)
        self._send(Ready())
        self._on_tick()

    def _enter_own_group(self) -> None:
        """Prepare for code that may start programs. Without such code, Ctrl-Z should still reach the worker."""
        self._group = self._group or OwnGroup()

    def _has_leftovers(self) -> bool:
        self._check_cut_calls()
        return bool(function_threads.abandoned_calls) or self._has_left_programs

    def _check_cut_calls(self) -> None:
        """Look for the programs of the calls that have failed or were stopped since the last check."""
        if function_threads.has_cut_call.is_set() or self._has_left_programs:
            import psutil

            function_threads.has_cut_call.clear()
            self._has_left_programs = self._group is not None and self._group.has_programs(psutil.pids())

    def _watch_plugins(self, keys: Iterable[str]) -> None:
        """Prepare for outside plugins, which may block the event loop, and may log from a thread."""
        self._write = DirectWriter(self._transport.get_extra_info("socket").dup()).write
        # This comes before the import, so that `logging.basicConfig` there adds no handler that would leak secrets.
        logging.getLogger().addHandler(PluginLogHandler(self._jobs.list_notices))
        # They are imported first, because a slow import is no fault. One that does not load fails its jobs.
        plugins = {key: self._host.registry.find_plugin(*key.split(":", 1)) for key in keys}
        loaded = {key: plugin for key, plugin in plugins.items() if plugin is not None}
        self._monitor = PluginMonitor(loaded, lambda description: self._send(LoopBlocked(description)))

    def _send_result(self, message: Message, has_ended: bool) -> None:  # noqa: FBT001 -- a callback
        """Send a message, preceded by the plugins' counters if a job has ended.

        The counters cannot wait for the next tick when a job ends, because the worker may be replaced before it.
        """
        frame = encode_frame(message)
        if has_ended and (counts := self._counters.take_counts()):
            frame = encode_frame(PluginCounted(counts)) + frame
        self._write(frame)

    async def _report_target(self, key: JobKey, target: str, change: int) -> None:
        self._send(TargetCounted(key, target, change))
        await asyncio.sleep(0)  # uvloop writes at the end of its turn

    def _forward_log(self, event: str, **fields: Any) -> None:
        self._send(PluginLogged(event, {key: _to_log_value(value) for key, value in fields.items()}))

    def _send(self, message: Message) -> None:
        self._write(encode_frame(message))

    def _on_tick(self) -> None:
        self._jobs.on_tick(time.monotonic())
        committing = self._jobs.list_committing_jobs()
        overdue = []
        if self._monitor is not None:
            self._monitor.record_tick()
            overdue = self._monitor.list_overdue_calls()
        self._send(Heartbeat(committing, tuple(function_threads.running_calls), overdue, self._has_leftovers()))
        if counts := self._counters.take_counts():
            self._send(PluginCounted(counts))
        asyncio.get_running_loop().call_later(TICK_INTERVAL, self._on_tick)


def _to_log_value(value: Any) -> Any:
    return value if isinstance(value, float | bool | None) else replace_surrogates(str(value))


async def serve_node(sock: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(report_loop_error)
    schedule_garbage_sweeps(loop.call_later)
    await connect_socket(NodeConnection, sock)
    await asyncio.Event().wait()


def main() -> None:
    run_worker(int(sys.argv[1]), int(sys.argv[2]))


def run_worker(descriptor: int, parent: int, *, prepare: Callable[[socket.socket], None] | None = None) -> None:
    """Serve the node at this socket until it leaves. `prepare` is called first, in the environment of the jobs."""
    hide_credential_variables()
    mask_library_logs()
    exit_with_parent(parent)
    volunteer_for_memory_kill()  # workers die before the node
    tune_interpreter()  # row batches are many small objects without cycles: a quarter more records a second
    tune_arrow()
    # Ctrl-C and `systemctl stop` signal the whole process group, but the node decides when its workers exit.
    ignore_stop_signals()
    end = inherit_socket(descriptor)
    end.setblocking(False)
    if prepare is not None:
        prepare(end)
    run_loop(serve_node(end))
