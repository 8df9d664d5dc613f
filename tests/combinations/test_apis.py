"""The same histories for the source `http`. With the scope "all-tables", the table is an endpoint in `[streams]`.

CI plays a few cases. `make chaos` plays one for each pair of `http` with another value or an event.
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
    "http incremental all-tables direct primary-key mask postgresql our-table default add_column edit_task",
    "http full all-tables direct other-key rename sqlite user-table delete truncate rename_table",
    "http incremental all-tables targets transformed-key filter sqlite our-table default add_bad_input",
    "http incremental one-table site no-key mask postgresql our-table default rename_column",
    "http incremental one-table direct other-key none sqlite user-table keep drop_column repair",
)


@pytest.mark.core
def test_the_copy_of_an_api_equals_the_model(request: pytest.FixtureRequest) -> None:
    play_cases([*map(Case.parse, _CASES)], request)


@pytest.mark.campaign
def test_the_copy_of_an_api_equals_the_model_for_each_pair(request: pytest.FixtureRequest) -> None:
    play_cases(cover_value("source", "http"), request)
