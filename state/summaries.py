"""Decides which facts a summary replaces, and takes them out of the index.

No node may delete another node's fact. So the steward writes a `PrunedRunsSummary` of a task's old runs. Each replica
then ignores their facts, and leaves them out when it compacts. Digests cover envelopes, so replicas stay comparable.

Invariant: a fact is removed only if a summary has taken it into account. A summary names the last run of each writer
that it has seen. So the runs from the other side of a partition stay until a later summary includes them. If both sides
wrote a summary, both count until a later one replaces them. The order in which facts arrive does not matter.

One writer's facts about a run may thus outlive those of another. So a steward that publishes a run which it has taken
over writes its own copy of the plan and of the ended shards.

Limit: a summary replaces all facts of a writer about a run, even if it has seen only the first of them. If that writer
has published the run meanwhile, and its side has not pruned it, the run counts as unpublished. Its records may then be
collected again, but none is skipped.
"""

import re
from collections.abc import Iterable

from state.entries import RunFacts, TaskFacts
from state.envelope import Writer
from state.facts import DEAD_LETTER_KINDS, FactKind, PrunedRunsSummary

ALL_WRITERS = "*"
"""Stands for all writers in `PrunedRunsSummary.through`. An import sets it, because it gives facts a new writer."""


def is_scheduled_run(run: str) -> bool:
    """Check whether the run with this id was started by the schedule rather than by a user."""
    return "-" not in run or "-timed-" in run


def parse_run_revision(run: str) -> int | None:
    """Return the revision of the command that started the run with this id. None if the id names no command."""
    match = None if is_scheduled_run(run) else re.search(r"Z-([0-9]{6,19})-", run)
    return int(match[1]) if match else None


def is_run_pruned(summaries: Iterable[PrunedRunsSummary], run: str) -> bool:
    """Check whether one of these summaries has taken the place of the run, so that it is no longer listed."""
    return any(run <= summary.last if is_scheduled_run(run) else run in summary.requested for summary in summaries)


def is_fact_summarized(summaries: Iterable[PrunedRunsSummary], kind: str, run: str, writer: str) -> bool:
    """Check whether one of these summaries replaces a fact, given the parts of the fact's key.

    Args:
        kind: The `FactKind` of the fact.
        run: The id of the fact's run. If the fact is itself a fragment of a summary, the name of that summary.
        writer: The author of the fact.

    """
    if kind == FactKind.SUMMARY_FRAGMENT:
        number, _, first_writer = run.partition("-")
        return any(int(number) <= summary.replaces.get(first_writer, 0) for summary in summaries)

    for summary in summaries:
        last_summarized = max(summary.through.get(writer, ""), summary.through.get(ALL_WRITERS, ""))
        if run > last_summarized or not is_run_pruned([summary], run):
            continue
        keeps_letters = kind in DEAD_LETTER_KINDS and run in summary.with_letters
        if run not in summary.unfinished and not keeps_letters:
            return True
    return False


def list_covered_runs(task: TaskFacts, summary: PrunedRunsSummary) -> list[str]:
    """List the ids of the task's runs up to the last that the summary has seen. It may replace facts of only these."""
    last = max(summary.through.values(), default="")
    return [name for name in task.runs if name <= last]


def add_summary(task: TaskFacts, summary: PrunedRunsSummary) -> None:
    """Add a summary of old runs to a task, and drop the facts and the earlier summaries that it replaces."""
    # Of two copies of one summary, the one that an import has extended to all writers wins.
    known = {other.name: other for other in sorted((*task.summaries, summary), key=_get_last_imported_run)}
    task.summaries = tuple(
        known[name] for name in sorted(known) if not is_fact_summarized([summary], FactKind.SUMMARY_FRAGMENT, name, "")
    )

    # Remove the replaced facts from the runs, but set their dead letters aside.
    letters = dict(task.old_letters)
    for name in list_covered_runs(task, summary):
        if task.runs.find_packed(name):  # `FactIndex` has removed its replaced facts
            continue
        run = task.runs[name]
        for writer in [writer for writer in run.writers if is_fact_summarized([summary], FactKind.RUN, name, writer)]:
            letters[name, writer] = {letter: run.letters[letter] for letter in run.writers[writer]}
            _remove_writer_facts(task.runs.open_run(name), writer)
        if not run.writers:
            task.runs.remove(name)
    task.runs.forget_pruned_runs(summary.due_ms)
    task.forecast = None  # the cache has copies of the facts of recent runs, which may have been erased

    # Keep only the dead letters that the summary does not replace.
    task.old_letters = {
        key: by_id
        for key, by_id in letters.items()
        if by_id and not is_fact_summarized([summary], FactKind.DEAD_LETTERS, *key)
    }
    # The mark that a dead letter is erased is no longer needed once the dead letter itself is gone.
    dropped_ids = set[str]().union(*letters.values()) - {letter for _, letter in task.collect_letters()}
    task.erased = (task.erased - dropped_ids).union(*(other.erased for other in task.summaries))


def _get_last_imported_run(summary: PrunedRunsSummary) -> str:
    return summary.through.get(ALL_WRITERS, "")


def _remove_writer_facts(run: RunFacts, writer: Writer) -> None:
    for by_writer in (run.facts, run.plans, run.live, run.writers):
        by_writer.pop(writer, None)
    run.letters = {letter: run.letters[letter] for ids in run.writers.values() for letter in ids}
