"""Every call that differs between Linux, macOS and Windows. This folder is internal, unlike the rest of the package.

    files       open, read, sync, lock and replace a file; who may access it
    folders     an open folder, and the calls that are relative to it
    paths       paths with `/` on every system, and the names that a system cannot store
    processes   start, stop and limit processes
    process_groups  tie the programs that a process starts to its own life
    installation  locates the internal packages
    loops       the event loop, and the signals that stop a program
    sockets     TCP options, and sockets for the processes of one user
    machine     the clock, the identity of the host, and the user
    capacity    the cores and the memory that a process may use
    terminal    the standard streams and the keyboard
    windows     the functions of Windows that Python does not wrap

All packages may import it. It imports only the standard library, and uvloop when a loop starts. Where a call exists on
Linux only, a function looks for it and does without.
"""

import sys


def find_unsupported(feature: str) -> str:
    """Return the sentence that refuses a feature on Windows, or "" on other systems. `feature`: "run a node"."""
    if sys.platform == "win32":
        return f"collect-node cannot {feature} on Windows; use Linux, WSL or macOS for that"
    return ""


def find_isolation_problem() -> str:
    """Return the sentence that refuses isolated tasks on this system, or "" on Linux.

    The checks of paths compare names, which is not safe if the file system takes `Keys` and `keys` for the same folder.
    """
    if sys.platform == "linux":
        return ""
    return (
        "only Linux can isolate the tasks of a tenant, or those that a main mesh assigns; use nodes on Linux for them"
    )
