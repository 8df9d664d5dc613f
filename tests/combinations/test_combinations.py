"""Plays the cases of each sink. See the docstring of this package.

`COMBINATION="jsonl full ..."` plays only that case, as a failure prints it; a semicolon separates several cases.
`COMBINATION_ROUNDS=3` draws that many rounds of other cases for each sink, from `COMBINATION_SEED`.
"""

import itertools
import operator
import os

import pytest

from tests.combinations.cases import EVENTS, PARTS, Case
from tests.combinations.outcomes import REFUSALS, STOPS, ends_early, find_refusal
from tests.combinations.plan import ROUNDS, SEED, explore_cases, plan_cases
from tests.combinations.rounds import MAX_CASES, play_cases

pytestmark = [pytest.mark.costly, pytest.mark.core]

CHOSEN = os.environ.get("COMBINATION", "")


def choose_cases(sink: str) -> list[Case]:
    if CHOSEN:
        return [*map(Case.parse, CHOSEN.split(";"))]
    if ROUNDS:
        return explore_cases(sink, SEED, ROUNDS * MAX_CASES)
    return [case for case in plan_cases() if case.sink == sink]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Exception ignored in. <socket:pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("sink", [Case.parse(CHOSEN).sink] if CHOSEN else PARTS["sink"])
def test_the_sink_equals_the_model(sink: str, request: pytest.FixtureRequest) -> None:
    play_cases(choose_cases(sink), request)


def test_the_fixed_cases_cover_every_pair_of_values() -> None:
    """A pair counts only if it is in a case that runs, unless no such case can have it."""
    possible = filter(Case.is_possible, (Case._make([*values, ()]) for values in itertools.product(*PARTS.values())))
    running = [case for case in possible if not ends_early(case)]
    fixed = [case for case in plan_cases() if not ends_early(case)]
    for first, second in itertools.combinations(PARTS, 2):
        get_pair = operator.attrgetter(first, second)
        assert {*map(get_pair, running)} == {*map(get_pair, fixed)}
    for event in EVENTS:
        allowing = [case for case in running if case.allows_event(event)]
        having = [case for case in fixed if event in case.events]
        for get_value in map(operator.attrgetter, PARTS):
            assert {*map(get_value, allowing)} == {*map(get_value, having)}, event
    for part, values in PARTS.items():
        assert {getattr(case, part) for case in fixed} == {*values}


def test_each_refusal_and_each_stop_has_a_case() -> None:
    cases = plan_cases()
    assert all(case.is_possible() and all(map(case.allows_event, case.events)) for case in cases)
    for refusal in REFUSALS:
        assert any(find_refusal(case) is refusal for case in cases), refusal.reason
    for stop in STOPS:
        assert any(stop.is_reached(case) for case in cases), stop.reason
