"""Cancels one run of a task, which keeps its schedule.

The command is `AbandonRun`. `LiveRun.can_cancel` decides when the run ends.
"""

from collect_node.schema.tasks import TERMINAL
from node.base.problems import build_refusal
from node.core.scheduling.past import is_refresh_pending
from node.core.task_view import TaskReader
from state.commands import AbandonRun, Command
from state.merge import RunRequest


def list_cancel_commands(reader: TaskReader, run: str | None) -> list[Command]:
    """List the commands that cancel the run with this id, or else the current one. Raises Refused 409.

    There are none if the run is cancelled already.
    """
    task = reader.live_task
    if reader.effective.is_continuous and not task.recurring:
        # The task would look cancelled, while its replication slot goes on filling the disk of the source.
        remedy = "`collect task pause` interrupts it, and `collect task cancel` without --run ends the task"
        raise build_refusal(409, "continuous", f"the task has one continuous run, and no other would follow; {remedy}")

    if run is None:
        request = _find_current_request(reader)
        if request is None:
            raise build_refusal(409, "no-run", "the task has no run in progress, so nothing was cancelled")
        return [] if task.is_cancelled(request) else [AbandonRun(request.run)]

    named_run = reader.find_run(run)
    if named_run is None:
        raise build_refusal(409, "no-such-run", f"there is no run {run[:64]!r}; `collect show TASK --runs` lists them")
    if named_run.state == "cancelled":
        return []
    if named_run.state in TERMINAL:
        raise build_refusal(409, "over", f"run {named_run.id} has ended ({named_run.state}), so nothing was cancelled")
    return [] if named_run.id in reader.desired.abandoned else [AbandonRun(named_run.id)]


def _find_current_request(reader: TaskReader) -> RunRequest | None:
    """Return the run in progress, or else the next one that a user has requested."""
    if reader.live_run is not None:
        return reader.live_run.request
    request = reader.live_task.find_next_request()
    if request is not None and request.kind == "schedule" and not reader.has_run(request.run):
        return None  # it is only due, and its id may still change
    return request


def list_cancel_warnings(reader: TaskReader, commands: list[Command]) -> list[str]:
    """Say what these commands do not prevent, although the user may expect it."""
    warnings = []
    live = reader.live_run
    if live is not None and live.phase == "publish" and live.maybe_published and AbandonRun(live.name) in commands:
        warnings.append("the run is being published already, so it may still succeed")
    if is_refresh_pending(reader.live_task, reader.effective.generation):
        warnings.append("the full refresh is not undone: the next run collects everything again")
    return warnings
