"""The same histories for a task with targets, in scopes or as one result, and for the source `python`.

The events happen to one target. A second one has the same keys and never changes, so its rows must stay as they are.
CI plays a few cases. `make chaos` plays one for each pair of `targets` or `python` with another value or an event.
"""

import pytest

from tests.combinations.cases import Case
from tests.combinations.plan import cover_value
from tests.combinations.rounds import play_cases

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


@pytest.mark.core
def test_the_rows_of_each_target_equal_the_model(request: pytest.FixtureRequest) -> None:
    play_cases([*map(Case.parse, _CASES)], request)


@pytest.mark.campaign
@pytest.mark.parametrize(("part", "value"), [("route", "targets"), ("route", "one-result"), ("source", "python")])
def test_the_sink_equals_the_model_for_each_pair(part: str, value: str, request: pytest.FixtureRequest) -> None:
    play_cases(cover_value(part, value), request)
