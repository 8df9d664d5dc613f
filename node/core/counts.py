"""Finds the states of bulk tasks, and detects when a submission has ended.

Tasks that were queued in bulk are counted by bitmap. A submission that has ended can move from memory to the archive.
"""

from collections.abc import Iterator
from typing import NamedTuple

from pyroaring import BitMap

from node.core.machine import Core
from node.core.task_view import TaskReader
from node.spec.diff_tasks import is_diff_task_name
from sharding.ids import TaskId
from state import merge
from state.entries import SubmissionFacts
from state.facts import FIRST_RUN

MIN_TASKS_FOR_SHARE = 100
"""Among fewer tasks than this, no failure counts as rare."""
WARNED = "warned"
"""A key of `SubmissionEnd.states`, always with 0, that marks a submission of a task batch whose tasks have warnings.

It is not a field of the archive's row, because a new field would change the checksums of existing rows.
"""


def split_bulk_tasks(core: Core, slot: int, name: str, submission: SubmissionFacts, bulk: BitMap) -> dict[str, BitMap]:
    """Group the indices in `bulk` by the state of their tasks, without reading any task. Deleted ones are left out.

    `bulk` holds tasks of the submission that have neither facts of their own nor a `LiveTask`. Only the steward knows
    which of them are running.
    """
    groups = core.scheduler.bulk.get((slot, name), ())
    desired = submission.bulk_state
    kept = bulk - desired.deleted
    failed = (kept & desired.failed) - submission.done - desired.cancelled
    unfinished = kept - submission.done - desired.cancelled - failed
    paused = unfinished if submission.tenant in core.scheduler.paused_tenants else unfinished & desired.paused
    active = unfinished - paused
    leased = active & BitMap(index for group in groups for index in group.leased)
    return {
        "succeeded": kept & submission.done,
        "cancelled": (kept & desired.cancelled) - submission.done,
        "failed": failed,
        "paused": paused,
        "running": leased,
        "pending": active - leased,
    }


def iter_bulk_ends(submission: SubmissionFacts, indices: BitMap) -> Iterator[tuple[int, int, int]]:
    """Yield `(ended_ms, tasks, rows written)` for each group of these tasks that has ended together in a `BulkGroup`.

    Each task is counted once.
    """
    uncounted = indices & submission.done
    for outcome in submission.outcomes:
        if not uncounted:
            return
        if tasks := uncounted.intersection_cardinality(outcome.bits):
            uncounted -= outcome.bits
            yield outcome.at_ms, tasks, tasks * outcome.group.written


def find_last_end(reader: TaskReader) -> tuple[int, int]:
    """Return `(ended_ms, rows written)` of the last run of a task that has ended; zeros if none has.

    A replay writes only dead letters, so its row count is added to the count of the run before it.
    """
    submission = reader.submission
    index = reader.id.task_index
    runs = submission.tasks[index].runs if index in submission.tasks else {}
    outcome = submission.find_outcome(index)

    ended_ms = 0
    written = 0
    for name in sorted(runs, reverse=True):
        fact = merge.pick_run_fact(runs[name].facts)
        has_bulk_outcome = name == FIRST_RUN and outcome is not None
        if fact is None or fact.state not in merge.TERMINAL or has_bulk_outcome:
            continue
        ended_ms = ended_ms or fact.finished_ms
        written += fact.totals.written
        if name not in reader.live_task.replay_runs:
            return ended_ms, written

    if outcome is None:
        return ended_ms, written
    return ended_ms or outcome.at_ms, written + outcome.group.written


class SubmissionEnd(NamedTuple):
    """The summary of a submission whose tasks have all ended.

    Attributes:
        lasting: Whether it holds a named task, which never expires.
        states: The number of tasks by state, in which a diff task counts as 0. The key "partial" is present, possibly
            with 0, if a task still has dead letters. So alerts find such a submission in the archive without opening
            the others.
        records: The number of rows that its tasks have written, if they belong to a task batch.

    """

    ended_ms: int
    lasting: bool
    states: dict[str, int]
    records: int = 0


def find_submission_end(core: Core, slot: int, name: str) -> SubmissionEnd | None:
    """Return when and how the submission ended; None while one of its tasks may still change by itself."""
    submission = core.replicator.ledgers[slot].submissions[name]
    # The submit of the submission has not arrived here in full, or some of its tasks are still queued in bulk.
    if not submission.parts or len(submission.present) < submission.count or (slot, name) in core.scheduler.bulk:
        return None

    # Tasks with facts of their own are read one by one. The others are only bits in the bitmaps of the submission.
    individual = BitMap(submission.tasks)
    bulk = submission.present - individual
    failed = (bulk & submission.bulk_state.failed) - submission.done - submission.bulk_state.cancelled
    cancelled = bulk - submission.done - failed
    if not cancelled.issubset(submission.bulk_state.cancelled):
        return None
    # A task that was cancelled while it ran is live until its job has stopped.
    if cancelled and any(key[1] == name for key in core.scheduler.tasks.list_slot_keys(slot)):
        return None

    deleted = submission.bulk_state.deleted
    states = submission.count_outcomes(bulk - deleted)
    for state, indices in (("cancelled", cancelled - deleted), ("failed", failed)):
        if indices:
            states[state] = states.get(state, 0) + len(indices)
    ended = [submission.created_ms, *(outcome.at_ms for outcome in submission.outcomes)]
    ended += [command.fact.at_ms for command in submission.bulk_commands]
    records = sum(rows for _, _, rows in iter_bulk_ends(submission, bulk - deleted)) if submission.batch else 0
    has_undeleted_task = False
    for index in individual & submission.present:
        if (slot, name, index) in core.scheduler.tasks:
            return None
        reader = TaskReader(core, TaskId(slot, name, index), core.scheduler.wall_ms)
        state = reader.get_state()[0]
        if reader.live_task.recurring or state not in merge.TERMINAL:
            return None

        runs = reader.facts.runs
        ended.append(reader.desired.updated_ms)
        ended += [fact.finished_ms for run in runs for fact in runs.read_run_facts(run).values()]
        if reader.desired.deleted:
            continue
        states.setdefault(state, 0)
        if not is_diff_task_name(submission.name):
            states[state] += 1
        has_undeleted_task = True
        if submission.batch:
            records += find_last_end(reader)[1]
        _mark_letters_and_warnings(states, reader)

    lasting = submission.name is not None and (has_undeleted_task or bool(bulk))
    return SubmissionEnd(max(ended), lasting, states, records)


def _mark_letters_and_warnings(states: dict[str, int], reader: TaskReader) -> None:
    """Add the keys by which a reader of the archive knows that the submission is worth opening."""
    if merge.collect_letter_ids(reader.facts):
        states.setdefault("partial", 0)
    if reader.submission.batch and reader.list_run_warnings():
        states[WARNED] = 0
