"""Follows the runs that `collect run --due FIRST..LAST` has started, one after the other."""

import sys
from collections.abc import Sequence
from time import monotonic

from collect_node import AsyncClient, WaitTimeout
from collect_node.client.runs import split_period
from collect_node.plurals import format_count
from collect_node.schema.tasks import Task
from node.commands.cli.session import Endpoint, call_mesh
from node.commands.cli.tasks.show import print_tasks
from node.commands.cli.tasks.watch import can_draw_bars, get_task_label, start_progress
from node.commands.terminal.failures import CommandError, choose_exit_code, sanitize_text
from node.commands.terminal.output import OutputFormat


def follow_periods(endpoint: Endpoint, tasks: Sequence[Task], output: OutputFormat, *, deadline: float) -> int:
    """Wait for all runs that a request has started in these tasks, and return the exit code.

    `deadline` is a time of `monotonic`. If `output` is for a program, standard output gets the task of each run.
    """

    async def follow_all(client: AsyncClient) -> list[Task]:
        return [ended for task in tasks for ended in await _follow_period(client, task, deadline)]

    ended = call_mesh(endpoint, follow_all)
    if output != "table":
        print_tasks(ended, output)
    states = {task.run.state for task in ended if task.run}
    return choose_exit_code(failed=bool(states & {"failed", "cancelled"}), partly="partial" in states)


async def _follow_period(client: AsyncClient, task: Task, deadline: float) -> list[Task]:
    """Show a bar on a terminal, and a line for each run elsewhere. A run that has not succeeded always gets a line."""
    label = get_task_label(task)
    runs = split_period(task)
    total = len(runs)
    progress = start_progress() if can_draw_bars() else None
    bar = progress.add_task(label, total=total, figures=f"0 of {total:,} runs") if progress else None

    ended: list[Task] = []
    try:
        for number, awaited in enumerate(runs, 1):
            result = await client.wait(awaited, timeout=deadline - monotonic(), check=False)
            ended += result.tasks

            line = f"{number:,} of {total:,}: {_describe_run(result.tasks[0])}"
            if progress is not None and bar is not None:
                progress.update(bar, completed=number, figures=line, refresh=True)
            if progress is None or result.state != "succeeded":
                print(f"{label}: {line}", file=sys.stderr, flush=True)
    except WaitTimeout:
        raise CommandError(f"{label}: the time is up after {len(ended):,} of {total:,} runs; they continue") from None
    finally:
        if progress is not None:
            progress.stop()
    return ended


def _describe_run(task: Task) -> str:
    run = task.run
    assert run is not None
    due = f"due {run.due_at} " if run.due_at else ""
    return sanitize_text(f"{due}{run.state}, {run.error or format_count(run.records.written, 'row')}")
