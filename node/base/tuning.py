"""Tunes the Python interpreter for a node, and checks the process's limit of open files."""

import gc
import math
import os
import sys
import time
from collections.abc import Callable

from collect_node.platform.processes import can_fork, read_open_file_limits

MIN_OPEN_FILES = 128
"""Open files for a node with a few members, half of them in reserve. With many members, or outsiders at its ports, a
node needs thousands.
"""

MIN_SWEEP_INTERVAL = 30.0
"""Seconds between two full garbage collections. A worker holds the garbage of so long: 28 kB for each run."""
MAX_SWEEP_SHARE = 0.002
"""The share of a core that these collections may take. One takes about 50 ms in a worker."""
MAX_NODE_SWEEP_BLOCKS = 1_000_000
"""Memory blocks that a node may have gained since its start, and still be swept: a pause of about 0.1 s."""

_may_fork = False


def check_open_file_limit() -> None:
    """Raise CannotStart if this process cannot open as many files as every node needs."""
    from node.base.data_directory import CannotStart

    _, limit = read_open_file_limits()
    if limit is not None and limit < MIN_OPEN_FILES:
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


def schedule_garbage_sweeps(
    call_later: Callable[[float, Callable[[], None]], object], max_blocks: float = math.inf
) -> None:
    """Run a full garbage collection from time to time. `call_later`: the scheduling function of the event loop.

    With the thresholds of `tune_interpreter`, a process that runs small jobs collects only after thousands of them, and
    never frees the reference cycles that were still in use then. See `make bench ONLY=site-growth`.

    `max_blocks`: skip the collection while the process has gained more memory blocks than this, because its pause would
    be too long. The automatic collections continue.
    """
    limit = sys.getallocatedblocks() + max_blocks

    def sweep_garbage() -> None:
        began = time.thread_time()
        if sys.getallocatedblocks() < limit:
            gc.collect()
        call_later(max(MIN_SWEEP_INTERVAL, (time.thread_time() - began) / MAX_SWEEP_SHARE), sweep_garbage)

    call_later(MIN_SWEEP_INTERVAL, sweep_garbage)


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
    _may_fork = True


def reserve_fork() -> bool:
    """Check whether workers may be forked now. That is so at most once, since a child inherits all that ran before."""
    global _may_fork  # noqa: PLW0603 -- a fact about the process
    is_allowed = _may_fork
    _may_fork = False
    return is_allowed and can_fork()


def freeze_loaded_objects() -> None:
    """Exempt all existing objects from later garbage collections. Call this once everything is loaded.

    Do not collect first: that frees only about 3,000 objects, and holds up the first answers for 60 to 100 ms.
    """
    gc.freeze()
