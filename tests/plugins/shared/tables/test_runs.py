"""`runs` agrees with the functions `decide_as_...`, which state the decision of each sink."""

import itertools
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from collect_node._data import ordering
from collect_node._plugin.runs import Publication, decide_publication, select_published_runs
from collect_node.plugin import RunSummary

IDS = [
    "0-submit",
    "20240101T000000Z",
    "20240101T000000Z-000001-run-ab",
    "20240102T000000Z",
    "20250101T000000Z",
]
RUNS = [
    RunSummary(task="t", run=run, generation=generation, complete=complete, replaces=replaces)
    for run, generation, complete, replaces in itertools.product(IDS, range(3), (False, True), (False, True))
]
PREVIOUS = [None, *itertools.product(range(3), IDS)]


def rank(generation: int, run: str) -> tuple[int, Any, str]:
    return (generation, ordering.to_sort_key(run), run)


def decide_as_files(markers: list[RunSummary]) -> tuple[Any, ...]:
    runs = sorted(markers, key=lambda marker: rank(marker.generation, marker.run))
    done = [marker.generation for marker in runs if marker.complete]
    if done:
        runs = [marker for marker in runs if marker.generation == done[-1]]
    last = max((index for index, run in enumerate(runs) if run.replaces and run.complete), default=None)
    if last is not None:
        runs = [runs[last], *(run for run in runs[last + 1 :] if not run.replaces)]
    elif done:
        runs = [run for run in runs if not run.replaces]
    else:
        runs = runs[max((index for index, run in enumerate(runs) if run.replaces), default=0) :]
    if not runs:
        return ([], 0, False, None)
    floor = None
    if last is not None:
        floor = rank(runs[0].generation, runs[0].run)
    elif done:
        floor = (done[-1], (-1,), "")
    return ([run.run for run in runs], runs[-1].generation, all(run.complete for run in runs), floor)


def decide_as_sql(run: RunSummary, before: tuple[int, str] | None) -> Publication:
    mine = (run.generation, run.run)
    if before is not None and rank(*before) > rank(*mine):
        return Publication.LATE
    newer = before is not None and before[0] < run.generation
    replaces = (run.replaces or newer) and before != mine
    if replaces and before is not None and not run.complete:
        return Publication.DEFER
    return Publication.REPLACE if replaces else Publication.APPEND


def decide_as_mongodb(run: RunSummary, before: tuple[int, str] | None) -> bool | None:
    """Return whether the run replaces the collection, or None if it is not published now."""
    replaces = run.replaces or (before is not None and before[0] < run.generation)
    if replaces and before is not None and (not run.complete or before > (run.generation, run.run)):
        return None
    return replaces


@pytest.mark.costly
@given(st.lists(st.sampled_from(RUNS), unique_by=lambda run: run.run))
def test_the_result_is_that_of_the_file_sinks(runs: list[RunSummary]) -> None:
    assert select_published_runs(runs) == decide_as_files(runs)


def test_each_three_runs_give_the_result_of_the_file_sinks() -> None:
    for runs in itertools.product(*([run for run in RUNS if run.run == name] for name in IDS[:3])):
        assert select_published_runs(reversed(runs)) == decide_as_files(list(runs))


def test_each_publication_is_that_of_the_sql_sink() -> None:
    for run, previous in itertools.product(RUNS, PREVIOUS):
        assert decide_publication(run, previous) == decide_as_sql(run, previous), (run, previous)


def test_each_publication_is_that_of_the_mongodb_sink() -> None:
    """That sink looks only at other runs, and still appends a late run that replaces nothing."""
    for run, previous in itertools.product(RUNS, PREVIOUS):
        if previous is None or previous[1] != run.run:
            expected = {
                Publication.APPEND: False,
                Publication.REPLACE: True,
                Publication.DEFER: None,
                Publication.LATE: None if run.replaces else False,
            }
            assert decide_as_mongodb(run, previous) == expected[decide_publication(run, previous)]
