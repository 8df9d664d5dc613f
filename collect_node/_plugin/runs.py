"""Decides which run replaces which, and which writer may commit. All sinks share these rules.

Runs are ordered by generation, then by id. The published result consists of runs of the newest generation that has a
complete run. It begins with the last complete run that replaces earlier ones, and includes the appending runs after it.
Older runs are *superseded*: a sink may delete their records. An incomplete run that replaces earlier ones is visible
only while no run is complete.
"""

import enum
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple, Protocol

import msgspec

from collect_node._data import ordering
from collect_node._plugin.data import Position, RunSummary
from collect_node._plugin.errors import Permanent, PositionMoved

RunRank = tuple[int, Any, str]


class FinishedRun(Protocol):
    """A run that was handed to `Sink.publish`. `RunSummary` describes its members."""

    @property
    def run(self) -> str:
        """The id of the run."""

    @property
    def generation(self) -> int:
        """The number of full refreshes before the run."""

    @property
    def complete(self) -> bool:
        """Whether all shards have finished."""

    @property
    def replaces(self) -> bool:
        """Whether the run replaces the earlier result."""


class PublishedResult(NamedTuple):
    """The runs that readers see. `runs`: their ids, oldest first. `floor`: runs that rank below it are superseded."""

    runs: list[str]
    generation: int
    complete: bool
    floor: RunRank | None

    def is_superseded(self, generation: int, run: str) -> bool:
        """Tell whether a newer run has replaced the records of this one."""
        return self.floor is not None and rank_run(generation, run) < self.floor


class Publication(enum.Enum):
    """What a sink does with the records of a run."""

    APPEND = "add them to the result"
    REPLACE = "replace the result by them"
    DEFER = "keep them hidden until the run is complete"
    LATE = "a newer run was published first"


def rank_run(generation: int, run: str) -> RunRank:
    """Return the key that sorts runs from old to new. The run "0" stands for rows that a task has taken over."""
    return (generation, (-1,) if run == "0" else ordering.to_sort_key(run), run)


def select_published_runs(finished_runs: Iterable[FinishedRun]) -> PublishedResult:
    """Select the runs that make up the published result."""
    runs = sorted(finished_runs, key=lambda run: rank_run(run.generation, run.run))
    if complete := [run for run in runs if run.complete]:
        runs, floor = _select_from_generation(runs, complete[-1].generation)
    else:
        # While no run is complete, readers see the last one that replaces, and all later ones.
        start = max((index for index, run in enumerate(runs) if run.replaces), default=0)
        runs, floor = runs[start:], None

    if not runs:
        return PublishedResult([], 0, complete=False, floor=None)
    is_complete = all(run.complete for run in runs)
    return PublishedResult([run.run for run in runs], runs[-1].generation, is_complete, floor)


def _select_from_generation(runs: list[FinishedRun], generation: int) -> tuple[list[FinishedRun], RunRank | None]:
    """Return the visible runs of a generation that has a complete run, and their `PublishedResult.floor`."""
    own = [run for run in runs if run.generation == generation]
    base = [run for run in own if run.complete and run.replaces][-1:]
    # If no run has replaced the result, the floor lies below all runs of this generation.
    floor: RunRank = rank_run(generation, base[0].run) if base else (generation, (-1,), "")
    appended = [run for run in own if not run.replaces and rank_run(generation, run.run) > floor]
    return base + appended, floor


def decide_publication(run: RunSummary, previous: tuple[int, str] | None) -> Publication:
    """Apply `select_published_runs` in a sink that merges all runs into one table, and remembers only the last of them.

    Args:
        run: The run to publish.
        previous: The generation and id of the run that was published last, if there is one. It stands for the whole
            table. It may be `run` itself, which is then published again with more shards.

    """
    if previous is None:
        return Publication.REPLACE if run.replaces else Publication.APPEND
    if previous == (run.generation, run.run):
        return Publication.APPEND

    table = RunSummary(task=run.task, generation=previous[0], run=previous[1], replaces=True)
    result = select_published_runs([table, run])
    if result.is_superseded(run.generation, run.run):
        return Publication.LATE
    if result.is_superseded(*previous):
        return Publication.REPLACE
    return Publication.APPEND if len(result.runs) == 2 else Publication.DEFER


def require_current_run(run: tuple[int, str], newest: Sequence[Any] | None) -> None:
    """Raise Permanent (code "superseded") if a newer run has taken over the destination.

    Args:
        run: The generation and the id of the run that wants to write.
        newest: The same for the newest run that the sink knows; None if it knows none.

    """
    if newest and rank_run(*newest) > rank_run(*run):
        raise build_superseded_error(run[1], newest[1])


def build_superseded_error(run: str, newer: str = "") -> Permanent:
    """Build the error for a run that has come too late. `newer`: the id of the run that came first, if it is known."""
    other = f"run {newer}" if newer else "a newer run"
    return Permanent(
        f"run {run} was superseded by {other}, so its unpublished rows were discarded; "
        "to collect them, run the task again",
        code="superseded",
    )


def encode_position(position: Position) -> str:
    """Encode a position or a cursor as JSON. Equal values give equal text, so a server can compare them."""
    return msgspec.json.encode(position, order="deterministic").decode()


def is_same_position(first: Position, second: Position) -> bool:
    """Tell whether a sink would store two positions as the same text. Unlike in Python, 1, 1.0 and true differ."""
    return encode_position(first) == encode_position(second)


def require_position(stored: Position, expected: Position) -> None:
    """Raise PositionMoved if another writer has committed the shard. Call it within the atomic step of a commit."""
    if not is_same_position(stored, expected):
        raise PositionMoved(stored)
