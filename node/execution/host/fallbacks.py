"""Keeps a bug visible if its exception only makes a job take a slower path.

A shortcut, such as the group commit, gives way to the ordinary path after any exception. The result is still right, so
a bug in the shortcut would show only as slowness. It is therefore logged, and it fails the test during which it occurs.
"""

import contextlib
import os
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path

from collect_node.plugin import CollectError

TRACEBACKS_VARIABLE = "_COLLECT_TRACEBACKS"
"""Names a file that gets the traceback of each such bug. The tests set it, and their nodes and commands inherit it."""
UNEXPECTED_EVENT = "a shortcut failed unexpectedly; the job continues without it"


@contextlib.contextmanager
def suppress_shortcut_error(log: Callable[..., None]) -> Iterator[None]:
    """Suppress any error in the block, and log it if it is a bug. The ordinary path reports expected errors itself."""
    try:
        yield
    except Exception as error:  # noqa: BLE001 -- the ordinary path may still succeed
        report_unexpected_error(error, log)


def report_unexpected_error(error: Exception, log: Callable[..., None]) -> None:
    """Log the type and the location of a suppressed error, unless it is a `CollectError` or an `OSError`.

    The log does not get its text, which may quote a value that the task masks. If `TRACEBACKS_VARIABLE` names a file,
    the traceback is appended to it.
    """
    if isinstance(error, CollectError | OSError):
        return

    log(UNEXPECTED_EVENT, error=type(error).__name__, where=locate_error(error))
    if path := os.environ.get(TRACEBACKS_VARIABLE):
        with contextlib.suppress(OSError), Path(path).open("a", encoding="utf-8", errors="replace") as file:
            file.write("".join(traceback.format_exception(error)))


def locate_error(error: BaseException) -> str:
    """Return where the exception was raised, as `file:line in function`, without the code, which may hold secrets."""
    frames = traceback.extract_tb(error.__traceback__)
    return f"{frames[-1].filename}:{frames[-1].lineno} in {frames[-1].name}" if frames else ""
