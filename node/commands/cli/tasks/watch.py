"""The commands that follow tasks: watch, wait. Progress is a bar on a terminal and lines elsewhere."""

import math
import os
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import closing, nullcontext, redirect_stdout
from datetime import timedelta
from time import monotonic
from typing import TYPE_CHECKING, Literal

from collect_node import AsyncClient, WaitTimeout
from collect_node._plugin.faults import name_host
from collect_node.client.runs import STATES_BY_SEVERITY, has_run_ended, poll_mesh, summarize_runs
from collect_node.plurals import format_count
from collect_node.schema.results import RunResult, StreamResult
from collect_node.schema.tasks import TERMINAL, Task
from node.commands.cli.session import DEFAULT_ENDPOINT, Endpoint, Ids, Ref, Tenant, call_mesh, parse_duration_flag
from node.commands.cli.tasks.batch_hints import hint_at_batch
from node.commands.cli.tasks.show import print_tasks
from node.commands.cli.tasks.sites import refuse_waiting
from node.commands.terminal.failures import (
    FAILED,
    OK,
    PARTLY,
    CommandError,
    UsageError,
    choose_exit_code,
    sanitize_text,
)
from node.commands.terminal.output import OutputFormat, format_table, print_warning
from node.spec.write_modes import FORMER_WRITER_NOTICE

if TYPE_CHECKING:
    from rich.progress import Progress, TaskID

REPRINT_INTERVAL = 10.0
"""Without a terminal: seconds after which a line is printed even if nothing changed."""

TaskStateName = Literal["pending", "scheduled", "running", "paused", "succeeded", "partial", "failed", "cancelled"]


def watch_tasks(*ids: Ids, tenant: Tenant = None, endpoint: Endpoint = DEFAULT_ENDPOINT) -> int:
    """Follow tasks until they end, with progress, rate and ETA.

    Exit codes: 0 all succeeded, 1 a task failed or was cancelled, 3 a task has dead letters. For example:

        collect task watch weather sales
    """
    if not ids:
        raise UsageError("name at least one task, such as: collect task watch weather")
    with hint_at_batch(ids, "task batch {} --wait", tenant=tenant, endpoint=endpoint):
        return call_mesh(endpoint, lambda client: follow_tasks(client, ids, tenant=tenant))


def wait_for_task(
    ref: Ref,
    /,
    *,
    until: TaskStateName = "succeeded",
    timeout: str | None = None,
    tenant: Tenant = None,
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> int:
    """Wait until a task has ended, or has reached another state.

    A task with a schedule never ends, so its current run counts: the one in progress, or else the last one, or else
    the first one. To start a new run and wait for it, use `collect run TASK --wait`.

    Exit codes: 0 it did, 1 it ended in another state or the time is up, 3 it ended with dead letters. For
    example:

        collect task wait weather --timeout 10m

    Args:
        until: The state to wait for.
        timeout: The longest wait, such as 60s or 5m. Without it there is no limit.
    """
    limit = parse_timeout(timeout)
    with hint_at_batch([ref], "task batch {} --wait", tenant=tenant, endpoint=endpoint):
        task = call_mesh(endpoint, lambda client: _wait_for_state(client, ref, until, limit, tenant))
    label = get_task_label(task)
    if task.state != until and not has_run_ended(task):
        raise CommandError(f"{label} is {task.state}, not {until}, after {limit:g} s")

    print(
        f"{label} {task.state}{f': {sanitize_text(name_host(task.reason, task.reason_fault))}' if task.reason else ''}"
    )
    _print_held_names([task])
    if task.state == until:
        return OK
    return PARTLY if task.state == "partial" else FAILED


async def _wait_for_state(client: AsyncClient, ref: str, until: str, limit: float, tenant: str | None) -> Task:
    """Return the task when there is nothing more to wait for.

    For a task with several sinks, that is the one in the worst state other than `until`.
    """
    if until in ("succeeded", "partial", "failed"):
        try:
            tasks = (await client.wait(ref, timeout=limit, check=False, tenant=tenant)).tasks
        except WaitTimeout as error:
            tasks = error.result.tasks
    else:
        deadline = monotonic() + limit
        async for tasks, _ in _poll_tasks(client, [ref], tenant):
            if until in ("pending", "running"):
                _require_local_runs(tasks)
            if all(task.state == until or task.state in TERMINAL for task in tasks) or monotonic() >= deadline:
                break
    return min(tasks, key=lambda task: (task.state == until, STATES_BY_SEVERITY.index(task.state)))


def parse_timeout(text: str | None, *, wait: bool = True) -> float:
    """Return the seconds of `--timeout`. `wait`: whether the command waits at all."""
    if text is not None and not wait:
        raise UsageError("--timeout needs --wait")
    return math.inf if text is None else parse_duration_flag("--timeout", text)


def follow_runs(endpoint: Endpoint, tasks: Sequence[Task], output: OutputFormat, *, timeout: float) -> int:
    """Do what `--wait` asks for, and return the exit code.

    If `output` is for a program, progress goes to stderr, and stdout gets the tasks with the awaited runs.
    """

    async def show_progress(client: AsyncClient) -> tuple[RunResult, str | None]:
        with closing(TaskBars() if can_draw_bars() else TaskLines()) as display:
            try:
                return await client.wait(
                    tasks, timeout=timeout, check=False, on_progress=lambda now: display.update(now.tasks, now.outage)
                ), None
            except WaitTimeout as error:
                return error.result, str(error)

    with nullcontext() if output == "table" else redirect_stdout(sys.stderr):
        result, timed_out = call_mesh(endpoint, show_progress)

    if output != "table":
        print_tasks(result.tasks, output)
    elif len({stream.name for stream in result.streams}) > 1:
        print(format_table([_build_stream_row(stream, with_task=len(tasks) > 1) for stream in result.streams]))
    _print_held_names(result.tasks)
    _print_surplus_row_warnings(result.tasks)

    if timed_out:
        raise CommandError(sanitize_text(timed_out))
    if result.code in ("dead-letters", "previous-list"):
        print("\n".join(map(sanitize_text, (result.error or "").splitlines())), file=sys.stderr)
    return choose_exit_code(failed=result.state in ("failed", "cancelled"), partly=result.state == "partial")


def _print_held_names(tasks: Sequence[Task]) -> None:
    for task in tasks:
        if task.run and task.run.held_back:
            label = get_task_label(task)
            tenant = f" --tenant {task.tenant}" if task.name and task.tenant != "default" else ""
            print_warning(
                f"{label}: new tables or columns are held back, because the task hides fields: "
                f"{', '.join(task.run.held_back)}; mask or drop them, or run `collect run {label}{tenant} --accept-new`"
            )


def _print_surplus_row_warnings(tasks: Sequence[Task]) -> None:
    """Print the warnings of the runs that have not replaced the earlier rows as their confirmation had announced."""
    for task in tasks:
        if task.run is None:
            continue
        for text in task.run.warnings:
            notice = task.run.find_notice(text)
            if notice and notice.kind == FORMER_WRITER_NOTICE:
                print_warning(f"{get_task_label(task)}: {text}")


def _build_stream_row(stream: StreamResult, *, with_task: bool) -> dict[str, object]:
    row = {"stream": stream.name, "state": stream.state, "records": stream.records, "dead letters": stream.dead_letters}
    return {"task": stream.task, **row} if with_task else row


async def follow_tasks(client: AsyncClient, refs: Sequence[str], *, tenant: str | None) -> int:
    """Show the progress of the tasks until all have ended. Returns the exit code."""
    with closing(TaskBars() if can_draw_bars() else TaskLines()) as display:
        async for tasks, trouble in _poll_tasks(client, refs, tenant):
            _require_local_runs(tasks)
            display.update(tasks, trouble)
            states = {task.state for task in tasks}
            if states <= TERMINAL:
                break
    _print_held_names(tasks)
    return choose_exit_code(failed=bool(states & {"failed", "cancelled"}), partly="partial" in states)


def _require_local_runs(tasks: Sequence[Task]) -> None:
    for task in tasks:
        if "sites" in task.spec and task.state not in TERMINAL:
            raise refuse_waiting(task.name or task.id, "")


async def _poll_tasks(
    client: AsyncClient, refs: Sequence[str], tenant: str | None
) -> AsyncIterator[tuple[list[Task], str | None]]:
    """Yield the tasks again and again. For a while, an outage yields the last ones and the error."""

    async def read_tasks() -> list[Task]:
        return [task for ref in refs for task in await client.find_tasks(ref, tenant=tenant)]

    await client.get_cluster()
    async for answer in poll_mesh(read_tasks, await read_tasks()):
        yield answer


def get_task_label(task: Task) -> str:
    return sanitize_text(task.name or task.id)


def format_task_line(task: Task, trouble: str | None) -> str:
    """Format a task in one line: state, progress, records, rate, ETA, error, and why no node answers."""
    run = task.run
    parts = [f"{get_task_label(task)}  {task.state}", *_describe_run(task)]
    if task.state == "scheduled" and run is None and task.next_run_at:
        parts.append(f"first run at {task.next_run_at}; `collect run {get_task_label(task)}` starts one now")
    if task.reason:
        parts.append(sanitize_text(name_host(task.reason, task.reason_fault)))
    elif run and run.error:
        parts.append(sanitize_text(name_host(run.error, run.fault)))
    if task.state == "paused":
        parts.append(f"`collect task resume {get_task_label(task)}` continues it")
    if trouble:
        parts.append(f"({trouble})")
    return "  ".join(filter(None, parts))


def _describe_run(task: Task) -> list[str]:
    """List the figures of the task's run: its progress, its speed or duration, and its problems."""
    run = task.run
    if run is None:
        return []

    parts = []
    if run.progress is not None:
        parts.append(f"{run.progress:.0%}")
    if not task.has_only_steps:
        parts.append(format_count(run.records.written, "row"))

    if task.state not in TERMINAL:
        if run.rate is not None:
            parts.append(f"{run.rate:,.0f}/s")
        if run.eta_s is not None:
            parts.append(f"eta {timedelta(seconds=round(run.eta_s))}")
    elif run.finished_at:
        parts.append(f"{summarize_runs([task]).seconds:,.1f} s")

    counts = {
        "dead letter": run.records.dead,
        "changed value": sum(run.records.changed_values.values()),
        "schema change": len(run.schema_changes),
    }
    return parts + [format_count(count, noun) for noun, count in counts.items() if count]


def can_draw_bars() -> bool:
    return sys.stdout.isatty() and os.environ.get("TERM") != "dumb"


def start_progress(*columns: str) -> "Progress":
    """Start a display of progress bars. Each row has a description, a bar, these columns, and its field `figures`."""
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn

    name, *rest = (
        TextColumn(text, markup=False) for text in ("{task.description}", *columns, "{task.fields[figures]}")
    )
    progress = Progress(name, BarColumn(), *rest, console=Console(highlight=False), refresh_per_second=4)
    progress.start()
    return progress


class TaskLines:
    """Without a terminal: prints a line when a state changes, and every `REPRINT_INTERVAL` seconds."""

    def __init__(self) -> None:
        self.printed: dict[str, tuple[str, float]] = {}

    def update(self, tasks: Sequence[Task], trouble: str | None) -> None:
        now = monotonic()
        for task in tasks:
            state, printed_at = self.printed.get(task.id, ("", 0.0))
            if state != task.state or now - printed_at >= REPRINT_INTERVAL:
                self.printed[task.id] = (task.state, now)
                print(format_task_line(task, trouble), flush=True)

    def close(self) -> None:
        """Nothing to do."""


class TaskBars:
    """On a terminal: one progress bar per task."""

    def __init__(self) -> None:
        self.progress = start_progress()
        self.rows: dict[str, TaskID] = {}

    def update(self, tasks: Sequence[Task], trouble: str | None) -> None:
        for task in tasks:
            if task.id not in self.rows:
                self.rows[task.id] = self.progress.add_task(get_task_label(task), total=None, figures="")
            progress = task.run.progress if task.run else None
            share = 1.0 if task.state == "succeeded" else progress
            self.progress.update(
                self.rows[task.id],
                total=None if share is None else 1.0,
                completed=share or 0.0,
                figures=format_task_line(task, trouble).removeprefix(get_task_label(task)).strip(),
            )
        self.progress.refresh()

    def close(self) -> None:
        self.progress.stop()
