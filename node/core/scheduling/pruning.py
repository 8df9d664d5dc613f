"""Chooses the old runs of a task to remove, and summarises what later runs need from them; see `state.summaries`."""

import functools
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate, takewhile
from typing import TypeVar

from msgspec.structs import replace

from collect_node._data import ordering
from node.core.forecast.past_runs import GOOD_STATES, select_run_samples
from node.core.scheduling.bound_names import merge_task_names
from node.core.scheduling.due_times import summarize_due_outcomes
from node.core.scheduling.stream_state import collect_stream_states
from node.core.scheduling.task import LiveTask
from state import coverage, merge
from state.entries import BulkOutcome, RunFacts, RunHistory, TaskFacts
from state.envelope import Writer
from state.facts import (
    FIRST_RUN,
    CarriedState,
    Fact,
    FactKind,
    OutcomeGroup,
    PrunedRunsSummary,
    Totals,
    make_fact_key,
    merge_fields,
    split_into_fragments,
)
from state.summaries import is_run_pruned, is_scheduled_run

MAX_KEPT_SHARDS = 50_000
"""The most shards in all kept runs together. They take about 2 MiB in a backup, and 60 MB of memory."""

Ordered = TypeVar("Ordered", int, str)


def find_surplus_runs(task: LiveTask, keep: int) -> list[str]:
    """Return the runs to prune, so that the last `keep` remain, or fewer if they exceed `MAX_KEPT_SHARDS`.

    It returns none until there are a quarter more than that, because each pruning writes the whole summary again.
    """
    runs = task.facts.runs
    if merge.fold_runs(task.facts, _add_shard_count, 0) > MAX_KEPT_SHARDS:
        totals = accumulate(map(runs.count_ended_shards, reversed(runs)))
        keep = min(keep, max(1, sum(shards <= MAX_KEPT_SHARDS for shards in totals)))
    return _filter_removable_runs(task, list(runs)[: len(runs) - keep]) if len(runs) > keep + keep // 4 else []


def _add_shard_count(count: int, _name: str, run: RunFacts) -> int:
    return count + len(run.ended)


def has_several_runs(task: LiveTask) -> bool:
    """Check whether the task lists more than its last run, which is never removed."""
    runs = task.facts.runs
    return len(runs) > 1 or bool(runs and _find_run_without_facts(task))


def find_expired_runs(task: LiveTask, ms: int) -> list[str]:
    """Return the runs that ended before this Unix time, and are no longer needed."""
    expired = _filter_removable_runs(task, takewhile(lambda name: _get_finished_ms(task, name) < ms, task.facts.runs))

    outcome = _find_run_without_facts(task)
    has_later_run = bool(task.facts.runs.keys() - task.replay_runs)
    if outcome and outcome.at_ms < ms and has_later_run:
        return [FIRST_RUN, *expired]
    return expired


def _find_run_without_facts(task: LiveTask) -> BulkOutcome | None:
    """Return the outcome of the first run, if that has ended in a bundle and is still listed."""
    if FIRST_RUN in task.facts.runs or is_run_pruned(task.facts.summaries, FIRST_RUN):
        return None
    return task.submission.find_outcome(task.id.task_index)


def _get_finished_ms(task: LiveTask, name: str) -> int:
    return max(
        (fact.finished_ms or fact.started_ms for fact in task.facts.runs.read_run_facts(name).values()), default=0
    )


def _filter_removable_runs(task: LiveTask, names: Iterable[str]) -> list[str]:
    """Return the oldest of these runs, up to the first that is still needed."""
    old = set(names) - set(find_late_unfinished_runs(task.facts))
    if not old:
        return []

    # Keep what waiting retries continue from, and the last run over the source.
    needed = {request.origin for request in task.desired.requests if not task.has_run_ended(request.run)}
    needed.add(max(task.facts.runs.keys() - task.replay_runs, default=""))
    for name in reversed(task.facts.runs):
        if (fact := merge.find_run_fact(task.facts, name)) is None:
            continue
        ended = fact.state in merge.TERMINAL or task.has_bulk_outcome(name)
        if not ended or fact.generation > task.effective.generation:
            needed.add(name)
        if fact.ranges and (name in needed or name not in old):  # both cover the same parts
            needed.add(fact.origin)

    return list(takewhile(lambda name: name not in needed, sorted(old)))


def find_late_unfinished_runs(task: TaskFacts) -> list[str]:
    """Return the runs whose facts arrived only after they were pruned, and still show them as running."""
    late = []
    for name, run in task.runs.list_unsettled():
        fact = merge.pick_run_fact(run.facts)
        if fact and fact.state == "running" and is_run_pruned(task.summaries, name):
            late.append(name)
    return late


def build_summary_facts(live_task: LiveTask, names: list[str], writer: Writer) -> list[tuple[str | None, str, Fact]]:
    """Return the facts that replace these runs and all earlier summaries."""
    task_facts = live_task.facts
    before = live_task.facts.summaries
    runs = {name: task_facts.runs[name] for name in names if name in task_facts.runs}
    old = TaskFacts(summaries=before, runs=RunHistory(runs))
    counts = _count_old_runs(old)
    if FIRST_RUN in names and (outcome := _find_run_without_facts(live_task)):
        counts = _add_bulk_run(counts, outcome.group)

    writers = (dict.fromkeys(map(str, run.writers), name) for name, run in old.runs.items())
    through = _merge_by_max([*(earlier.through for earlier in before), *writers])
    replaces = _merge_by_max({**earlier.replaces, earlier.writer: earlier.number} for earlier in before)

    summary = replace(
        counts,
        number=1 + max((earlier.number for earlier in before), default=0),
        writer=writer,
        replaces=replaces,
        through=through,
        last=max([*names, *(earlier.last for earlier in before)]),
        unfinished=find_late_unfinished_runs(task_facts),
        collected=list(_merge_carried_state(live_task, old)),
        streams=list(collect_stream_states(old).values()),
        names=merge_task_names(old) or None,
        samples=select_run_samples(old, live_task.desired),
        last_scheduled_ms=_find_last_scheduled_ms(old),
        due_outcomes=summarize_due_outcomes(live_task, old),
    )

    key = make_fact_key(
        FactKind.SUMMARY_FRAGMENT, live_task.id.submission, live_task.id.task_index, summary.name, writer
    )
    return [
        (live_task.id.submission, *fragment)
        for fragment in split_into_fragments(key, _attach_letters(live_task, summary))
    ]


def _find_last_scheduled_ms(old: TaskFacts) -> int:
    facts = (merge.find_run_fact(old, name) for name in filter(is_scheduled_run, old.runs))
    times = [fact.scheduled_ms for fact in facts if fact is not None]
    return max([*times, *(summary.last_scheduled_ms for summary in old.summaries)], default=0)


def _merge_by_max(mappings: Iterable[Mapping[str, Ordered]]) -> dict[str, Ordered]:
    return dict(sorted(item for mapping in mappings for item in mapping.items()))


def _count_old_runs(old_runs: TaskFacts) -> PrunedRunsSummary:
    """Return a summary with the states and totals of these runs, added to those of an earlier summary.

    Both sides of a network partition run the same schedule, so of several summaries only the one with most runs counts.
    """
    base = merge.pick_largest_summary(old_runs) or PrunedRunsSummary()
    states = Counter(base.states)
    totals = base.totals
    due_ms = base.due_ms
    requested = _merge_by_max(summary.requested for summary in old_runs.summaries)
    for name, run in old_runs.runs.items():
        fact = merge.pick_run_fact(run.facts)
        if fact is None or is_run_pruned([base], name):
            continue
        state = "succeeded" if fact.state == "running" else fact.state  # it has ended in bulk
        states[state] += 1
        due_ms = max(due_ms, fact.scheduled_ms)
        if fact.state in GOOD_STATES:
            totals = totals.add(
                replace(fact.totals, fields={}, schema_changes=(), warnings=(), names=None, notices=None)
            )
        if not is_scheduled_run(name):
            requested[name] = state
    return PrunedRunsSummary(states=dict(states), totals=totals, due_ms=due_ms, requested=requested)


def _add_bulk_run(counts: PrunedRunsSummary, group: OutcomeGroup) -> PrunedRunsSummary:
    return replace(
        counts,
        states=dict(Counter(counts.states) + Counter([group.state])),
        totals=counts.totals.add(Totals(group.read, group.written, group.skipped)),
        requested={**counts.requested, FIRST_RUN: group.state},
    )


def _merge_carried_state(task: LiveTask, old: TaskFacts) -> Iterator[CarriedState]:
    """Yield the state that the old runs pass on to later ones, such as the cursor and the covered ranges.

    There is one entry per revision, because a cursor that the user sets invalidates the earlier revisions.
    """
    generation = task.effective.generation
    states = merge.list_carried_state(old, generation)
    usable = (part for _, part in merge.list_covered_ranges(old, generation) if all(map(ordering.to_sort_key, part)))
    parts = coverage.merge_ranges(usable, ordering.to_sort_key)

    for revision in sorted({carried.revision for carried in states}):
        same_revision = [carried for carried in states if carried.revision == revision]
        yield CarriedState(
            run=same_revision[-1].run,
            generation=generation,
            revision=revision,
            cursor=task.pick_cursor(carried.cursor for carried in same_revision),
            notes={name: note for carried in same_revision for name, note in carried.notes.items()},
            fields=functools.reduce(merge_fields, (carried.fields for carried in same_revision)),
            covered=parts,
            published=max(carried.published for carried in same_revision),
        )
        parts = []  # only the first entry carries them

    # A summary may be from a newer generation than this node knows so far. Pass its state on unchanged.
    yield from (
        carried for summary in old.summaries for carried in summary.collected if carried.generation > generation
    )


def _attach_letters(live_task: LiveTask, summary: PrunedRunsSummary) -> PrunedRunsSummary:
    """Return the summary with a record of which pruned runs keep dead letters, and which dead letters are erased.

    Runs with listed dead letters keep them. So does each writer's last run, in which it may still add or erase some.
    """
    task_facts = live_task.facts
    listed = merge.list_stored_letters(live_task.facts)
    runs = dict.fromkeys(summary.through.values(), 0) | Counter(run for run, _ in listed if run <= summary.last)
    past = {letter for run, letter in task_facts.collect_letters() if run <= summary.last}
    stored = {letter for run, letter in task_facts.collect_letters() if run in runs or run > summary.last}
    stored.update(item.get("id", "") for request in live_task.desired.requests for item in request.letters)
    # Record the ids that are no longer listed but are still stored in a kept fact or a request, or they would reappear.
    unlisted = (task_facts.erased | past) - {letter.id for _, letter in listed}
    return replace(summary, with_letters=runs, erased=sorted(unlisted & stored))
