"""`collect task batch`: lists batches, shows one, or follows it until it has ended."""

import sys
from contextlib import closing, nullcontext, redirect_stdout
from datetime import timedelta
from time import monotonic
from typing import Annotated, Any

from cyclopts import Parameter

from collect_node.plurals import format_count
from collect_node.schema.batches import BatchOutage, BatchStatus
from collect_node.schema.tasks import TASK_STATES, TERMINAL
from node.commands.cli.session import DEFAULT_ENDPOINT, Endpoint, Flag, Output, call_mesh
from node.commands.cli.tasks.batch_hints import format_tenant_option
from node.commands.cli.tasks.watch import REPRINT_INTERVAL, can_draw_bars, parse_timeout, start_progress
from node.commands.terminal.failures import OK, CommandError, UsageError, choose_exit_code, sanitize_text
from node.commands.terminal.output import (
    OutputFormat,
    format_pairs,
    format_table,
    print_item,
    print_result,
    print_warning,
)

INCOMPLETE_WARNING = "the counts may be incomplete: nodes have not answered, or do not agree yet; see `collect cluster`"
MAX_PRINTED_OUTAGES = 3
MAX_HOLD_SECONDS = 30.0
"""For how long the progress shows the last complete counts in place of newer ones that lack tasks."""


def show_batches(
    name: str | None = None,
    /,
    *,
    wait: Flag = False,
    timeout: str | None = None,
    limit: Annotated[int, Parameter(help="The most batches to list.")] = 50,
    tenant: str | None = None,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> int:
    """List batches, or show one with its progress, and its failures, rejected rows and warnings by cause.

    For example:

        collect task batch
        collect task batch import-7 --wait

    Args:
        name: The batch to show.
        wait: Follow the batch until it has ended. Exit codes: 0 all tasks succeeded, 1 a task failed or was cancelled
            or the time is up, 3 a task has dead letters.
        timeout: With --wait: the longest wait, such as 90s or 2h.
        tenant: The tenant that owns the batches.
    """
    seconds = parse_timeout(timeout, wait=wait)
    if name is None:
        if wait:
            raise UsageError("--wait needs the name of a batch, such as: collect task batch import-7 --wait")
        _list_batches(tenant, limit, output, endpoint)
        return OK

    if wait:
        status = follow_batch(endpoint, name, tenant, output, timeout=seconds)
    else:
        status = call_mesh(endpoint, lambda client: client.get_batch(name, tenant=tenant))
    if output != "table":
        print_item(status, lambda each: _build_row(each, output), output)
    elif not wait:
        print(_describe_batch(status))
        for outage in status.outages:
            print(f"\n{_format_outage(outage)}")
        _print_causes(status)
    if not status.complete:
        print_warning(INCOMPLETE_WARNING)
    return judge_batch(status) if wait else OK


def _list_batches(tenant: str | None, limit: int, output: OutputFormat, endpoint: Endpoint) -> None:
    batches = call_mesh(endpoint, lambda client: client.list_batches(tenant=tenant, limit=limit))
    if output == "table" and not batches.items:
        print("no batches; `collect submit --bulk FILE` creates one")
    else:
        print_result(batches.items, [_build_row(status, output) for status in batches.items], output)
    if not batches.complete:
        print_warning(INCOMPLETE_WARNING)


def follow_batch(
    endpoint: Endpoint, name: str, tenant: str | None, output: OutputFormat, *, timeout: float
) -> BatchStatus:
    """Show the progress of a batch until it has ended or the time is up, and then what went wrong.

    If `output` is for a program, all of this goes to stderr.
    """
    with nullcontext() if output == "table" else redirect_stdout(sys.stderr):
        with closing(_TaskBatchBar(name) if can_draw_bars() else _TaskBatchLines()) as display:
            counts = SteadyCounts()
            outages = _OutageNotices()

            def show_progress(status: BatchStatus) -> None:
                shown = counts.choose_status(status)
                outages.update(shown)
                display.update(shown)

            status = call_mesh(
                endpoint,
                lambda client: client.wait_for_batch(name, timeout=timeout, tenant=tenant, on_progress=show_progress),
            )
        _print_causes(status)
    return status


def judge_batch(status: BatchStatus) -> int:
    """Return the exit code after a wait. Raises CommandError if the batch has not ended."""
    if status.state != "finished":
        raise CommandError(
            f"the time is up, and the batch {status.name} is {status.state}; nothing was cancelled, and "
            f"`collect task batch {status.name}{format_tenant_option(status.tenant)} --wait` waits again"
        )
    has_failed = "failed" in status.tasks or "cancelled" in status.tasks
    return choose_exit_code(failed=has_failed, partly="partial" in status.tasks)


def _count_ended(status: BatchStatus) -> int:
    return sum(count for state, count in status.tasks.items() if state in TERMINAL)


def _format_states(status: BatchStatus) -> str:
    return ", ".join(f"{status.tasks[state]:,} {state}" for state in TASK_STATES if state in status.tasks)


def _format_eta(status: BatchStatus) -> str | None:
    return None if status.eta_s is None else str(timedelta(seconds=round(status.eta_s)))


def _format_outage(outage: BatchOutage) -> str:
    who = format_count(outage.tasks, "task waits", "tasks wait")
    return f"{who}, because {sanitize_text(outage.summary)}\n  {sanitize_text(outage.remedy)}"


def _build_row(status: BatchStatus, output: Output) -> dict[str, Any]:
    return {
        "name": status.name,
        "tenant": status.tenant,
        "state": status.outcome if output == "table" else status.state,
        "tasks": status.total,
        "ended": _count_ended(status),
        "failed": status.tasks.get("failed", 0),
        "records": status.records,
        "eta": "outage" if status.outages else _format_eta(status),
        "rejected": sum(each.rows for each in status.rejections),
        "warnings": sum(each.tasks for each in status.warnings),
    }


def _describe_batch(status: BatchStatus) -> str:
    details = {
        "batch": status.name,
        "tenant": status.tenant,
        "state": status.outcome,
        "tasks": f"{status.total:,}: {_format_states(status)}" if status.total else "0",
        "rows": f"{status.records:,}",
        "rate": status.rate and f"{status.rate:,g} tasks/s",
        "eta": _format_eta(status),
        "created": status.created_at,
        "finished": status.finished_at,
    }
    return format_pairs({key: value for key, value in details.items() if value})


def _print_causes(status: BatchStatus) -> None:
    failures = [{"failed": each.tasks, "example": each.example, "error": each.summary} for each in status.failures]
    rejections = [
        {"rejected rows": each.rows, "tasks": each.tasks, "example": each.example, "reason": each.summary}
        for each in status.rejections
    ]
    warnings = [{"tasks": each.tasks, "example": each.example, "warning": each.summary} for each in status.warnings]
    for rows in (failures, rejections, warnings):
        if rows:
            print(f"\n{format_table(rows)}")


def _format_progress(status: BatchStatus) -> str:
    separator = "/" if status.complete else " of at least "
    parts = [status.state, f"{_count_ended(status):,}{separator}{status.total:,}"]
    parts += [
        f"{status.tasks[state]:,} {state}" for state in ("failed", "cancelled", "partial") if state in status.tasks
    ]
    parts.append(format_count(status.records, "row"))
    if status.rate:
        parts.append(f"{status.rate:,g}/s")
    if eta := _format_eta(status):
        parts.append(f"eta {eta}")
    if status.outages:
        more = ", and more" if len(status.outages) > 1 else ""
        parts.append(f"{status.outages[0].cause}{more}")
    if not status.complete:
        parts.append("(incomplete)")
    return sanitize_text("  ".join(parts))


class SteadyCounts:
    """Keeps the progress from jumping. Each node counts a part of a batch, which is missing if it answers late."""

    def __init__(self) -> None:
        self._complete: BatchStatus | None = None
        self._complete_at = 0.0

    def choose_status(self, status: BatchStatus) -> BatchStatus:
        """Return the status to show: this one, or a recent complete one if this one lacks tasks."""
        if status.complete:
            self._complete = status
            self._complete_at = monotonic()
        if self._complete is None:
            return status

        is_recent = monotonic() - self._complete_at < MAX_HOLD_SECONDS
        lacks_tasks = status.total < self._complete.total
        return self._complete if is_recent and lacks_tasks else status


class _OutageNotices:
    """Prints an outage once, when it begins. Of the many dead hosts of a list of URLs, it prints only the largest."""

    def __init__(self) -> None:
        self._printed: set[str] = set()

    def update(self, status: BatchStatus) -> None:
        if status.complete:
            self._printed &= {outage.cause for outage in status.outages}
        for outage in status.outages[:MAX_PRINTED_OUTAGES]:
            if outage.cause not in self._printed:
                self._printed.add(outage.cause)
                print(_format_outage(outage), flush=True)


class _TaskBatchLines:
    """Without a terminal: prints a line when the state changes, and every `REPRINT_INTERVAL` seconds."""

    def __init__(self) -> None:
        self._state = ""
        self._printed_at = 0.0

    def update(self, status: BatchStatus) -> None:
        if status.state != self._state or monotonic() - self._printed_at >= REPRINT_INTERVAL:
            self._state = status.state
            self._printed_at = monotonic()
            print(f"{status.name}  {_format_progress(status)}", flush=True)

    def close(self) -> None:
        """Nothing to do."""


class _TaskBatchBar:
    """On a terminal: a progress bar."""

    def __init__(self, name: str) -> None:
        self._progress = start_progress()
        self._row = self._progress.add_task(sanitize_text(name), total=None, figures="")

    def update(self, status: BatchStatus) -> None:
        self._progress.update(
            self._row, total=status.total or None, completed=_count_ended(status), figures=_format_progress(status)
        )

    def close(self) -> None:
        self._progress.stop()
