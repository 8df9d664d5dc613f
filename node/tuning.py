"""Tunes the Python interpreter for a node, and checks the process's limit of open files."""

import contextlib
import gc
import os
import resource
import sys
from collections.abc import Iterator

MIN_OPEN_FILES = 128
"""Open files for a node with a few members, half of them in reserve. With many members, or outsiders at its ports, a
node needs thousands.
"""

_may_fork = False


def check_open_file_limit() -> None:
    """Raise CannotStart if this process cannot open as many files as every node needs."""
    from node.files import CannotStart

    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit != resource.RLIM_INFINITY and limit < MIN_OPEN_FILES:
        raise CannotStart(
            f"this process can open {limit} files (ulimit -Hn), but a node needs at least {MIN_OPEN_FILES}, or 8192 "
            "if outsiders can reach its ports: raise the limit (LimitNOFILE in its systemd unit)"
        )


def tune_interpreter() -> None:
    """Set garbage collection and thread switching. Call this before the node's modules are imported.

    Fewer, larger collections make the task path 1.5 times as fast and save a tenth of the CPU time of a start.
    A waiting thread gets the interpreter after 1 ms instead of 5: each log write needs it twice before the node
    can answer (`make bench`).
    """
    gc.set_threshold(200_000, 50, 100)
    sys.setswitchinterval(0.001)


def tune_arrow() -> None:
    """Configure pyarrow for a worker without importing it. A variable that the operator has set is left alone.

    A node runs one worker for each core, so a thread pool of that size in every worker would oversubscribe the host.
    Arrow's default allocator keeps freed memory, which would count against the worker's memory limit.
    """
    os.environ.setdefault("OMP_NUM_THREADS", "1")  # the size of Arrow's CPU pool
    os.environ.setdefault("ARROW_IO_THREADS", "2")
    os.environ.setdefault("ARROW_DEFAULT_MEMORY_POOL", "system")
    os.environ.setdefault("JE_ARROW_MALLOC_CONF", "background_thread:false")  # jemalloc starts it even when unused


def allow_forking() -> None:
    """Declare that this process is a command that has just started, and not a program that has called one."""
    global _may_fork  # noqa: PLW0603 -- a fact about the process
    _may_fork = sys.platform == "linux"


def claim_fork() -> bool:
    """Check whether workers may be forked now. That is so at most once, since a child inherits all that ran before.

    The process must have a single thread: a child would wait for ever for a lock that another thread held.
    """
    global _may_fork  # noqa: PLW0603 -- a fact about the process
    is_allowed = _may_fork
    _may_fork = False
    try:
        return is_allowed and len(os.listdir("/proc/self/task")) == 1  # noqa: PTH208 -- pathlib is slow to import
    except OSError:
        return False


def freeze_loaded_objects() -> None:
    """Exempt all existing objects from later garbage collections. Call this once everything is loaded.

    Do not collect first: that frees only about 3,000 objects, and holds up the first answers for 60 to 100 ms.
    """
    gc.freeze()


@contextlib.contextmanager
def hide_module(name: str) -> Iterator[None]:
    """Let imports of this module fail within the block, so that a library does without an optional dependency."""
    if name in sys.modules:
        yield
        return
    sys.modules[name] = None  # type: ignore[assignment]  # the documented way to make an import fail
    try:
        yield
    finally:
        del sys.modules[name]
