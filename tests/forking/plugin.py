"""The option `--fork` and the marker `real_start`."""

import contextlib
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.forking.client import MAX_COMMAND_BYTES, ForkClient

CLIENT = pytest.StashKey[ForkClient]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--fork", action="store_true", help="fork commands, nodes and workers; see tests/forking")


@contextlib.contextmanager
def run_fork_server() -> Iterator[ForkClient]:
    """Start a server, and wait until it has done its imports."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    command = [sys.executable, "-P", "-m", "tests.forking.server", str(theirs.fileno()), " " * MAX_COMMAND_BYTES]
    with theirs:
        server = subprocess.Popen(command, pass_fds=[theirs.fileno()], cwd=Path(__file__).parent)
    with server, ours:
        assert ours.recv(32), "the fork server has failed; `make test FORK=` runs the tests without it"
        yield ForkClient(ours)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    config = item.config
    if not config.getoption("fork") or sys.platform != "linux":
        return
    if CLIENT not in config.stash:
        stack = contextlib.ExitStack()
        config.add_cleanup(stack.close)
        config.stash[CLIENT] = stack.enter_context(run_fork_server())
        config.stash[CLIENT].patch_popen()
    config.stash[CLIENT].is_enabled = not item.get_closest_marker("real_start")
