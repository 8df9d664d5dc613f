"""Summarises the earlier runs of a task for an executor, which compares them with the sinks."""

import hashlib
from typing import NamedTuple

from msgspec.structs import replace

from node.core.protocol.jobs import TaskPast
from node.core.protocol.streams import is_restore_fault
from node.core.scheduling.run import LiveRun
from node.core.scheduling.task import LiveTask
from state import merge
from state.entries import RunFacts, SubmissionFacts
from state.facts import FIRST_RUN


def build_initial_past(submission: SubmissionFacts, mesh_id: str, adopted_ms: int = 0) -> TaskPast:
    """Return the `TaskPast` of a task that has not run yet, which holds only its identity.

    If the task has taken over a `collect copy --follow`, `adopted_ms` is the creation time that identifies that copy.
    """
    created_ms = (adopted_ms or submission.created_ms, *submission.duplicate_created_ms)
    return TaskPast(created_ms, hash_request(mesh_id, submission.key))


def hash_request(mesh_id: str, key: str) -> str:
    return hashlib.blake2b(f"{mesh_id}|{key}".encode(), digest_size=8).hexdigest()


class _SinkRuns(NamedTuple):
    """The ended runs of a task, by the ids under which the sinks know them.

    Attributes:
        published: The last published run.
        with_records: The last published run that has written records.
        attempted: The later runs that a sink may have published, even if the mesh never heard of that.

    """

    published: str = ""
    with_records: str = ""
    attempted: frozenset[str] = frozenset()


def _add_sink_run(earlier: _SinkRuns, name: str, run: RunFacts, generation: int) -> _SinkRuns:
    fact = merge.pick_run_fact(run.facts)
    if fact is None or fact.generation != generation or fact.state not in merge.TERMINAL:
        return earlier

    sink_run = fact.origin or name
    if fact.published:
        with_records = max(earlier.with_records, sink_run) if fact.totals.written > 0 else earlier.with_records
        later = frozenset(other for other in earlier.attempted if other > sink_run)
        return _SinkRuns(max(earlier.published, sink_run), with_records, later)
    if fact.totals.written or fact.shards.get("succeeded"):
        return earlier._replace(attempted=earlier.attempted | {sink_run})
    return earlier


def summarize_earlier_runs(task: LiveTask, run: LiveRun, mesh_id: str) -> TaskPast:
    """Describe the runs before `run`, in its generation, by the ids under which the sinks know them."""
    # A retry continues under the id of the run that it retries, which is its `origin`.
    own = run.origin or run.name
    pruned = {  # run -> whether it has records
        old.published: True
        for summary in task.facts.summaries
        for old in summary.collected
        if old.generation == run.generation
    }
    if run.generation == 0 and task.has_bulk_outcome(FIRST_RUN):
        pruned[FIRST_RUN] = False  # only full runs end in bulk, and their records are not checked
    pruned.pop(own, None)

    kept = merge.fold_runs(task.facts, _add_sink_run, _SinkRuns(), run.generation, without=own)
    last_run = max([kept.published, *pruned])
    with_records = max([kept.with_records, *(name for name, has_records in pruned.items() if has_records)])
    attempted = kept.attempted
    if run.origin:  # the earlier attempts of this run are not its past, but the sinks may have them
        with_own = merge.fold_runs(task.facts, _add_sink_run, _SinkRuns(), run.generation)
        attempted |= {own} & {with_own.published, *with_own.attempted}

    return replace(
        build_initial_past(task.submission, mesh_id, task.desired.adopted_ms),
        last_run=last_run,
        last_run_with_records=with_records,
        later_runs=tuple(sorted(name for name in attempted if name > last_run)),
        accept_sink=is_sink_accepted(task, run),
        may_take_over=run.request.may_take_over,
    )


def has_stopped_at_restore(task: LiveTask, generation: int) -> bool:
    """Tell whether a run has found its source restored, and neither a published run nor a new cursor has followed."""
    name = merge.find_last_run(task.facts, _is_published_or_restored, generation)
    fact = merge.pick_run_fact(task.facts.runs[name].facts) if name else None
    return fact is not None and not fact.published and fact.revision >= task.desired.cursor_revision


def _is_published_or_restored(_name: str, run: RunFacts, generation: int) -> bool:
    fact = merge.pick_run_fact(run.facts)
    return fact is not None and fact.generation == generation and (fact.published or is_restore_fault(fact.fault))


def is_refresh_pending(task: LiveTask, generation: int) -> bool:
    """Tell whether a full refresh began this generation, and no run has been published since.

    If the refresh fails, the next run starts from the beginning too, so it must also replace the records.
    """
    requested = any(request.refreshes == generation for request in task.desired.requests)
    return requested and is_starting_over(task, generation)


def is_starting_over(task: LiveTask, generation: int) -> bool:
    """Tell whether the next run to be published replaces all that the task has published before this generation."""
    return generation > 0 and not merge.find_last_published_run(task.facts, generation)


def is_sink_accepted(task: LiveTask, run: LiveRun) -> bool:
    """Tell whether the user has let the run, or the run that it retries, continue with the sinks as they are."""
    retried = (request for request in task.desired.requests if request.run == run.request.origin)
    return any(request.accept_sink for request in (run.request, *retried))
