"""The same histories for a task with targets, in scopes or as one result, and for the source `python`.

The events happen to one target. A second one has the same keys and never changes, so its rows must stay as they are.
CI plays a few cases. `make chaos` plays one for each pair of `targets` or `python` with another value or an event.
"""

import random

import pytest

from tests.combinations.cases import EVENTS, Case
from tests.combinations.outcomes import ends_early
from tests.combinations.plan import add_events, draw_cases, list_pairs
from tests.combinations.test_combinations import SEED, play_cases

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:Exception ignored in. <socket:pytest.PytestUnraisableExceptionWarning"),
]

_CASES = (
    "python incremental one-table direct transformed-key filter sqlite our-table default",
    "python incremental one-table targets no-key mask sqlite our-table default add_column",
    "postgresql incremental all-tables targets primary-key filter postgresql our-table default edit_task",
    "jsonl full one-table targets other-key rename postgresql user-table delete truncate",
    "sqlite full one-table one-result primary-key mask mongodb our-table delete add_column edit_task",
    "postgresql full one-table one-result primary-key keep postgresql user-table default",
    "jsonl full one-table one-result no-key filter postgresql our-table default add_bad_input replay",
)


def cover_value(part: str, value: str) -> list[Case]:
    """Choose cases that pair this value with each other one."""
    chance = random.Random(f"{value} {SEED}")
    drawn = [case for _ in range(10) for case in draw_cases(chance, {part: value}) if not ends_early(case)]
    with_events = (case._replace(events=tuple(filter(case.allows_event, EVENTS))) for case in drawn)
    missing = {pair for case in with_events for pair in list_pairs(case) if (part, value) in pair}
    cases = []
    while missing:
        candidates = [add_events(case, missing) for case in drawn]
        cases.append(max(candidates, key=lambda case: len(list_pairs(case) & missing)))
        missing -= list_pairs(cases[-1])
    return cases


@pytest.mark.core
def test_the_rows_of_each_target_equal_the_model(request: pytest.FixtureRequest) -> None:
    play_cases([*map(Case.parse, _CASES)], request)


@pytest.mark.campaign
@pytest.mark.parametrize(("part", "value"), [("route", "targets"), ("route", "one-result"), ("source", "python")])
def test_the_sink_equals_the_model_for_each_pair(part: str, value: str, request: pytest.FixtureRequest) -> None:
    play_cases(cover_value(part, value), request)
