"""Decides which calls of `subprocess.Popen` a fork can serve, and requests the fork."""

import contextlib
import ctypes
import inspect
import os
import pickle
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

SCRIPTS = {
    str(Path(sys.executable).with_name("collect")): "node.commands.cli",
    str(Path(sys.executable).with_name("collect-node")): "node.__main__",
}
LAUNCHER = [sys.executable, "-P", "-m", "collect_node.launcher"]
LAUNCHED_MODULES = ("node.commands.cli", "node.execution.workers.worker")
STARTUP_VARIABLES = ("PYTHON", "LANG", "LC_", "LD_", "SSL_", "TZ")
"""Prefixes of the variables that the interpreter or a library reads only when it is loaded."""
MAX_COMMAND_BYTES = 16_384
_UNSUPPORTED_OPTIONS = ("executable", "preexec_fn", "uid", "gid", "gids")
_PR_SET_CHILD_SUBREAPER = 36
_execute_child = subprocess.Popen._execute_child  # type: ignore[attr-defined]  # `asyncio` and `run` come here too


class Request(NamedTuple):
    """A program to run. `descriptors`: the numbers that it gives to the descriptors which are sent with this."""

    command: list[str]
    environment: dict[str, str]
    folder: str
    descriptors: list[int]
    has_own_session: bool
    blocked_signals: set[int]
    umask: int


class ForkClient:
    """The connection to a fork server, which must be a child of this process and have its environment."""

    def __init__(self, connection: socket.socket) -> None:
        self.is_enabled = True
        self._connection = connection
        self._owner = os.getpid()
        self._surroundings = _describe_surroundings(os.environ)
        self._lock = threading.Lock()

    def patch_popen(self) -> None:
        """Serve all later calls of `subprocess.Popen` that a fork can serve."""
        signature = inspect.signature(_execute_child)

        def execute_child(process: Any, *arguments: Any) -> None:
            options = signature.bind(process, *arguments).arguments
            if pid := self._try_fork(options):
                process.pid = pid
                process._child_created = True
                pipes = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
                process._close_pipe_fds(*(options[name] for name in pipes))
            else:
                _execute_child(process, *arguments)

        subprocess.Popen._execute_child = execute_child  # type: ignore[attr-defined]  # see above

    def _try_fork(self, options: Mapping[str, Any]) -> int | None:
        """Return the id of the new process, or None if it needs a real start."""
        if not self.is_enabled or os.getpid() != self._owner or not (command := _read_command(options)):
            return None
        given = os.environ if options["env"] is None else options["env"]
        environment = {os.fsdecode(name): os.fsdecode(value) for name, value in given.items()}
        if _describe_surroundings(environment) != self._surroundings:
            return None
        streams = enumerate(options[name] for name in ("p2cread", "c2pwrite", "errwrite"))
        descriptors = {number: number if ours == -1 else ours for number, ours in streams}
        descriptors |= {number: number for number in options["pass_fds"]}
        try:
            request = Request(
                command=command,
                environment=environment,
                folder=str(Path(options["cwd"] or ".").resolve(strict=True)),
                descriptors=list(descriptors),
                has_own_session=options["start_new_session"],
                blocked_signals=set(signal.pthread_sigmask(signal.SIG_BLOCK, [])),
                umask=_read_umask() if options["umask"] < 0 else options["umask"],
            )
            return self._send_request(request, list(descriptors.values()))
        except OSError:  # a test has removed the folder, or has killed the server with the other children of a node
            return None

    def _send_request(self, request: Request, descriptors: list[int]) -> int | None:
        ours, theirs = socket.socketpair()
        with ours, self._lock, _adopt_orphans():
            with theirs:
                socket.send_fds(self._connection, [pickle.dumps(request)], [theirs.fileno(), *descriptors])
            answer = ours.recv(32)
        return int(answer) if answer else None


def _read_command(options: Mapping[str, Any]) -> list[str] | None:
    """Return the command line, beginning with the interpreter, if it runs one of our programs in an ordinary way."""
    if options["shell"] or options["process_group"] != -1 or not isinstance(options["args"], list | tuple):
        return None
    if any(options[name] is not None for name in _UNSUPPORTED_OPTIONS):
        return None
    command = [os.fsdecode(word) for word in options["args"]]
    if len(os.fsencode(" ".join(command))) > MAX_COMMAND_BYTES:
        return None
    if command[0] in SCRIPTS:
        return [sys.executable, *command]
    return command if any(command[:5] == [*LAUNCHER, module] for module in LAUNCHED_MODULES) else None


def _describe_surroundings(environment: Mapping[str, str]) -> object:
    """Describe what a fork takes from the server, while a real start takes it from the calling thread."""
    variables = {name: value for name, value in environment.items() if name.startswith(STARTUP_VARIABLES)}
    namespaces = [Path("/proc/thread-self/ns", kind).readlink() for kind in ("net", "mnt", "user")]
    return variables, namespaces, os.geteuid()


def _read_umask() -> int:
    """`os.umask` would change it for the other threads."""
    return int(Path("/proc/self/status").read_text().partition("Umask:")[2].split()[0], 8)


@contextlib.contextmanager
def _adopt_orphans() -> Iterator[None]:
    """The server forks twice, and the middle process exits. Linux then makes the fork our child; see prctl(2)."""
    prctl = ctypes.CDLL(None).prctl
    prctl(_PR_SET_CHILD_SUBREAPER, 1)
    try:
        yield
    finally:
        prctl(_PR_SET_CHILD_SUBREAPER, 0)
