"""Starts the process of a worker.

A node spawns a fresh interpreter, because it has threads. `collect copy` has none before it builds its node, so it can
fork its first workers, which then share the modules that it has loaded. This module is quick to import.
"""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NoReturn, Protocol

REAP_INTERVAL = 0.001
"""Seconds between two checks whether a forked worker has exited."""

WorkerMain = Callable[[int, int], object]
"""Serves a node: (the descriptor of the socket, the process id of the node)."""


class WorkerProcess(Protocol):
    """The part of `subprocess.Popen` that supervises a worker."""

    pid: int

    def kill(self) -> None: ...
    def wait(self, timeout: float | None = None) -> int: ...


class _ForkedProcess:
    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._status: int | None = None

    def kill(self) -> None:
        if self._status is None:
            with contextlib.suppress(ProcessLookupError):  # another thread has just reaped it
                os.kill(self.pid, signal.SIGKILL)

    def wait(self, timeout: float | None = None) -> int:
        started = time.monotonic()
        while self._status is None:
            try:
                pid, status = os.waitpid(self.pid, os.WNOHANG)
            except ChildProcessError:  # SIGCHLD is ignored, so the kernel has reaped it
                pid = self.pid
                status = 0
            if pid:
                self._status = os.waitstatus_to_exitcode(status)
            elif timeout is not None and time.monotonic() - started > timeout:
                raise subprocess.TimeoutExpired("worker", timeout)
            else:
                time.sleep(REAP_INTERVAL)
        return self._status


_spares: list[tuple[WorkerProcess, socket.socket]] = []


def start_spare_worker(main: WorkerMain | None = None) -> None:
    """Start a worker now, with the present environment, for a later `spawn_worker`. Raises OSError.

    With `main`, fork this process and call it in the child. Ask `node.tuning.claim_fork` first.
    """
    _spares.append(_start_worker(main))


def stop_spare_workers() -> None:
    """End the spare workers that no node has taken."""
    for process, connection in _spares:
        connection.close()
        process.kill()
    while _spares:
        _spares.pop()[0].wait()


def spawn_worker() -> tuple[WorkerProcess, socket.socket]:
    """Return a new worker and our end of its socket. Raises OSError.

    The worker shares our stderr. What plugins print to stdout is dropped.
    """
    return _spares.pop(0) if _spares else _start_worker(None)


def _start_worker(main: WorkerMain | None) -> tuple[WorkerProcess, socket.socket]:
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    with theirs, _block_interrupts():
        try:
            return (_fork_process(main, theirs.fileno()) if main else _spawn_process(theirs.fileno())), ours
        except OSError:
            ours.close()
            raise


@contextlib.contextmanager
def _block_interrupts() -> Iterator[None]:
    """A new worker inherits the block, and lifts it when it has set its handler."""
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def _spawn_process(descriptor: int) -> WorkerProcess:
    launcher = [sys.executable, "-P", "-m", "collect_node.launcher"]
    command = [*launcher, "node.execution.workers.worker", str(descriptor), str(os.getpid())]
    return subprocess.Popen(  # noqa: S603 -- our own interpreter and module
        command, pass_fds=(descriptor,), stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL
    )


def _fork_process(main: WorkerMain, descriptor: int) -> WorkerProcess:
    parent = os.getpid()
    if not (pid := os.fork()):
        _run_child(main, descriptor, parent)
    return _ForkedProcess(pid)


def _run_child(main: WorkerMain, descriptor: int, parent: int) -> NoReturn:
    """Never return or raise: the callers' `finally` blocks would remove the files of the parent."""
    try:
        _release_descriptors(keep={2, descriptor})
        main(descriptor, parent)
    except BaseException:  # noqa: BLE001 -- as the interpreter reports it in a spawned worker
        traceback.print_exc()
    finally:
        os._exit(1)


def _release_descriptors(*, keep: set[int]) -> None:
    """Let go of the parent's pipes, locks and sockets.

    Do not close them: the parent's objects still have their numbers, which a file of a job would then get too.
    """
    null = os.open(os.devnull, os.O_RDWR)
    for number in {int(path.name) for path in Path("/proc/self/fd").iterdir()} - keep - {null}:
        os.dup2(null, number, inheritable=number < 2)
