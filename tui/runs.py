"""Says when and where a task runs, in the few characters that a column has. Pure.

Times are relative to the `as_of` of an answer, so the clock and the time zone of the terminal do not matter.
"""

from collections.abc import Sequence
from datetime import datetime

from collect_node.plugin.faults import name_host
from collect_node.schema.tasks import Task

_UNITS = (("d", 86_400), ("h", 3600), ("m", 60))


def format_interval(start: str, end: str) -> str:
    """Format the time between two timestamps, as in "90s", "5m" or "36h". A unit is used from two of it on."""
    seconds = max(0, (datetime.fromisoformat(end) - datetime.fromisoformat(start)).total_seconds())
    for unit, size in _UNITS:
        if seconds >= 2 * size:
            return f"{seconds / size:.0f}{unit}"
    return f"{seconds:.0f}s"


def format_last_run(task: Task) -> str:
    """Say how long ago the last run has ended."""
    if not task.recent_runs:
        return "-"
    return f"{format_interval(task.recent_runs[-1].finished_at, task.as_of)} ago"


def format_next_run(task: Task) -> str:
    """Say when the next run starts. "upstream": when the tasks in its `after` have succeeded."""
    if task.next_run_at is None:
        return "upstream" if task.state == "scheduled" and task.spec.get("after") else "-"
    if datetime.fromisoformat(task.next_run_at) <= datetime.fromisoformat(task.as_of):
        return "due"
    return f"in {format_interval(task.as_of, task.next_run_at)}"


def format_hosts(hosts: Sequence[str]) -> str:
    """Name the first host and count the others, as in "oslo +2"."""
    if len(hosts) > 1:
        return f"{hosts[0]} +{len(hosts) - 1}"
    return hosts[0] if hosts else "-"


def explain_state(task: Task) -> str:
    """Return the reason for the task's state, or else the error of its run. An error names its host."""
    if task.reason:
        return name_host(task.reason, task.reason_fault)
    if task.run and task.run.error:
        return name_host(task.run.error, task.run.fault)
    return ""


def describe_avoided_hosts(task: Task) -> list[str]:
    """Say on which hosts the task fails although it works on others, and why."""
    return [f"avoids {avoided.host}: {avoided.error}" for avoided in task.avoided_hosts if avoided.succeeded_on]


def find_error_on_host(task: Task, host: str) -> str | None:
    """Return the error with which the task has failed on this host, unless it has worked there since."""
    for avoided in task.avoided_hosts:
        if avoided.host == host:
            return avoided.error
    return task.last_error if task.last_fault and task.last_fault.host == host else None
