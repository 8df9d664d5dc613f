"""Decides what stays of a call when it ends: its state folder, and the rows that its run has staged."""

from dataclasses import dataclass
from typing import NamedTuple

from collect_node._plugin.errors import READ_ONLY
from node.commands.copy.call import CopyCall
from node.commands.copy.steps import STEP_FAILED
from node.core.scheduling.retries import TEMPORARY_CODES


@dataclass(kw_only=True)
class CallOutcome:
    """How far a call has got.

    Attributes:
        had_state: An earlier call had left a task in the state folder.
        has_begun: The run was started.
        code: The error with which it has ended; "" for success, None while it is running or if it was interrupted.
        is_fatal: The command has given up on that error, although the node would have tried again.
        is_file_refused: The run has succeeded, but its single file was not delivered.

    """

    had_state: bool = False
    has_begun: bool = False
    code: str | None = None
    is_fatal: bool = False
    is_file_refused: bool = False


class CallCleanup(NamedTuple):
    """`keeps_state`: the state folder stays. `keeps_run`: so do the unpublished rows, for the next call to continue."""

    keeps_state: bool
    keeps_run: bool


def decide_cleanup(call: CopyCall, outcome: CallOutcome) -> CallCleanup:
    """Decide whether the state folder and the unpublished rows of a call stay for the next call.

    They stay if that call needs them to add to this result, or to continue after this error.
    """
    code = outcome.code
    # The call has ended before its run, as when the user declines a question. What an earlier call has left stays.
    if not outcome.has_begun:
        return CallCleanup(keeps_state=outcome.had_state, keeps_run=outcome.had_state)
    # The state records a successful run, but the destination still has the earlier file.
    if outcome.is_file_refused:
        return CallCleanup(keeps_state=False, keeps_run=False)
    if code is None:  # interrupted, as by Ctrl-C
        return CallCleanup(keeps_state=True, keeps_run=True)

    # A crawl compares its pages with those of its last call, and a copy that hides fields compares its column names.
    looks_back = call.compares_runs or call.hides_fields
    if outcome.is_fatal:  # the command has given up a run that the node would have retried; see `find_fatal_error`
        # For example, a wrong password must not discard the progress of the interrupted call that this one resumes. On
        # a full disk, that progress is given up to free the space.
        can_resume = call.result.resumed and code != "disk-full"
        # A server may be read-only just for the time of a failover, so a copy that looks back keeps its state. A plain
        # copy has no progress to keep, as this error is fatal only before the first write.
        keeps_state = call.job.adds_records or can_resume or (code == READ_ONLY and looks_back)
        # Unpublished rows are removed from a full disk, unless the source cannot deliver them again, as with a queue.
        frees_disk = code == "disk-full" and call.is_replayable
        return CallCleanup(keeps_state=keeps_state, keeps_run=keeps_state and not frees_disk)

    # The next call adds to these rows, resumes after an error such as a timeout, or repeats the steps that failed.
    is_continued = call.job.adds_records or code.startswith((*TEMPORARY_CODES, STEP_FAILED))
    if is_continued or (looks_back and not code):
        return CallCleanup(keeps_state=True, keeps_run=True)
    # A plain copy has succeeded, or the error is permanent. Either way, the next call begins a new run. A copy that
    # looks back still needs what its earlier calls have recorded, if there were any.
    return CallCleanup(keeps_state=looks_back and outcome.had_state, keeps_run=False)
