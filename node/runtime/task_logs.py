"""Keeps the log lines of the runs on this node, for `collect logs`.

A thread writes them to a `TaskLogFile`, many at a time. No job waits for that, and a run without lines costs nothing.
While the disk is nearly full, the latest lines wait in memory, where they can be read too.
"""

import asyncio
import contextlib
import sqlite3
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

from collect_node.platform.files import path_exists
from collect_node.schema.tasks import LogEntry, LogLevel
from node.base.clock import read_wall_ms
from node.base.logs import get_logger
from node.base.problems import Refused, build_refusal
from node.core.protocol.jobs import JobKind, JobReport
from node.core.task_view import format_timestamp
from node.runtime.task_log_file import FUNCTION, GAP, MAX_RUN_BYTES, LineQuery, LoggedRun, LogLine, TaskLogFile
from plugins.shared.output_lines import FUNCTION_OUTPUT
from plugins.shared.tables.scopes import name_main_task
from sharding.ids import parse_task_id

log = get_logger(__name__)

T = TypeVar("T")

MAX_LINE_LENGTH = 2000
"""Characters."""
MAX_WAITING_LINES = 20_000
MAX_ANSWER_BYTES = MAX_RUN_BYTES * 3 // 2
WRITE_DELAY = 0.1
"""Seconds after a write, in which the lines for the next one gather."""
RETRY_DELAY = 5.0
LOST_TEXT = "lines are missing here, because the disk was full or too slow"


def format_target_prefix(target: str) -> str:
    """Return the beginning of each line about one of a task's `[targets]`."""
    return f"target {target}: "


class TaskLogs:
    """The logs of this node, whose name is `node`. No line is kept before `start`.

    The methods that read or delete raise Refused if the file cannot be used.
    """

    def __init__(self, node: str = "") -> None:
        self._node = node
        self._file: TaskLogFile | None = None
        self._has_room: Callable[[], bool] = lambda: True
        self._thread = ThreadPoolExecutor(1, "task-logs")
        self._lock = asyncio.Lock()
        """Held while lines move from memory to the file, so that a reader finds each line once."""
        self._waiting = deque[LogLine]()
        self._gaps: dict[tuple[str, str], LogLine] = {}
        """(task, run) -> the line that stands for those which had no room in `_waiting`."""
        self._writer: asyncio.Task[None] | None = None
        self._write_problem = ""
        self._damaged_ms = 0

    def start(self, file: TaskLogFile, has_room: Callable[[], bool]) -> None:
        """Keep lines from now on. `has_room()`: whether the disk has more than the reserve for the node's state."""
        self._file = file
        self._has_room = has_room

    async def close(self) -> None:
        """Write the waiting lines, and keep no further ones."""
        async with self._lock:
            await self._write_lines()
            if self._writer is not None:
                self._writer.cancel()
            file, self._file = self._file, None
            if file is not None:
                await asyncio.wrap_future(self._thread.submit(file.close))
        self._thread.shutdown()

    def log_event(self, event: str, /, **fields: Any) -> None:
        """Write a line of a plugin or the runner to the node's log, and to the log of its `task` if it names one.

        The field `level` is "info", "warning" or "error". With `verbose`, the node's log has it only at level debug.
        `task_run` and `task_target` say to which part of the task it belongs.
        """
        level = fields.pop("level", None)
        run = fields.pop("task_run", "")
        target = fields.pop("task_target", "")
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
        if target:
            prefix = format_target_prefix(target)
            text = prefix + text.removeprefix(prefix)  # an alert may have it already
        kind = FUNCTION if event == FUNCTION_OUTPUT else ""
        self._add_line(str(task), run, level=level if level in ("warning", "error") else "info", text=text, kind=kind)

    def log_failure(self, report: JobReport) -> None:
        """Log a failed attempt. The task's state forgets its error when a retry succeeds."""
        key = report.key
        if key.kind in (JobKind.SHARD, JobKind.SOLO):
            step = f"shard {key.shard}"
        else:
            step = f"step {key.kind} {key.shard}".rstrip()
        text = f"run {key.run}: attempt {report.attempt} of {step} failed: {report.error}"
        self._add_line(key.task, key.run, level="error", text=text)

    def _add_line(self, task: str, run: str, *, level: LogLevel, text: str, kind: str = "") -> None:
        task_id = parse_task_id(task) or parse_task_id(name_main_task(task))
        if self._file is None or task_id is None:  # a preview belongs to no task
            return
        if len(text) > MAX_LINE_LENGTH:
            text = text[: MAX_LINE_LENGTH - 1] + "…"
        text = text.encode(errors="replace").decode()
        self._waiting.append(LogLine(str(task_id), run, read_wall_ms(), level, kind, text))
        self._limit_waiting_lines()
        if self._writer is None:
            self._writer = asyncio.create_task(self._write_until_idle())

    def _limit_waiting_lines(self) -> None:
        while len(self._waiting) > MAX_WAITING_LINES:
            lost = self._waiting.popleft()
            if len(self._gaps) < MAX_WAITING_LINES:
                self._gaps.setdefault((lost.task, lost.run), lost._replace(level="warning", kind=GAP, text=LOST_TEXT))

    async def _write_until_idle(self) -> None:
        try:
            while self._waiting:
                async with self._lock:
                    await self._write_lines()
                await asyncio.sleep(RETRY_DELAY if self._write_problem else WRITE_DELAY)
        finally:
            self._writer = None

    async def _write_lines(self) -> None:
        lines = [*self._gaps.values(), *self._waiting]
        self._gaps.clear()
        self._waiting.clear()
        if not lines:
            return

        def append_lines(file: TaskLogFile) -> None:
            if not self._has_room():
                raise OSError("the disk is nearly full")
            file.append_lines(lines)

        try:
            await self._run_in_thread(append_lines)
        except Refused as refused:
            self._write_problem = str(refused.__cause__)
            self._waiting.extendleft(reversed(lines))
            self._limit_waiting_lines()
        else:
            self._write_problem = ""

    async def _run_in_thread(self, work: Callable[[TaskLogFile], T]) -> T:
        assert self._file is not None
        try:
            return await asyncio.wrap_future(self._thread.submit(self._run_or_recover, self._file, work))
        except (sqlite3.Error, OSError) as error:
            raise build_refusal(503, "disk", f"its file of task logs cannot be used: {error}") from error

    def _run_or_recover(self, file: TaskLogFile, work: Callable[[TaskLogFile], T]) -> T:
        try:
            return work(file)
        except sqlite3.OperationalError:  # the disk is at fault
            file.close()
            raise
        except sqlite3.DatabaseError as error:
            log.warning("the file of task logs is damaged, so it starts anew", path=str(file.path), error=str(error))
            self._damaged_ms = read_wall_ms()
            file.discard()
            return work(file)

    async def _use_file(self, work: Callable[[TaskLogFile], T], default: T) -> T:
        """Do the work in the thread. Returns `default` if no line was ever written."""
        if self._file is None or not path_exists(self._file.path):
            return default
        return await self._run_in_thread(work)

    async def list_entries(self, query: LineQuery) -> list[LogEntry]:
        """List the latest selected lines, the oldest first. Entries without a time say what is missing or at risk."""
        nothing: tuple[list[LogLine], bool] = ([], False)
        async with self._lock:
            await asyncio.shield(self._write_lines())  # the reader may hang up
            lines, is_cut = await self._use_file(lambda file: file.read_lines(query, MAX_ANSWER_BYTES), nothing)
            waiting = list(filter(query.selects_line, [*self._gaps.values(), *self._waiting]))

        latest = waiting[-(MAX_ANSWER_BYTES // MAX_LINE_LENGTH) :] if self._write_problem else []
        warnings = []
        if is_cut:
            warnings.append("has earlier lines; `collect logs` shows them with --run")
        if latest:
            warnings.append(f"cannot save new lines ({self._write_problem}), and shows only the latest of them")
        if self._damaged_ms > query.since_ms:
            warnings.append(f"has lost its lines from before {format_timestamp(self._damaged_ms)} to a damaged file")

        entries = [LogEntry("", f"node {self._node} {text}", "warning") for text in warnings]
        for line in (*lines, *latest):
            at = format_timestamp(line.at_ms)
            entries.append(LogEntry(at, line.text, line.level, self._node, line.kind, line.run or None))
        return entries

    async def list_runs(self, task: str | None = None) -> list[LoggedRun]:
        """List the runs of one task, or of all tasks, that have a log here."""
        async with self._lock:
            stored: list[LoggedRun] = await self._use_file(lambda file: file.list_runs(task), [])
            runs = {(run.task, run.run): run for run in stored}
            for line in self._waiting:
                if task in (None, line.task):
                    runs.setdefault((line.task, line.run), LoggedRun(line.task, line.run, line.at_ms))
        return list(runs.values())

    async def delete_runs(self, runs: Sequence[LoggedRun]) -> None:
        keys = {(run.task, run.run) for run in runs}
        async with self._lock:
            self._waiting = deque(line for line in self._waiting if (line.task, line.run) not in keys)
            await self._use_file(lambda file: file.delete_runs(runs), None)

    async def delete_lines(self, task: str, matches: Callable[[LogLine], bool], *, plan: bool = False) -> int:
        """Delete the matching lines of a task, and return their number. `plan`: only count."""
        async with self._lock:
            kept = deque(line for line in self._waiting if line.task != task or not matches(line))
            count = len(self._waiting) - len(kept)
            if not plan:
                self._waiting = kept
            return count + await self._use_file(lambda file: file.delete_lines(task, matches, plan=plan), 0)


def reencrypt_task_logs(file: TaskLogFile) -> None:
    """Write all lines again with the file's cipher. Raises OSError."""
    if not path_exists(file.path):
        return
    with contextlib.closing(file):
        try:
            file.reencrypt()
        except sqlite3.Error as error:
            raise OSError(f"{file.path} cannot be encrypted anew ({error}); free disk space, or delete it") from None
