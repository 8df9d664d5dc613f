"""Reads the log of a task: its timeline from a replica, and the lines that each node has kept."""

import contextlib
from dataclasses import dataclass
from typing import Annotated

import msgspec

from collect_node._data.times import parse_instant
from collect_node.schema.spec import TaskSpec
from collect_node.schema.tasks import ErrorEntry, LogEntry, Task
from node.api.response import JSON, NDJSON
from node.api.route import get
from node.api.signature import Param
from node.base.calls import Call, handles
from node.base.clock import read_wall_ms
from node.base.problems import Refused, build_parameter_error, build_refusal
from node.core.task_view import format_timestamp
from node.execution.host.notices import OUTPUT_NOT_KEPT
from node.runtime.task_log_file import FUNCTION, GAP, LineQuery
from node.service import ServiceHost
from node.services.tasks.cleanup.log_expiry import find_deletion_time
from node.services.tasks.queries.read import ReadErrors, TaskCall, TaskReads
from node.services.tasks.queries.timeline import build_timeline, merge_logs
from node.services.tasks.storage.replicas import CALL_TIMEOUT, READ_TASK, PathTask, Replicas, TaskRef
from node.services.tasks.storage.store import TaskStore
from node.spec.masks import hides_values
from node.spec.units import parse_duration
from state.facts import FIRST_RUN

LAST_RUN = "last"
CURRENT_RUN = "current"
_MAX_TIME_MS = 253_402_300_799_000
"""The end of the year 9999."""
_AGE_OR_TIME = {
    "anyOf": [{"type": "string", "pattern": "^[0-9]{1,9}(ms|s|m|h|d|w)$"}, {"type": "string", "format": "date-time"}]
}
Since = Annotated[
    str,
    Param(
        "Not older than this: an age such as `2h`, or a time in ISO 8601.",
        shape=Annotated[str, msgspec.Meta(extra_json_schema=_AGE_OR_TIME)],
    ),
]


class ReadTimeline(TaskCall[list[LogEntry]], name="task-log"):
    run: str | None = None


class ReadDeletionTime(TaskCall[int], name="deletion-time"):
    pass


class ReadNodeLog(Call[list[LogEntry]], name="node-log"):
    """Any node -> all nodes: list the lines that a task has logged there, the oldest first. See `LineQuery`."""

    id: str
    run: str | None = None
    since_ms: int = 0
    deleted_ms: int = 0


@dataclass(eq=False, repr=False)
class LogReads:
    tag = "tasks"

    host: ServiceHost
    replicas: Replicas
    store: TaskStore
    reads: TaskReads

    @get("/v1/tasks/{id}/log", answer_media=(JSON, NDJSON), **READ_TASK)
    async def read_log(
        self,
        task: PathTask,
        *,
        full: Annotated[
            bool, Param("Add errors, warnings, and the output of plugins, programs and functions.")
        ] = False,
        run: Annotated[str | None, Param("Only this run: its id, `last` or `current`.")] = None,
        since: Since | None = None,
    ) -> list[LogEntry]:
        """List the last changes, runs and handovers of a task, the newest first."""
        since_ms = _parse_since(since) if since else 0
        about = None
        if run:
            about, run = await self._find_run(task, run)
        entries = await self.replicas.read_about(task, lambda task_id: ReadTimeline(task_id, run))
        if full:
            about = about or await self.reads.fetch_task(task)
            deleted_ms = await self.replicas.read_about(TaskRef(about.id), ReadDeletionTime)
            errors, current = await self._fetch_problems(about, format_timestamp(deleted_ms))
            lines, warnings = await self._fetch_lines(about, ReadNodeLog(about.id, run, since_ms, deleted_ms))
            entries = merge_logs(entries, lines, errors, [*current, *warnings])
        earliest = format_timestamp(since_ms)
        return [entry for entry in entries if _is_selected(entry, run, earliest)]

    async def _find_run(self, task: TaskRef, run: str) -> tuple[Task, str]:
        """Return the task with this run, and the run's id. Raises Refused 404 if the task has no such run."""
        is_latest = run in (LAST_RUN, CURRENT_RUN)
        about = await self.reads.fetch_task(task, None if is_latest else run)
        if about.run is None and about.state == "running":
            return about, FIRST_RUN  # a run in a bundle has no facts yet
        if about.run is None:
            raise build_refusal(404, "no-such-run", f"task {about.name or about.id} has not run yet")
        if run == CURRENT_RUN and about.run.finished_at:
            raise build_refusal(404, "no-such-run", f'task {about.name or about.id} has no run in progress; try "last"')
        return about, about.run.id if is_latest else run

    async def _fetch_problems(self, task: Task, deleted_at: str) -> tuple[list[ErrorEntry], list[str]]:
        """Return the errors and the warnings of a task, without those of a deleted task with its name."""
        errors = await self.replicas.read_about(TaskRef(task.id), ReadErrors)
        warnings = task.warnings
        if task.run and task.run.started_at and task.run.started_at < deleted_at:
            errors = [error for error in errors if error.run != task.run.id]
            warnings = [warning for warning in warnings if warning not in task.run.warnings]
        return [error for error in errors if error.at > deleted_at], warnings

    async def _fetch_lines(self, task: Task, call: ReadNodeLog) -> tuple[list[LogEntry], list[str]]:
        """Return the lines of all nodes, and warnings about those that are missing."""
        lines: list[LogEntry] = []
        warnings = []
        for name, answer in await self.host.collect_outcomes(call, within=CALL_TIMEOUT):
            if isinstance(answer, Refused):
                warnings.append(f"the lines of node {name} are missing: {answer}")
            elif isinstance(answer, Exception):
                warnings.append(f"node {name} does not answer, so the lines that it has logged are missing")
            else:
                lines += [entry for entry in answer if entry.at]
                warnings += [entry.text for entry in answer if not entry.at]
        for name in self.host.list_down_nodes(only_expected=True):
            warnings.append(f"node {name} is down, so its lines are missing")

        if hides_values(msgspec.convert(task.spec, TaskSpec)):
            lines = _withhold_function_output(lines)
        return lines, warnings

    @handles
    async def _answer_node_log(self, call: ReadNodeLog) -> list[LogEntry]:
        return await self.host.task_logs.list_entries(LineQuery(call.id, call.run, call.since_ms, call.deleted_ms))

    # ---- on a replica of the slot

    @handles
    async def _answer_timeline(self, call: ReadTimeline) -> list[LogEntry]:
        return build_timeline(self.store.open_task(call.id), call.run)

    @handles
    async def _answer_deletion_time(self, call: ReadDeletionTime) -> int:
        return find_deletion_time(self.store.open_task(call.id))


def _parse_since(text: str) -> int:
    """Return the Unix milliseconds of an age or a time. Raises Refused."""
    with contextlib.suppress(ValueError):
        return min(max(0, parse_instant(text) // 1_000_000), _MAX_TIME_MS)
    with contextlib.suppress(ValueError, OverflowError):
        return max(0, read_wall_ms() - int(parse_duration(text) * 1000))
    raise build_parameter_error("since", "give an age such as 2h, or a time such as 2026-03-01T22:00Z", value=text[:64])


def _is_selected(entry: LogEntry, run: str | None, earliest: str) -> bool:
    if not entry.at:  # a warning that applies now
        return True
    if entry.at < earliest and entry.kind != GAP:  # a gap may begin earlier and end later
        return False
    return run is None or entry.run == run


def _withhold_function_output(lines: list[LogEntry]) -> list[LogEntry]:
    """Leave one note for each run, in place of those of its jobs and of the output from before the task had masks."""
    kept = []
    notes: dict[str | None, LogEntry] = {}
    for line in sorted(lines, key=lambda line: line.at):
        if line.kind == FUNCTION or line.text == OUTPUT_NOT_KEPT:
            notes.setdefault(line.run, LogEntry(line.at, OUTPUT_NOT_KEPT, node=line.node, run=line.run))
        else:
            kept.append(line)
    return [*notes.values(), *kept]
