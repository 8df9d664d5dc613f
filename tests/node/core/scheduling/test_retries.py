"""Which failures are retried without end."""

from typing import Any

import pytest

from collect_node.schema.spec import Retry
from tests.node.core.harness import CoreHarness, make_spec

CONTINUOUS: dict[str, Any] = {"source": {"plugin": "solo", "idle_timeout": "never"}, "mode": "incremental"}
OUTAGE: dict[str, Any] = {"error": "down", "code": "unreachable", "position": 5}
ENDLESS = 20


@pytest.fixture
def harness() -> CoreHarness:
    harness = CoreHarness()
    harness.set_members()
    return harness


def count_attempts(harness: CoreHarness, failure: dict[str, Any], *, seconds: float = 301) -> int:
    """Fail each attempt, until none follows within the time."""
    for attempt in range(1, ENDLESS + 1):
        harness.end_job(harness.only_job("solo"), "failed", **failure)
        harness.advance(seconds, pace=seconds)
        if not harness.jobs:
            return attempt
    return ENDLESS


@pytest.mark.parametrize(
    ("spec", "failure", "attempts"),
    [
        ({}, {}, ENDLESS),
        ({}, {"code": "http-503", "give_up_after": 60.0}, ENDLESS),
        ({"retry": {"max_delay": 2}}, {}, ENDLESS),
        ({"retry": {"attempts": 9}}, {}, 9),
        ({"source": {"plugin": "solo"}}, {}, 9),
        ({}, {"position": None}, 9),
        ({}, {"code": "error"}, 9),
        ({}, {"code": "server", "retryable": False}, 1),
    ],
)
def test_only_a_continuous_task_that_has_worked_outlasts_an_outage(
    harness: CoreHarness, spec: dict[str, Any], failure: dict[str, Any], attempts: int
) -> None:
    harness.submit(make_spec(**CONTINUOUS | spec))
    assert count_attempts(harness, OUTAGE | failure) == attempts


def test_the_limit_of_the_mesh_applies(harness: CoreHarness) -> None:
    harness.core.scheduler.default_retry = Retry(attempts=3)
    harness.submit(make_spec(**CONTINUOUS))
    assert count_attempts(harness, OUTAGE) == 3


def test_an_outage_keeps_the_delay_short_and_uses_up_no_attempts(harness: CoreHarness) -> None:
    harness.submit(make_spec(**CONTINUOUS))
    assert count_attempts(harness, OUTAGE, seconds=33) == ENDLESS
    assert count_attempts(harness, OUTAGE | {"code": "error"}) == 9


@pytest.mark.parametrize(("steps", "is_retried"), [((5, 6, 7), False), ((5, 1, 1), False), ((5, 6, 8), True)])
def test_opening_a_log_is_no_progress(harness: CoreHarness, steps: tuple[int, ...], *, is_retried: bool) -> None:
    harness.submit(make_spec(**CONTINUOUS, retry={"attempts": 3}))
    for at, step in enumerate(steps):
        harness.end_job(harness.only_job("solo"), "failed", **OUTAGE | {"position": {"log": 1, "step": step, "at": at}})
        harness.advance(10, pace=10)
    assert bool(harness.jobs) == is_retried
