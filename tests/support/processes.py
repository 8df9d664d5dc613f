"""Finds a child of the test process among those of other tests, and tells whether a process has ended."""

import psutil


def find_child(text: str) -> psutil.Process:
    """Return the only child whose command line contains the text. Children that have ended are ignored."""
    parent = psutil.Process().pid
    (child,) = (
        process
        for process in psutil.process_iter(["ppid", "cmdline"])
        if process.info["ppid"] == parent and text in " ".join(process.info["cmdline"] or ())
    )
    return child


def has_ended(process: psutil.Process) -> bool:
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True
