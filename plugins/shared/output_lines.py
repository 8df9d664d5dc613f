"""Passes what a program or a function prints to the log of its run, at a rate that harms no other job."""

import asyncio
import contextlib
import re
import threading
from collections import deque
from collections.abc import Callable

FUNCTION_OUTPUT = "a function prints"
"""The log event for a line of a Python function. The node keeps none of a task that hides a field."""
MAX_LINE_LENGTH = 10_000
"""Characters. The log cuts a line further, after it has masked the secrets."""
FIRST_LINES = 2000
LINES_PER_SECOND = 200

_COLOUR = re.compile(r"\x1b\[[0-9;]*m")
_LEVEL = re.compile(r"\b(?:(WARN(?:ING)?)|ERROR|CRITICAL|FATAL)\b(?!=0)")  # dbt ends with "WARN=0 ERROR=0"


def find_level(line: str) -> str:
    """Return "warning" or "error" if the beginning of the line says so, and otherwise "info"."""
    marker = _LEVEL.search(remove_colours(line[:200])[:100])
    if marker is None:
        return "info"
    return "warning" if marker[1] else "error"


def remove_colours(line: str) -> str:
    return _COLOUR.sub("", line)


class OutputLines:
    """Logs the first lines at once, and then the last lines of each second. So a flood keeps its start and its end.

    Create it on the event loop, where it calls `log`, which is `PluginContext.log`. `name`: who prints.
    """

    def __init__(self, log: Callable[..., None], event: str, name: str) -> None:
        self._log = log
        self._event = event
        self._name = name
        self._loop = asyncio.get_running_loop()
        self._lock = threading.RLock()  # a finalizer may print while it is held
        self._first: list[str] = []
        self._latest = deque[str](maxlen=LINES_PER_SECOND)
        self._count = 0
        self._missing = 0

    def add_line(self, line: str) -> None:
        """Add a line, from any thread."""
        with self._lock:
            self._count += 1
            if self._count <= FIRST_LINES:
                if not self._first:
                    self._call_on_loop(self.flush)
                self._first.append(line[:MAX_LINE_LENGTH])
                return

            if not self._latest:
                self._call_on_loop(lambda: self._loop.call_later(1.0, self.flush))
            if len(self._latest) == LINES_PER_SECOND:
                self._missing += 1
            self._latest.append(line[:MAX_LINE_LENGTH])

    def flush(self) -> None:
        """Log the lines that wait. Call it on the event loop."""
        with self._lock:
            first, self._first = self._first, []
            missing, self._missing = self._missing, 0
            latest = list(self._latest)
            self._latest.clear()

        for line in first:
            self._log_line(line, find_level(line))
        if missing:
            self._log_line(f"(it printed too fast, so lines are missing here: {missing:,})", "info")
        for line in latest:
            self._log_line(line, find_level(line))

    def _log_line(self, line: str, level: str) -> None:
        self._log(self._event, program=self._name, line=remove_colours(line), level=level, verbose=True)

    def _call_on_loop(self, call: Callable[[], object]) -> None:
        with contextlib.suppress(RuntimeError):  # a thread has outlived the loop
            self._loop.call_soon_threadsafe(call)
