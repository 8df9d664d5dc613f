"""Runs `collect copy` in a child process, which keeps its workers, signals and libraries out of the caller's."""

import contextlib
import os
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec

from collect_node.client.errors import NotInstalled
from collect_node.platform.installation import INTERNAL_ROOT
from collect_node.platform.processes import ask_to_stop, kill_process_group, start_child
from collect_node.schema.channel import HEADER, FrameKind, format_caller_address
from collect_node.schema.copy import ARGUMENTS_FROM_STDIN, STOP_TIMEOUT, CopyFailure, CopyResult

Address = str | os.PathLike[str]


class ChannelClosed(Exception):
    """The child has ended, or the time is up. `CopyProcess.wait` returns the reason."""


def find_command(executable: Address | None) -> list[str]:
    """Return the words that start `collect`. Raises NotInstalled."""
    if executable is None and Path(INTERNAL_ROOT, "node", "commands", "copy").is_dir():
        return [sys.executable, "-P", "-m", "collect_node.launcher", "node.commands.cli"]
    if path := shutil.which(executable or "collect"):
        return [path]
    raise NotInstalled(None if executable is None else os.fspath(executable))


class CopyProcess:
    """One call of `collect copy`, and the socket of `collect_node.schema.channel` to it.

    The arguments go through a pipe, because every user can read a command line, and URLs may hold passwords. The pipe
    stays open, and the child stops when it closes. It has its own session, so Ctrl-C reaches it only once.

    Args:
        timeout: Seconds from now after which the child is stopped.
        progress: The child writes to the caller's standard error.

    """

    def __init__(self, command: list[str], *, timeout: float | None, progress: bool) -> None:
        self._timeout = timeout
        self._deadline = None if timeout is None else time.monotonic() + timeout
        self._owner = os.getpid()
        self._output: tuple[bytes, bytes | None] = (b"", None)
        self._has_ended = threading.Event()

        self._socket, child_socket = socket.socketpair()
        self.address = format_caller_address(child_socket.fileno())
        """The source or sink that stands for the caller."""
        reader, writer = os.pipe()
        self._arguments = open(writer, "wb", buffering=0)  # noqa: PTH123, SIM115 -- `close` closes it
        try:
            child_socket.setblocking(True)
            self._child = start_child(
                [*command, ARGUMENTS_FROM_STDIN],
                child_socket,
                stdin=reader,
                stdout=subprocess.PIPE,
                stderr=None if progress else subprocess.PIPE,
                is_detached=True,
            )
        except BaseException:
            self._close_files()
            raise
        finally:
            os.close(reader)
            child_socket.close()

        threading.Thread(target=self._collect_output, name="collect copy", daemon=True).start()

    def _collect_output(self) -> None:
        """Drain the pipes while the caller uses the socket, because a full pipe would block the child."""
        try:
            self._output = self._child.communicate()
        finally:
            self._has_ended.set()

    def send_arguments(self, words: list[str]) -> None:
        """Start the copy."""
        with contextlib.suppress(BrokenPipeError):  # the child's message says why it has ended
            self._arguments.write(msgspec.json.encode(words) + b"\n")

    def send_frame(self, kind: FrameKind, payload: bytes | bytearray | memoryview, rows: int = 0) -> None:
        """Send one frame. Raises ChannelClosed."""
        with self._use_socket():
            self._socket.sendall(HEADER.pack(kind, rows, len(payload)))
            self._socket.sendall(payload)

    def receive_frame(self) -> tuple[FrameKind, bytearray]:
        """Wait for the next frame, and return its kind and its payload. Raises ChannelClosed."""
        kind, _, size = HEADER.unpack(self._receive_bytes(HEADER.size))
        return FrameKind(kind), self._receive_bytes(size)

    def _receive_bytes(self, size: int) -> bytearray:
        data = bytearray(size)
        rest = memoryview(data)
        while rest:
            with self._use_socket():
                count = self._socket.recv_into(rest)
            if not count:
                raise ChannelClosed
            rest = rest[count:]
        return data

    @contextlib.contextmanager
    def _use_socket(self) -> Iterator[None]:
        self.check_running(may_have_ended=True)
        try:
            self._socket.settimeout(self.compute_time_left())
            yield
        except (ConnectionError, BlockingIOError):
            raise ChannelClosed from None
        except TimeoutError:
            self.check_running(may_have_ended=True)
            raise  # from a signal handler of the caller

    def check_running(self, *, may_have_ended: bool = False) -> None:
        """Raise ChannelClosed if the time is up, or if the child has ended."""
        if self.compute_time_left() == 0 or (self._has_ended.is_set() and not may_have_ended):
            raise ChannelClosed

    def compute_time_left(self) -> float | None:
        """Return the seconds until the timeout; None if there is none."""
        return None if self._deadline is None else max(self._deadline - time.monotonic(), 0)

    def wait(self, remedy: str) -> CopyResult:
        """Wait for the end of the child, and return its result. `remedy`: what to do after a timeout."""
        is_in_time = self._has_ended.wait(self.compute_time_left())
        self.close()
        result = parse_result(*self._output, self._child.returncode or 0)
        if not is_in_time and result.state != "succeeded":
            result.error = CopyFailure(code="timeout", message=f"stopped after {self._timeout:g} s; {remedy}")
        return result

    def close(self) -> None:
        """Let the child commit and end. If it hangs, or the caller is interrupted again, kill it."""
        if os.getpid() != self._owner:  # a fork of the caller
            return
        try:
            if not self._has_ended.is_set():
                ask_to_stop(self._child, self._arguments.close)
                self._has_ended.wait(STOP_TIMEOUT)
        finally:
            if not self._has_ended.is_set():
                kill_process_group(self._child.pid)
                self._child.wait()
            self._close_files()

    def _close_files(self) -> None:
        self._socket.close()
        self._arguments.close()


def parse_result(output: bytes, errors: bytes | None, code: int) -> CopyResult:
    """Decode what the command has printed. It prints no result for `--save`, for wrong usage, or if it is killed."""
    with contextlib.suppress(msgspec.DecodeError):
        return msgspec.json.decode(output, type=CopyResult)
    if code == 0 and not output:
        return CopyResult(state="succeeded")
    ending = f"was killed by signal {-code}" if code < 0 else f"ended with exit code {code}"
    message = (errors or b"").decode(errors="replace").strip()[-2000:] or f"`collect copy` {ending}"
    return CopyResult(state="failed", error=CopyFailure(code="usage" if code == 2 else "crashed", message=message))
