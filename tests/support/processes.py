"""Finds a child of the test process, among those that other tests have started."""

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
