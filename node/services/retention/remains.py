"""Finds the places where the mesh still has a value after its records were erased.

A source resumes after the key of the last record that it has read, and a run is cut into shards at keys. These
positions cannot be removed, because the task would then skip or repeat records. So an erasure reports them.
"""

from collections.abc import Iterator, Sequence

from collect_node.plugin import Erasure
from state.entries import RunFacts, TaskFacts
from state.facts import EndedShard, ShardProgress

_SHARDS, _CURSOR, _ERRORS = "the shard bounds and positions", "the cursor", "the error messages and examples"


def describe_remains(places: Sequence[str]) -> str:
    """Name the places but not the value, because the text may be logged."""
    return f"a value stays in {', '.join(places)}"


def find_remains(facts: TaskFacts, erasure: Erasure) -> list[str]:
    """Name the parts of a task's history that contain one of the values."""
    places = {place for run in facts.runs.values() for place in _search_run(run, erasure)}
    for summary in facts.summaries:
        if erasure.occurs_in([text for _, text, _ in summary.totals.drops.values()]):
            places.add(_ERRORS)
        if any(erasure.occurs_in_checkpoint(past.notes, [past.cursor, past.covered]) for past in summary.collected):
            places.add(_CURSOR)
    return [f"{place} of the task's runs" for place in sorted(places)]


def _search_run(run: RunFacts, erasure: Erasure) -> Iterator[str]:
    live = [shard for progress in run.live.values() for shard in progress.shards.values()]
    shards: list[ShardProgress | EndedShard] = [*live, *run.ended.values()]
    positions = [shard.position for shard in shards] + [letter.position for letter in run.letters.values()]
    positions += [[shard.start, shard.end] for plan in run.plans.values() for shard in plan.shards]
    ranges = [shard.covers for plan in run.plans.values() for shard in plan.shards]
    if erasure.occurs_in_checkpoint(positions, ranges):
        yield _SHARDS
    cursors = [shard.high for shard in shards] + [fact.cursor for fact in run.facts.values()]
    if erasure.occurs_in_checkpoint([plan.notes for plan in run.plans.values()], cursors):
        yield _CURSOR
    outcomes = [*shards, *run.facts.values()]
    examples = [text for outcome in outcomes for _, text, _ in outcome.totals.drops.values()]
    if erasure.occurs_in([examples, [outcome.error for outcome in outcomes]]):
        yield _ERRORS
