"""Keeps the latest log lines of the tasks that ran on this node, for `collect logs`.

The lines are in memory only. Their number is limited; the tasks that have been silent for longest lose theirs first.
"""

import time
from collections import OrderedDict, deque
from typing import Any

from collect_node.schema.tasks import LogEntry, LogLevel
from node.core.protocol.jobs import JobReport
from node.core.task_view import format_timestamp
from node.logs import get_logger

log = get_logger(__name__)

MAX_LINES_PER_TASK = 1000
MAX_LINES = 20_000
MAX_LINE_LENGTH = 1000
"""Characters. With `MAX_LINES`, the logs take about 25 MB at most."""


class TaskLogs:
    """The latest log lines of each task. `node`: the name of this node."""

    def __init__(self, node: str = "") -> None:
        self._node = node
        self._lines = OrderedDict[str, deque[LogEntry]]()
        self._count = 0

    def list_entries(self, task: str) -> list[LogEntry]:
        return list(self._lines.get(task, ()))

    def log_event(self, event: str, /, **fields: Any) -> None:
        """Write a line of a plugin or the runner to the node's log, and to the log of its task if it names one.

        The field `level` is "info", "warning" or "error". With `verbose`, the node's log has it only at level debug.
        """
        level = fields.pop("level", None)
        if fields.pop("verbose", False):
            log.debug(event, **fields)
        else:
            log.info(event, **fields)

        if (task := fields.pop("task", None)) is None:
            return
        plugin = fields.pop("plugin", None)
        if fields.keys() == {"program", "line"}:
            text = f"{fields['program']}: {fields['line']}"
        else:
            words = [f"{plugin}: {event}" if plugin else event, *(f"{key}={value}" for key, value in fields.items())]
            text = " ".join(map(str, words))
        self._add_line(str(task), level if level in ("warning", "error") else "info", text)

    def log_failure(self, report: JobReport) -> None:
        """Log a failed attempt. The task's state forgets its error when a retry succeeds."""
        key = report.key
        step = f"shard {key.shard}" if key.kind in ("shard", "solo") else f"step {key.kind} {key.shard}".rstrip()
        self._add_line(key.task, "error", f"run {key.run}: attempt {report.attempt} of {step} failed: {report.error}")

    def _add_line(self, task: str, level: LogLevel, text: str) -> None:
        lines = self._lines.setdefault(task, deque(maxlen=MAX_LINES_PER_TASK))
        self._lines.move_to_end(task)
        if len(lines) < MAX_LINES_PER_TASK:  # otherwise the new line displaces the oldest
            self._count += 1
        if len(text) > MAX_LINE_LENGTH:
            text = text[: MAX_LINE_LENGTH - 1] + "…"
        text = text.encode(errors="replace").decode()
        lines.append(LogEntry(format_timestamp(int(time.time() * 1000)), text, level, self._node))
        while self._count > MAX_LINES:
            self._count -= len(self._lines.popitem(last=False)[1])
