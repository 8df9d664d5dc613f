"""The same histories for values that the fixed set leaves out, to keep CI short.

Each source or event is paired with every value of the other parts. `COMBINATION_SEED` chooses other cases.
"""

import random
from collections.abc import Iterable, Mapping

import pytest

from tests.combinations import outside_source
from tests.combinations.cases import EVENTS, PARTS, RARE_EVENTS, Case
from tests.combinations.outcomes import ends_early
from tests.combinations.plan import MAX_EVENTS, SEED, cover_value, draw_cases
from tests.combinations.rounds import play_cases
from tests.node.running import install_plugins

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:Exception ignored in. <socket:pytest.PytestUnraisableExceptionWarning"),
]


def cover_parts(candidates: list[Case]) -> list[Case]:
    """Choose a few cases that have all values and events of the candidates."""

    def list_values(case: Case) -> set[tuple[str, object]]:
        return {*zip(PARTS, case, strict=False), *(("event", event) for event in case.events)}

    missing = set().union(*map(list_values, candidates))
    cases = []
    while missing:
        cases.append(max(candidates, key=lambda case: len(list_values(case) & missing)))
        missing -= list_values(cases[-1])
    return cases


def draw_running_cases(chance: random.Random, choices: Iterable[Mapping[str, str]]) -> list[Case]:
    return [case for fixed in choices for case in draw_cases(chance, fixed) if not ends_early(case)]


@pytest.mark.parametrize("source", ["csv-report", "http-post"])
def test_the_copy_of_a_source_equals_the_model(source: str, request: pytest.FixtureRequest) -> None:
    play_cases(cover_value("source", source), request)


def test_the_key_in_the_batches_of_an_outside_source_is_used(request: pytest.FixtureRequest) -> None:
    chance = random.Random(SEED)
    fixed = {"source": "outside", "mode": "incremental", "scope": "one-table", "key": "primary-key"}
    drawn = draw_running_cases(chance, [fixed | {"on_delete": "default"}] * 3)
    candidates = [
        case._replace(events=tuple(chance.sample(list(filter(case.allows_event, EVENTS)), MAX_EVENTS)))
        for case in drawn
    ]
    with install_plugins(outside_source.build_registry):
        play_cases(cover_parts(candidates), request)


@pytest.mark.parametrize("event", RARE_EVENTS)
def test_the_sink_equals_the_model_after_an_event(event: str, request: pytest.FixtureRequest) -> None:
    chance = random.Random(f"{event} {SEED}")
    drawn = draw_running_cases(chance, ({"source": source, "event": event} for source in (*PARTS["source"], "http")))
    play_cases(cover_parts([case._replace(events=(event,)) for case in drawn]), request)


def test_the_rows_of_merged_tables_equal_the_model(request: pytest.FixtureRequest) -> None:
    chance = random.Random(SEED)
    merge = {"route": "targets", "scope": "one-table"}
    drawn = draw_running_cases(chance, (merge | {"source": source} for source in ("postgresql", "sqlite")))
    candidates = [
        case._replace(events=tuple(chance.sample(list(filter(case.allows_event, EVENTS)), MAX_EVENTS)))
        for case in drawn
    ]
    play_cases(cover_parts(candidates), request)
