"""Takes from every Python process what macOS lacks, and lets the product take its paths for macOS.

Libraries still see Linux, since they were built for it. The file system still tells upper from lower case.
"""

import errno
import fcntl
import importlib
import os
import resource
import socket
import sys
import time
from pathlib import Path
from typing import Any

MISSING = {
    time: ("CLOCK_BOOTTIME", "pthread_getcpuclockid"),
    os: ("fdatasync", "memfd_create", "sched_getaffinity", "pidfd_open", "pipe2", "posix_fadvise", "posix_fallocate"),
    fcntl: ("F_SETLEASE", "F_SETSIG", "F_SETPIPE_SZ"),
    socket: ("TCP_KEEPIDLE", "TCP_USER_TIMEOUT"),
}
F_GETPATH = 50
F_FULLFSYNC = 51
MAX_SOCKET_PATH = 103
LINUX_PATHS = ("/proc", "/sys/", "/etc/machine-id")
_real_fcntl = fcntl.fcntl
_real_fsync = os.fsync


class _Darwin:
    """Stands for the module `sys`."""

    platform = "darwin"

    def __getattr__(self, name: str) -> Any:
        return getattr(sys, name)


def _control_file(descriptor: int, command: int, *arguments: Any) -> Any:
    if command == F_GETPATH:
        return bytes(Path(f"/proc/self/fd/{descriptor}").readlink()) + bytes(1)
    return _real_fsync(descriptor) if command == F_FULLFSYNC else _real_fcntl(descriptor, command, *arguments)


def _refuse_fsync(_: int) -> None:
    raise AssertionError("fsync does not make a file durable on macOS")


def _is_library_call() -> bool:
    """Check whether psutil is asking, which has other ways on macOS."""
    frame: Any = sys._getframe()
    while frame and "psutil" not in frame.f_code.co_filename:
        frame = frame.f_back
    return frame is not None


def _check_event(event: str, arguments: tuple[Any, ...]) -> None:
    if event in ("open", "os.listdir", "os.scandir"):
        if str(arguments[0]).startswith(LINUX_PATHS) and not _is_library_call():
            raise FileNotFoundError(errno.ENOENT, "macOS does not have it", arguments[0])
    elif event == "os.fork" or (event == "ctypes.dlsym" and arguments[1] == "prctl"):
        raise AssertionError(f"{event} {arguments} is not safe or missing on macOS")
    elif event == "socket.bind" and isinstance(arguments[1], str) and len(arguments[1]) > MAX_SOCKET_PATH:
        raise OSError("AF_UNIX path too long")
    elif event == "resource.setrlimit" and arguments[0] == resource.RLIMIT_NOFILE and arguments[1][0] > 10_240:
        raise ValueError("current limit exceeds maximum limit")


vars(socket)["TCP_KEEPALIVE"] = vars(socket)["TCP_KEEPIDLE"]
vars(fcntl).update(F_GETPATH=F_GETPATH, F_FULLFSYNC=F_FULLFSYNC, fcntl=_control_file)
vars(os)["fsync"] = _refuse_fsync
if "process_cpu_count" in vars(os):  # since Python 3.13; on Linux it calls `sched_getaffinity`
    vars(os)["process_cpu_count"] = os.cpu_count
for module, names in MISSING.items():
    for name in names:
        vars(module).pop(name, None)
for name in ("", ".files", ".folders", ".loops", ".machine", ".paths", ".processes", ".sockets", ".terminal"):
    vars(importlib.import_module(f"collect_node.platform{name}"))["sys"] = _Darwin()
sys.addaudithook(_check_event)
