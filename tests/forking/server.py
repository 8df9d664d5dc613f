"""Imports the product, and turns each fork into the requested program: `python -m tests.forking.server FD PADDING`.

The padding reserves the memory in which a fork shows its own command line. The server ends when its socket closes.
"""

import atexit
import contextlib
import ctypes
import fcntl
import gc
import importlib
import io
import os
import pickle
import pkgutil
import signal
import socket
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NoReturn

from collect_node import launcher
from node.base.tuning import tune_arrow
from plugins.catalog.registry import Registry
from tests.forking.client import LAUNCHER, SCRIPTS, ForkClient, Request

PACKAGES = ("collect_node", "node", "plugins")
SKIPPED_MODULES = ("collect_node.plugin.testing", "plugins.iceberg", "plugins.sqlalchemy", "plugins.starter")
"""They are slow to import, and few tests need them."""
LIBRARIES = (
    *("asyncmy", "asyncpg", "pyarrow.compute", "pyarrow.csv", "pyarrow.json", "pyarrow.parquet"),
    *("redis.asyncio", "rich.progress", "uvloop", "yaml"),
)
"""The product imports them inside its functions."""
MAX_REQUEST_BYTES = 200_000
MAX_DESCRIPTORS = 64


def main() -> None:
    connection = socket.socket(fileno=int(sys.argv[1]))
    _import_product()
    connection.send(b"ready")
    _serve_requests(connection)


def _import_product() -> None:
    gc.disable()
    tune_arrow()
    for name in LIBRARIES:
        importlib.import_module(name)
    for package in PACKAGES:
        for module in pkgutil.walk_packages(importlib.import_module(package).__path__, f"{package}."):
            if not module.name.startswith(SKIPPED_MODULES):
                importlib.import_module(module.name)
    Registry.from_entry_points().list_versions()
    gc.freeze()
    gc.enable()


def _serve_requests(connection: socket.socket) -> NoReturn:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT, signal.SIGTERM])  # they are meant for our process group
    while True:
        message, descriptors, *_ = socket.recv_fds(connection, MAX_REQUEST_BYTES, MAX_DESCRIPTORS)
        if not message:
            os._exit(0)
        if _fork_orphan():
            connection.close()
            _become_program(pickle.loads(message), descriptors)
        for descriptor in descriptors:
            os.close(descriptor)


def _fork_orphan() -> bool:
    """Return True in a fork that the client has adopted, and False in this process."""
    if middle := os.fork():
        os.waitpid(middle, 0)
        return False
    middle = os.getpid()
    if os.fork():
        os._exit(0)
    while os.getppid() == middle:
        time.sleep(0.001)
    return True


def _become_program(request: Request, descriptors: Sequence[int]) -> NoReturn:
    answer, *received = (_move_descriptor(number, above=max(request.descriptors)) for number in descriptors)
    for ours, number in zip(received, request.descriptors, strict=True):
        os.dup2(ours, number)
        os.close(ours)
    if request.has_own_session:
        os.setsid()
    os.chdir(request.folder)
    os.umask(request.umask)
    _set_command(request.command, request.environment)
    os.write(answer, str(os.getpid()).encode())
    os.close(answer)
    _reopen_streams()
    if SCRIPTS.get(request.command[1]) == "node.__main__":
        _fork_worker_server()
        os.execve = _restart_program  # type: ignore[assignment]  # a node does it to hide its join token
    signal.pthread_sigmask(signal.SIG_SETMASK, request.blocked_signals)
    _run_program()


def _move_descriptor(descriptor: int, *, above: int) -> int:
    moved = fcntl.fcntl(descriptor, fcntl.F_DUPFD, above + 1)
    os.close(descriptor)
    return moved


def _set_command(command: Sequence[str], environment: Mapping[str, str]) -> None:
    os.environ.clear()
    os.environ.update(environment)
    tempfile.tempdir = None
    sys.orig_argv = list(command)
    _show_command(command)


def _show_command(command: Sequence[str]) -> None:
    """Overwrite what `ps` shows. The fields 48 and 49 of proc_pid_stat(5) say where it is."""
    start, end = map(int, Path("/proc/self/stat").read_text().rpartition(")")[2].split()[45:47])
    ctypes.memmove(start, os.fsencode("\0".join(command)).ljust(end - start, b"\0"), end - start)


def _reopen_streams() -> None:
    """Buffer the standard streams as the interpreter would, since they are other files now."""
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        former = getattr(sys, name)
        is_unbuffered = number > 0 and former.write_through
        file = os.fdopen(number, "wb" if number else "rb", 0 if is_unbuffered else -1, closefd=False)
        is_line_buffered = not is_unbuffered and (name == "stderr" or file.isatty())
        stream = io.TextIOWrapper(file, former.encoding, former.errors, "\n", is_line_buffered, is_unbuffered)
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def _fork_worker_server() -> None:
    """Give a node a server of its own, because a process can adopt only its descendants."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    if not os.fork():
        ours.close()
        _show_command([sys.executable, "-m", "tests.forking.server"])
        _serve_requests(theirs)
    theirs.close()
    ForkClient(ours).patch_popen()


def _restart_program(_: str, command: Sequence[str], environment: Mapping[str, str]) -> NoReturn:
    _set_command(command, dict(environment))
    _run_program()


def _run_program() -> NoReturn:
    """Run `sys.orig_argv`, and exit as the interpreter would, but without freeing the modules."""
    sys.argv = sys.orig_argv[1 if sys.orig_argv[1] in SCRIPTS else len(LAUNCHER) :]
    code = 1
    try:
        launcher._run_main(SCRIPTS.get(sys.argv[0], sys.argv[0]))
    except SystemExit as ending:
        if isinstance(ending.code, str):
            print(ending.code, file=sys.stderr)
        else:
            code = ending.code or 0
    except BaseException:  # noqa: BLE001 -- the interpreter prints it too
        traceback.print_exc()
    threading._shutdown()  # type: ignore[attr-defined]  # as in `multiprocessing`
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError):
            stream.flush()
    os._exit(code)


if __name__ == "__main__":
    main()
