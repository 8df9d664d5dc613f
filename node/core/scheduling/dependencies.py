"""Decides when `after` starts a run.

The decision depends only on stored facts: the last successful run of each upstream task, and the runs of the task
itself. No event can be lost, and a new steward derives the same run with the same id.
`node.services.tasks.create.dependencies` reads the upstream tasks, because they are in other slots.

A run that `after` has started records the upstream runs that it follows, so no clocks are compared. For any other run,
its start is compared with the end of the upstream runs. Retries and replays complete an earlier run, and do not count.
"""

from collections.abc import Iterator

import msgspec

from node.spec.schedule import format_instant_after, format_run_instant
from state import merge
from state.entries import SubmissionFacts, TaskFacts
from state.facts import FIRST_RUN, RunFact
from state.merge import DesiredState, RunRequest

BLOCKED = "blocked"
"""The status of an upstream task that cannot run because of its own upstream tasks."""
BEHIND_FAILURE = "blocked by a failed run"
"""The same, if the cause is a run that has not succeeded. That run has an alert of its own."""
_UNSUCCESSFUL = ("partial", "failed", "last run partial", "last run failed")
_TRIGGERED = "-000000-timed-after-"
"""Part of a run's id. Like a scheduled run, it has no command, and sorts before users' runs of the same second."""


class UpstreamTask(msgspec.Struct, frozen=True):
    """A task that another task names in `after`.

    Attributes:
        status: Its current state, as it is shown to users.
        run: The id of its last successful run; empty if it has none.
        finished_ms: When that run ended.
        id: Its id; empty if the task could not be read.

    """

    name: str
    after: list[str]
    status: str
    run: str = ""
    finished_ms: int = 0
    superseded_by: str | None = None
    id: str = ""


class UpstreamState(msgspec.Struct, frozen=True):
    """The tasks that the names in `after` stand for. `problem` says why no run can start, such as an unknown name."""

    after: list[str]
    tasks: list[UpstreamTask]
    problem: str = ""

    @property
    def runs(self) -> dict[str, str]:
        return {task.name: task.run for task in self.tasks}


def is_triggered_run(run: str) -> bool:
    """Check whether `after` has started the run with this id."""
    return _TRIGGERED in run


def find_creation_revision(facts: TaskFacts) -> int:
    """Return the revision at which a deleted task was last created again under its name, or 0."""
    # An undelete without arguments creates a deleted task again. One with arguments only restores it.
    return max((fact.revision for fact in facts.commands if fact.kind == "undelete" and not fact.arguments), default=0)


def iter_current_runs(submission: SubmissionFacts, facts: TaskFacts) -> Iterator[tuple[str, RunFact | None]]:
    """Yield the id and the fact of each run of a named task since it was last created, the newest first.

    The fact is None for a first run that ended in a `BulkGroup`, because such a run has no fact of its own.
    """
    created = find_creation_revision(facts)
    for name in reversed(facts.runs):
        fact = merge.find_run_fact(facts, name)
        if fact and fact.revision >= created:
            yield name, fact
    if submission.done and not created:
        yield FIRST_RUN, None


def list_awaited_tasks(
    submission: SubmissionFacts, facts: TaskFacts, desired: DesiredState, upstream: UpstreamState
) -> list[UpstreamTask]:
    """List the upstream tasks that have not succeeded since the last run began."""
    # Retries, replays and runs of some targets do not count as the last run.
    repeats = {request.run for request in desired.requests if request.kind != "run" or request.targets}
    if next(iter_current_runs(submission, facts), None) is None:
        return [task for task in upstream.tasks if not task.run]

    last = None  # if all runs are repeats, the oldest counts
    for name, fact in iter_current_runs(submission, facts):
        last = fact
        if name not in repeats:
            break
    followed, began_ms = (last.upstream, last.started_ms) if last else ({}, submission.created_ms)
    awaited = []
    for task in upstream.tasks:
        # If the last run has not noted which run of this task it followed, the times decide.
        is_old = task.run <= followed[task.name] if task.name in followed else task.finished_ms <= began_ms
        if is_old:
            awaited.append(task)
    return awaited


def explain_stopped_tasks(awaited: list[UpstreamTask], tenant: str) -> str:
    """Name the awaited tasks that will not run until a user acts, with the remedy. "" if there are none."""
    option = "" if tenant == "default" else f" --tenant {tenant}"
    texts = []
    for task in awaited:
        ref = task.name + option
        if task.status == "cancelled":
            texts.append(f"waits for the task {task.name}, which is cancelled; `collect run {ref}` starts it again")
        elif task.status == BLOCKED:
            texts.append(f"waits for the task {task.name}, which is blocked; `collect why {ref}` has the cause")
    return "; ".join(texts)


def explain_failed_tasks(awaited: list[UpstreamTask], tenant: str) -> str:
    """Name the awaited tasks whose last run has not succeeded, or that wait for such a task. "" if there are none."""
    option = "" if tenant == "default" else f" --tenant {tenant}"
    texts = []
    for task in awaited:
        remedy = f"`collect why {task.name}{option}` has the cause"
        if task.status in _UNSUCCESSFUL:
            texts.append(f"waits for the task {task.name}, whose last run ended {task.status.split()[-1]}; {remedy}")
        elif task.status == BEHIND_FAILURE:
            texts.append(f"waits for the task {task.name}, which is blocked; {remedy}")
    return "; ".join(texts)


def find_triggered_run(
    submission: SubmissionFacts, facts: TaskFacts, desired: DesiredState, upstream: UpstreamState
) -> RunRequest | None:
    """Return the run that is due because all upstream tasks have succeeded, or None."""
    if upstream.problem or list_awaited_tasks(submission, facts, desired, upstream):
        return None
    ms = max(task.finished_ms for task in upstream.tasks)
    instant = format_run_instant(ms)
    last = facts.runs.newest
    if f"{instant}{_TRIGGERED}{ms}" <= last:  # run ids must sort by age
        instant = format_instant_after(last) or instant
    return RunRequest(f"{instant}{_TRIGGERED}{ms}", 0, max(ms, submission.created_ms, desired.updated_ms), "schedule")
