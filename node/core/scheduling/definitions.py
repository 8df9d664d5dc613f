"""Decides when a run must start again, so that it never mixes two definitions of its task.

Invariant (a run keeps its definition): all jobs of a run have the spec and the generation with which it began. The
run's fact holds both unless they are as submitted, and every later steward continues with them, also in another mesh.

Sinks store positions under the id of the run. So wherever that definition is unknown or cannot be kept, the run ends,
and a successor with another id collects the data under the current definition; see `restarts`.
"""

from collections.abc import Callable

from node.core.scheduling.restarts import collect_fingerprints, count_restarts
from node.core.scheduling.run import LiveRun
from node.core.scheduling.task import MAX_CLOCK_SKEW_MS, LiveTask
from node.spec.effective import decode_spec
from state.commands import ReplaceSpec
from state.facts import FIRST_RUN
from state.merge import RunRequest

MAX_EDIT_RESTARTS = 9
"""How often a run that has not begun is replaced by a new one because its task was edited.

The id of the new run contains this count, and would no longer sort by age with two digits.
"""
EDITED_BEFORE_START = "the task was edited after the run was requested"


def may_have_begun_unrecorded(task: LiveTask, request: RunRequest, *, adopted_ms: int) -> bool:
    """Check whether an earlier steward may have begun this run with an older spec, although the run has no fact.

    A run can lack a fact because small tasks run without one, or because its steward died before the fact was
    replicated. That steward may also have missed an edit that was made shortly before the run was due. `adopted_ms` is
    the time at which this node became the steward.
    """
    facts = task.facts.runs.get(request.run)
    if (facts and facts.facts) or request.kind == "letters" or count_restarts(request.run):
        return False
    # The fingerprint is empty for the definition that was submitted, so there is no older one.
    if not task.effective.compute_fingerprint():
        return False

    if request.run == FIRST_RUN:
        submitted = decode_spec(task.effective.submitted)
        # A task that was submitted with `schedule` or `after` did not start the run of its submit.
        return not submitted.is_recurring
    if request.kind != "schedule":
        return request.revision < task.effective.revision
    edits = (fact for fact in task.facts.commands if fact.kind == ReplaceSpec.kind)
    return request.at_ms < adopted_ms and any(request.at_ms < edit.at_ms + MAX_CLOCK_SKEW_MS for edit in edits)


def explain_restart(task: LiveTask, run: LiveRun, captures_changes: Callable[[str], bool]) -> str:
    """Say why the open run must start again with the task's current spec, or return "" if it continues."""
    facts = task.facts.runs.get(run.name)
    if facts is not None and collect_fingerprints(facts) - {run.fingerprint}:
        return "both sides of a network partition began it, with different definitions of the task"
    # Conflicting submits both have the empty fingerprint, so only a fact of another steward shows that the run may have
    # begun under the other one.
    if facts is not None and task.submission.conflicting_submits and not (run.fingerprint or count_restarts(run.name)):
        is_shared = any(fact.token != run.token for fact in facts.facts.values())
        return "two different tasks were submitted under its name or key" if is_shared else ""

    # `loaded` is set once the run is published and only its steps remain.
    if run.effective is task.effective or run.request.kind == "letters" or run.loaded is not None:
        return ""

    # An edit applies at once to a run that has not begun, and to one that would never end.
    is_waiting = not (run.has_begun or run.origin) and count_restarts(run.name) < MAX_EDIT_RESTARTS
    spec = run.effective.spec
    is_endless = (run.resumes_by_position or spec.targets) and captures_changes(spec.source["plugin"])
    if not (is_waiting or is_endless) or run.fingerprint == task.effective.compute_fingerprint():
        return ""
    return EDITED_BEFORE_START if is_waiting else "the definition of the task has changed"
