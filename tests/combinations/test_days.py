"""Each write mode meets each sink, each transform and each event of a second day.

A job takes ten commands, so CI plays one short history. `make chaos` plays all. `COMBINATION_SEED` chooses other
transforms, and another order of the events.
"""

import random

import pytest

from tests.combinations.days import EVENTS, SINKS, TRANSFORMS, WRITES, Days, Job
from tests.combinations.plan import SEED

pytestmark = pytest.mark.slow

JOBS = [
    Job(write, [*TRANSFORMS][(row + column + SEED) % len(TRANSFORMS)], sink)
    for row, sink in enumerate(SINKS)
    for column, write in enumerate(WRITES)
]


@pytest.mark.core
def test_an_incremental_append_stores_each_row_once(request: pytest.FixtureRequest) -> None:
    Days(Job("cursor-append", "mask", "sqlite"), request.getfixturevalue).play(["add_table", "lose_state"])


@pytest.mark.parametrize("sink", ["postgresql", "sqlalchemy", "mongodb", "clickhouse"])
def test_an_upsert_goes_on_after_a_failed_refresh(sink: str, request: pytest.FixtureRequest) -> None:
    Days(Job("cursor-upsert", "none", sink), request.getfixturevalue).play(["add_table", "fail_refresh"])


@pytest.mark.campaign
@pytest.mark.parametrize("job", JOBS, ids="_".join)
def test_the_sink_equals_the_model_on_each_day(job: Job, request: pytest.FixtureRequest) -> None:
    events = random.Random(f"{job} {SEED}").sample(EVENTS, len(EVENTS)) if SEED != 1 else [*EVENTS]
    Days(job, request.getfixturevalue).play(events)
