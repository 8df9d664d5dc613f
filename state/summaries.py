"""Decides which facts a summary replaces, and takes them out of the index.

No node may delete another node's fact. So the steward writes a `Summary` of a task's old runs. Each replica then
ignores their facts, and leaves them out when it compacts. Digests cover envelopes, so replicas stay comparable.

Invariant: a fact is removed only if a summary has taken it into account. A summary names the last run of each writer
that it has seen. So the runs from the other side of a partition stay until a later summary includes them. If both sides
wrote a summary, both count until a later one replaces them. The order in which facts arrive does not matter.
"""

import re
from collections.abc import Iterable

from state.entries import RunFacts, TaskFacts
from state.envelope import Writer
from state.facts import Summary

EVERY_WRITER = "*"
"""Stands for all writers in `Summary.through`. An import sets it, because it gives facts a new writer."""


def by_schedule(run: str) -> bool:
    """Whether the run with this id was started by the schedule rather than by a user."""
    return "-" not in run or "-timed-" in run


def revision_of(run: str) -> int | None:
    """The revision of the command that started the run with this id. None if the id names no command."""
    found = None if by_schedule(run) else re.search(r"Z-([0-9]{6,19})-", run)
    return int(found[1]) if found else None


def is_past(summaries: Iterable[Summary], run: str) -> bool:
    """Whether the run has ended and is no longer listed."""
    return any(run <= one.last if by_schedule(run) else run in one.requested for one in summaries)


def replaced(summaries: Iterable[Summary], kind: str, run: str, writer: str) -> bool:
    """Whether a summary replaces the fact with these key parts. For a summary's own key, `run` is its name."""
    if kind == "s":
        number, _, first_writer = run.partition("-")
        return any(int(number) <= one.replaces.get(first_writer, 0) for one in summaries)
    return any(
        run <= max(one.through.get(writer, ""), one.through.get(EVERY_WRITER, ""))
        and is_past([one], run)
        and run not in one.unfinished
        and not (kind in "lx" and run in one.with_letters)
        for one in summaries
    )


def add(task: TaskFacts, summary: Summary) -> None:
    """Adds a summary that no other replaces, and forgets what it replaces."""
    known = {one.name: one for one in sorted((*task.summaries, summary), key=_imported)}
    task.summaries = tuple(known[name] for name in sorted(known) if not replaced([summary], "s", name, ""))
    letters = dict(task.old_letters)
    for name, run in list(task.runs.items()):
        for writer in [writer for writer in run.writers if replaced([summary], "r", name, writer)]:
            letters[name, writer] = {letter: run.letters[letter] for letter in run.writers[writer]}
            _forget(run, writer)
        if not run.writers:
            del task.runs[name]
    task.old_letters = {at: some for at, some in letters.items() if some and not replaced([summary], "l", *at)}
    gone = set[str]().union(*letters.values()) - {letter for _, letter in task.letters()}
    task.erased = (task.erased - gone).union(*(one.erased for one in task.summaries))


def _imported(summary: Summary) -> str:
    return summary.through.get(EVERY_WRITER, "")


def _forget(run: RunFacts, writer: Writer) -> None:
    for by_writer in (run.facts, run.plans, run.live, run.writers):
        by_writer.pop(writer, None)
    run.letters = {letter: run.letters[letter] for ids in run.writers.values() for letter in ids}
