"""Ties the programs that a process starts to its own life, with a process group. Windows has no such groups."""

import contextlib
import os
import sys
from collections.abc import Iterable

from collect_node.platform.processes import kill_process_group

_GUARD = "import os, signal; os.read(0, 1); os.killpg(0, signal.SIGKILL)"
"""A program that kills its group when its input closes. That works even if the leader was killed without a warning."""


class OwnGroup:
    """The process group of this process, which ends with it. Creating it leaves the session of the terminal.

    A program that starts a session of its own, as a daemon does, is not in the group. Raises OSError.
    """

    def __init__(self) -> None:
        if sys.platform != "win32":
            from subprocess import DEVNULL, PIPE, Popen

            if os.getsid(0) != os.getpid():  # an earlier attempt may have failed after this
                os.setsid()
            command = [sys.executable, "-I", "-S", "-c", _GUARD]
            self._guard = Popen(command, stdin=PIPE, stdout=DEVNULL, stderr=DEVNULL)  # noqa: S603 -- our own program
            assert self._guard.stdin is not None
            os.register_at_fork(after_in_child=self._guard.stdin.close)  # a fork would keep the pipe open

    def has_programs(self, pids: Iterable[int]) -> bool:
        """Check whether any program that this process has started is still in the group. `pids`: all processes."""
        if sys.platform != "win32":
            for pid in set(pids) - {os.getpid(), self._guard.pid}:
                with contextlib.suppress(OSError):  # it has just ended
                    if os.getpgid(pid) == os.getpid():
                        return True
        return False


def clear_group(leader: int) -> None:
    """Kill what a child that has exited has left in its `OwnGroup`, if it had one.

    The first process of a container inherits these programs, so it must also reap them.
    """
    if sys.platform != "win32":
        kill_process_group(leader)
        with contextlib.suppress(ChildProcessError):
            while True:
                os.waitpid(-leader, 0)
