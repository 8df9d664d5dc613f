"""Pauses, resumes, cancels or deletes a task."""

from collect_node.schema.tasks import TERMINAL
from node.base.problems import build_refusal
from node.core.task_view import TaskReader
from node.services.tasks.storage.store import name_run
from state.commands import COMMAND_TYPES, AbandonRun, Cancel, Command, Delete, Resume, RetryRun


def list_state_commands(
    reader: TaskReader, action: str, state: str, run_key: str, *, whole_batch: bool = False
) -> list[Command]:
    """List the commands that pause, resume, cancel or delete a task in this state. Raises Refused."""
    match action:
        case "cancel" if state == "cancelled":
            return []
        case "pause" | "cancel" if state in TERMINAL:
            raise build_refusal(409, "over", f"the task is {state}; there is nothing to {action}")
        case "resume" if state in TERMINAL and not reader.desired.has_own_pause:
            remedy = "`collect task retry` continues a failed or cancelled run, and `collect run` starts a new one"
            raise build_refusal(409, "over", f"the task is {state}; there is nothing to resume; {remedy}")
        case "resume":  # in any other state too: the pause may not have arrived here yet
            return [Resume(), *_restart_corrected_run(reader, run_key)]
        case _:
            return [build_state_command(action, whole_batch=whole_batch and bool(reader.submission.batch))]


def build_state_command(action: str, *, whole_batch: bool) -> Command:
    """Build the command to pause, resume, cancel or delete. `whole_batch`: see `Cancel`."""
    match action:
        case "cancel":
            return Cancel(whole_batch)
        case "delete":
            return Delete(whole_batch)
        case _:
            return COMMAND_TYPES[action]()


def _restart_corrected_run(reader: TaskReader, run_key: str) -> list[Command]:
    """Replace the open run of a quarantined task if the task was changed after that run was requested.

    A run keeps the spec with which it began, so resuming it would only repeat the fault. A retry continues from the
    same positions if the change allows that.
    """
    request = reader.live_task.find_next_request() if reader.desired.quarantine else None
    if request is None or request.kind == "letters":
        return []
    if not any(known.kind == "replace" and known.at_ms > request.at_ms for known in reader.facts.commands):
        return []
    return [AbandonRun(request.run), RetryRun(name_run("retry", reader, run_key), request.run, request.targets)]
