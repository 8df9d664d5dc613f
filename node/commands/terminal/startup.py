"""Lets a command wait for a node that is starting on this host, as in `collect-node & collect submit task.toml`.

While it starts, a node holds a lock on a file that is named after its HTTP port. The kernel releases the lock if the
node dies. A node that has not read its configuration yet does not know its port; it is found in the process table.
"""

import contextlib
import socket
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from urllib.parse import urlsplit

from collect_node._plugin.hosts import is_loopback
from collect_node.client.tokens import get_token_folder
from collect_node.platform.files import lock_file

MAX_WAIT = 300.0
"""Seconds that a command waits at most. A node with a large log can take minutes to start."""
QUIET_WAIT = 3.0
"""Seconds after which the command says that it is waiting."""
POLL_INTERVAL = 0.1


def announce_start(port: int) -> Callable[[], None]:
    """Tell commands that the node at `port` is starting. Call the result when the node is ready."""
    try:
        get_token_folder().mkdir(parents=True, exist_ok=True, mode=0o700)
        file = _get_lock_path(port).open("ab")
        lock_file(file.fileno(), is_shared=True)
    except (OSError, RuntimeError):  # without a home folder, commands do not wait
        return lambda: None
    return file.close


def wait_for_local_node(urls: Sequence[str]) -> None:
    """Return when one of the nodes is ready, or none is starting. Returns at once if any is on another host."""
    addresses = [(parts.hostname or "", parts.port or 0) for parts in map(urlsplit, urls)]
    if not all(port and is_loopback(host) for host, port in addresses):
        return

    began = time.monotonic()
    announced = False
    while _should_wait(addresses):
        waited = time.monotonic() - began
        if waited >= MAX_WAIT:
            return
        if waited > QUIET_WAIT and not announced:
            announced = True
            print("waiting for the node on this host to start", file=sys.stderr)
        time.sleep(POLL_INTERVAL)


def _should_wait(addresses: Sequence[tuple[str, int]]) -> bool:
    if any(not _is_starting(port) and _accepts_connections(host, port) for host, port in addresses):
        return False
    # In this order, because a node takes the lock before it stops counting as a new process.
    return _has_new_node_process() or any(_is_starting(port) for _, port in addresses)


def _get_lock_path(port: int) -> Path:
    return get_token_folder() / f"{port}.starting"


def _is_starting(port: int) -> bool:
    try:
        with _get_lock_path(port).open("rb") as file:
            lock_file(file.fileno(), waits=False)
    except (OSError, RuntimeError) as error:
        return isinstance(error, BlockingIOError)
    return False


def _accepts_connections(host: str, port: int) -> bool:
    try:
        socket.create_connection((host, port), timeout=1.0).close()
    except OSError:
        return False
    return True


def _has_new_node_process() -> bool:
    """Check for a `collect-node` that has neither taken its lock nor started its threads."""
    import psutil

    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, ValueError):
            interpreter, script = (Path(word).name for word in process.cmdline()[:2])
            if script != "collect-node" or not interpreter.lower().startswith("python"):
                continue
            is_new = process.num_threads() == 1 and process.status() != psutil.STATUS_STOPPED
            if is_new and not any(file.path.endswith(".starting") for file in process.open_files()):
                return True
    return False
