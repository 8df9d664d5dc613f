"""Starts the process of a worker.

A node spawns a fresh interpreter, because it has threads. `collect copy` has none before it builds its node, so it can
fork its first workers, which then share the modules that it has loaded. This module is quick to import.
"""

import os
import socket
from collections.abc import Callable

from collect_node.platform.processes import ChildProcess, fork_helper, lower_priority, spawn_helper

WorkerMain = Callable[[int, int], object]
"""The main function of a forked worker. It takes the descriptor of the socket and the process id of the node."""

BACKGROUND_NICENESS = 5
"""A worker then gets a third as much of a contended core as the main process."""

_spares: list[tuple[ChildProcess, socket.socket]] = []
_niceness = 0


def run_workers_in_background() -> None:
    """Give later workers a lower priority, so that a busy node still answers quickly.

    A command does not call it. It answers nobody, and would only lose against the other programs of its user.
    """
    global _niceness  # noqa: PLW0603 -- it holds for the whole process
    _niceness = BACKGROUND_NICENESS


def start_spare_worker(main: WorkerMain | None = None) -> None:
    """Start a worker now, with the present environment, for a later `spawn_worker`. Raises OSError.

    With `main`, fork this process and call it in the child. Ask `node.base.tuning.reserve_fork` first.
    """
    _spares.append(_start_worker(main))


def stop_spare_workers() -> None:
    """End the spare workers that no node has taken."""
    for process, connection in _spares:
        connection.close()
        process.kill()
    while _spares:
        _spares.pop()[0].wait()


def spawn_worker() -> tuple[ChildProcess, socket.socket]:
    """Return a new worker and our end of its socket. Raises OSError.

    The worker shares our stderr. Its stdout is dropped. `plugins.transforms.function_output` captures both for the
    functions of users.
    """
    return _spares.pop(0) if _spares else _start_worker(None)


def _start_worker(main: WorkerMain | None) -> tuple[ChildProcess, socket.socket]:
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    with theirs:
        descriptor = theirs.fileno()
        parent = os.getpid()
        try:
            if main:
                return fork_helper(lambda: main(descriptor, parent), theirs), ours
            launcher = ["-P", "-m", "collect_node.launcher", "node.execution.workers.worker"]
            process = spawn_helper([*launcher, str(descriptor), str(parent)], theirs)
        except OSError:
            ours.close()
            raise
    lower_priority(process.pid, _niceness)
    return process, ours
