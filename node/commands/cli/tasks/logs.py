"""`collect logs`: what has happened to a task on all nodes, in time order."""

import asyncio
import sys
from collections import Counter
from collections.abc import Sequence
from typing import Annotated, Any, get_args

import msgspec
from cyclopts import Parameter, validators

from collect_node import AsyncClient, ProblemError, Unreachable
from collect_node.schema.tasks import LogEntry, LogLevel, Task
from node.commands.cli.session import DEFAULT_ENDPOINT, Endpoint, Flag, Output, Ref, Tenant, call_mesh
from node.commands.terminal.failures import UsageError, sanitize_text
from node.commands.terminal.output import format_csv, print_result, print_warning

POLL_INTERVAL = 1.0
"""Seconds between two requests of --follow."""
LEVELS = get_args(LogLevel)


def show_logs(
    ref: Ref,
    /,
    *,
    follow: Annotated[Flag, Parameter(name=["-f", "--follow"])] = False,
    tail: Annotated[int | None, Parameter(name=["-n", "--tail"], validator=validators.Number(gte=0))] = None,
    level: LogLevel = "info",
    run: str | None = None,
    since: str | None = None,
    tenant: Tenant = None,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """Show what has happened to a task on all nodes, the oldest first.

    The log has runs, failed attempts, dead letters, warnings, schema changes, changes of the task, and the output of
    plugins, programs, steps and Python functions. Each node keeps its lines on disk: at most 1 MB for a run, 16 MB for
    a task, and 256 MB in all.

    For example:

        collect logs weather
        collect logs weather --level warning --tail 20
        collect logs weather --run last --since 2h

    Args:
        follow: Keep printing new entries until you press Ctrl-C.
        tail: Show only this many of the latest entries.
        level: Show only entries of this level or a higher one.
        run: Show only this run: "last", "current", or an id from `collect show --runs`.
        since: Show only entries since this age or time, such as "2h" or "2026-03-01T22:00". The default zone is UTC.
    """
    if follow and output == "json":
        raise UsageError("--follow does not end, so it cannot print one JSON document; use -o jsonl")
    printer = LogPrinter(level, tail, output)

    async def print_logs(client: AsyncClient) -> None:
        tasks = await client.find_tasks(ref, tenant=tenant)
        printer.print_new_entries(await _fetch_entries(client, tasks, run=run, since=since))
        if follow:
            await client.get_cluster()  # the client learns of other nodes, in case this one stops
        while follow:
            await asyncio.sleep(POLL_INTERVAL)
            try:
                printer.print_new_entries(await _fetch_entries(client, tasks, run=run, since=since))
            except (Unreachable, ProblemError) as error:
                if isinstance(error, ProblemError) and error.problem.status < 500:
                    raise
                printer.print_notices([f"{error}; trying again"])

    call_mesh(endpoint, print_logs)


async def _fetch_entries(
    client: AsyncClient, tasks: Sequence[Task], *, run: str | None, since: str | None
) -> list[LogEntry]:
    """Fetch the logs, the oldest entry first. There are several tasks if the task file has `sinks`."""
    entries = []
    lacking_run = 0
    for task in tasks:
        try:
            log = await client.get_task_log(task.id, full=True, run=run, since=since)
        except ProblemError as error:
            lacking_run += 1  # each of several tasks has runs of its own
            if not run or error.problem.status != 404 or lacking_run == len(tasks):
                raise
            continue
        prefix = f"{task.name}: " if len(tasks) > 1 else ""
        entries += [msgspec.structs.replace(entry, text=prefix + entry.text) for entry in reversed(log)]
    return sorted(entries, key=lambda entry: entry.at)


class LogPrinter:
    """Prints each entry once. It compares entries instead of times, because the clocks of nodes differ."""

    def __init__(self, level: LogLevel, tail: int | None, output: Output) -> None:
        self._levels = LEVELS[LEVELS.index(level) :]
        self._tail = tail
        self._output = output
        self._seen = Counter[tuple[Any, ...]]()
        self._notices: list[str] = []
        self._has_header = False

    def print_notices(self, notices: list[str]) -> None:
        for notice in notices:
            if notice not in self._notices:
                print_warning(notice)
        self._notices = notices

    def print_new_entries(self, entries: Sequence[LogEntry]) -> None:
        """Print the entries that earlier calls have not seen. An entry without a time is printed as a warning."""
        notices = [entry.text for entry in entries if not entry.at]
        seen = Counter[tuple[Any, ...]]()
        new = []
        for entry in entries:
            key = msgspec.structs.astuple(entry)
            seen[key] += 1
            if entry.at and entry.level in self._levels and seen[key] > self._seen[key]:
                new.append(entry)
        self._seen = seen | self._seen if notices else seen  # the lines of a silent node come back

        self._print_entries(new if self._tail is None else new[max(0, len(new) - self._tail) :])
        self._tail = None
        sys.stdout.flush()
        self.print_notices(notices)

    def _print_entries(self, entries: list[LogEntry]) -> None:
        if self._output == "table":
            for entry in entries:
                node = f"[{entry.node}] " if entry.node else ""
                print(sanitize_text(f"{entry.at}  {entry.level:<7}  {node}{entry.text}"))
        elif self._output == "csv":
            text = format_csv([msgspec.to_builtins(entry) | {"text": sanitize_text(entry.text)} for entry in entries])
            print(text.partition("\n")[2] if self._has_header else text, end="")
            self._has_header |= bool(text)
        else:
            print_result(entries, [], self._output)
