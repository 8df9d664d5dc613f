"""Starts the process of a worker. This module is quick to import, so that a command can start one ahead of its node."""

import os
import signal
import socket
import subprocess
import sys

_spares: list[tuple[subprocess.Popen[bytes], socket.socket]] = []


def start_spare_worker() -> None:
    """Start the next worker now, with the present environment. It loads its modules while the caller loads its own."""
    _spares.append(spawn_worker())


def spawn_worker() -> tuple[subprocess.Popen[bytes], socket.socket]:
    """Return a new worker and our end of its socket. Raises OSError.

    The worker shares our stderr. What plugins print to stdout is dropped.
    """
    if _spares:
        return _spares.pop()
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    launcher = [sys.executable, "-P", "-m", "collect_node.launcher"]
    command = [*launcher, "node.execution.workers.worker", str(theirs.fileno()), str(os.getpid())]
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])  # until the worker has set its handler
    with theirs:
        try:
            process = subprocess.Popen(  # noqa: S603 -- our own interpreter and module
                command, pass_fds=(theirs.fileno(),), stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL
            )
        except OSError:
            ours.close()
            raise
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
    return process, ours
