"""Chooses the old runs of a task to remove, and summarises what later runs need from them; see `state.summaries`."""

import functools
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from itertools import takewhile
from typing import TypeVar

from msgspec.structs import replace

from collect_node.plugin import ordering
from node.core.forecast.past_runs import GOOD, samples_of
from node.core.scheduling.task import LiveTask
from state import coverage, merge
from state.entries import TaskFacts
from state.envelope import Writer
from state.facts import Collected, Fact, Summary, key_of, split_into_pieces, united
from state.summaries import by_schedule, is_past

KEEP_SHARDS = 50_000
"""The most shards in all kept runs together. They take about 2 MiB in a backup, and 60 MB of memory."""

Ordered = TypeVar("Ordered", int, str)


def surplus(work: LiveTask, keep: int) -> list[str]:
    """The runs before the last `keep`. Empty until a quarter more pile up, as each summary is written in full."""
    runs, shards = work.facts.runs, 0
    names = sorted(runs, reverse=True)
    for count, name in enumerate(names[:keep]):
        if (shards := shards + len(runs[name].ended)) > KEEP_SHARDS:
            keep = max(1, count)
            break
    return _removable(work, names[keep:]) if len(names) > keep + keep // 4 else []


def ended_before(work: LiveTask, ms: int) -> list[str]:
    runs = work.facts.runs
    return _removable(work, takewhile(lambda name: _finished_ms(work, name) < ms, sorted(runs)))


def _finished_ms(work: LiveTask, name: str) -> int:
    return max((fact.finished_ms or fact.started_ms for fact in work.facts.runs[name].facts.values()), default=0)


def _removable(work: LiveTask, names: Iterable[str]) -> list[str]:
    """The oldest of these runs, up to the first that is still needed."""
    old = set(names) - set(_unfinished(work.facts))
    needed = {request.origin for request in work.desired.requests if not work.finished(request.run)}
    needed.add(max(work.facts.runs.keys() - work.replays, default=""))
    for name, run in sorted(work.facts.runs.items(), reverse=True):
        if (fact := merge.run_fact(run.facts)) is None:
            continue
        ended = fact.state in merge.TERMINAL or work.ended_in_bulk(name)
        if not ended or fact.generation > work.effective.generation:
            needed.add(name)
        if fact.ranges and (name in needed or name not in old):  # both cover the same parts
            needed.add(fact.origin)
    return list(takewhile(lambda name: name not in needed, sorted(old)))


def _unfinished(task: TaskFacts) -> list[str]:
    """Past runs that became known late, and whose end may still arrive."""
    facts = ((name, merge.run_fact(run.facts)) for name, run in sorted(task.runs.items()))
    return [name for name, fact in facts if fact and fact.state == "running" and is_past(task.summaries, name)]


def summary_facts(work: LiveTask, names: list[str], writer: Writer) -> list[tuple[str | None, str, Fact]]:
    """The facts that replace these runs and all earlier summaries."""
    task, before, old = work.facts, work.facts.summaries, TaskFacts()
    old.summaries, old.runs = before, {name: task.runs[name] for name in names}
    writers = (dict.fromkeys(map(str, run.writers), name) for name, run in old.runs.items())
    summary = replace(
        _counted(old),
        number=1 + max((one.number for one in before), default=0),
        writer=writer,
        replaces=_largest({**one.replaces, one.writer: one.number} for one in before),
        through=_largest([*(one.through for one in before), *writers]),
        last=max([*names, *(one.last for one in before)]),
        unfinished=_unfinished(task),
        collected=list(_collected(work, old)),
        samples=samples_of(old, work.desired),
    )
    key = key_of("s", work.id.batch, work.id.place, summary.name, writer)
    return [(work.id.batch, *piece) for piece in split_into_pieces(key, _with_letters(work, summary))]


def _largest(tables: Iterable[Mapping[str, Ordered]]) -> dict[str, Ordered]:
    return dict(sorted(item for table in tables for item in table.items()))


def _counted(old: TaskFacts) -> Summary:
    """Both sides of a partition run the same instants, so only the side with more runs is counted."""
    base = merge.fullest(old) or Summary()
    states, totals, due_ms = Counter(base.states), base.totals, base.due_ms
    requested = _largest(one.requested for one in old.summaries)
    for name, run in old.runs.items():
        if (fact := merge.run_fact(run.facts)) is None or is_past([base], name):
            continue
        state = "succeeded" if fact.state == "running" else fact.state  # it has ended in bulk
        states[state] += 1
        due_ms = max(due_ms, fact.scheduled_ms)
        if fact.state in GOOD:
            totals = totals.plus(replace(fact.totals, fields={}))
        if not by_schedule(name):
            requested[name] = state
    return Summary(states=dict(states), totals=totals, due_ms=due_ms, requested=requested)


def _collected(work: LiveTask, old: TaskFacts) -> Iterator[Collected]:
    """One entry per revision, because a cursor that the user sets invalidates the earlier revisions."""
    generation = work.effective.generation
    found = merge.collected(old, generation)
    usable = (part for _, part in merge.covered(old, generation) if all(map(ordering.to_sort_key, part)))
    parts = coverage.joined(usable, ordering.to_sort_key)
    for revision in sorted({one.revision for one in found}):
        same = [one for one in found if one.revision == revision]
        yield Collected(
            run=same[-1].run,
            generation=generation,
            revision=revision,
            cursor=work.last_cursor(one.cursor for one in same),
            notes={name: note for one in same for name, note in one.notes.items()},
            fields=functools.reduce(united, (one.fields for one in same)),
            covered=parts,
            published=max(one.published for one in same),
        )
        parts = []
    yield from (one for summary in old.summaries for one in summary.collected if one.generation > generation)


def _with_letters(work: LiveTask, summary: Summary) -> Summary:
    """Dead letters outlive their run while they are listed. A writer may still add or erase some in its last run."""
    task, listed = work.facts, merge.letters_of(work.facts)
    runs = dict.fromkeys(summary.through.values(), 0) | Counter(run for run, _ in listed if run <= summary.last)
    past = {letter for run, letter in task.letters() if run <= summary.last}
    stored = {letter for run, letter in task.letters() if run in runs or run > summary.last}
    stored.update(one.get("id", "") for asked in work.desired.requests for one in asked.letters)
    unlisted = (task.erased | past) - {letter.id for _, letter in listed}
    return replace(summary, with_letters=runs, erased=sorted(unlisted & stored))
