"""A Unix time in the future does not become the cursor, and a large id is not held back."""

import time
from collections.abc import AsyncIterator

import pytest

from collect_node.plugin import Permanent
from plugins.http.unix_times import UnixTimes
from tests.plugins.http.incremental_runs import Runs
from tests.plugins.http_server import serve_api

pytestmark = pytest.mark.costly
DAY = 86_400


@pytest.fixture
async def runs() -> AsyncIterator[Runs]:
    async with serve_api() as api:
        runs = Runs(api)
        runs.now = int(time.time())  # as in the header `Date`
        runs.selects = lambda request, row: row["at"] >= float(request.query.get("since") or 0)
        yield runs


async def add_and_run(runs: Runs, *values: float) -> list[int]:
    runs.rows += [{"id": number, "at": value} for number, value in enumerate(values, len(runs.rows))]
    return sorted(row["id"] for row in await runs.run())


@pytest.mark.parametrize("sink", ["append", "table"])
@pytest.mark.parametrize("units", [1, 1000, 10**6])
@pytest.mark.parametrize("ahead", [30 * DAY, 300 * 365 * DAY])
async def test_another_row_shows_that_a_number_is_a_time(runs: Runs, sink: str, units: int, ahead: int) -> None:
    runs.sink = sink
    first = await add_and_run(runs, (runs.now - DAY) * units, (runs.now + ahead) * units)
    assert first == ([0] if sink == "append" else [0, 1])
    assert await add_and_run(runs, (runs.now - 60) * units) == [2]


async def test_the_cursor_shows_that_a_number_is_a_time(runs: Runs) -> None:
    runs.cursor = runs.now - DAY
    assert await add_and_run(runs, runs.now + 30 * DAY) == []
    assert await add_and_run(runs, runs.now - 60) == [1]


async def test_the_format_of_since_shows_that_a_number_is_a_time(runs: Runs) -> None:
    runs.options["params"] = {"since": "{since:epoch}"}
    assert await add_and_run(runs, runs.now + 30 * DAY) == []
    assert await add_and_run(runs, runs.now - 60) == [1]


async def test_evidence_on_a_later_page_stops_the_run_until_the_layout_is_stated(runs: Runs) -> None:
    runs.descends = True
    runs.page_size = 1
    with pytest.raises(Permanent, match=r"formats.*future-cursor"):
        await add_and_run(runs, runs.now - DAY, runs.now + 30 * DAY)
    runs.options["formats"] = {"at": "epoch"}
    assert await add_and_run(runs) == [0]
    assert await add_and_run(runs, runs.now - 60) == [2]


async def test_a_stored_cursor_in_the_future_stops_the_run(runs: Runs) -> None:
    runs.selects = lambda *_: True
    runs.cursor = runs.now + 30 * DAY
    with pytest.raises(Permanent, match="lies ahead of the API's clock"):
        await add_and_run(runs, runs.now - 60)


@pytest.mark.parametrize("first", [5, 1_200_000_000, 3_500_000_000])
async def test_large_numbers_without_evidence_arrive(runs: Runs, first: int) -> None:
    assert await add_and_run(runs, first, 3_600_000_000) == [0, 1]
    assert await add_and_run(runs, 3_700_000_000, 10**15) == [2, 3]


@pytest.mark.parametrize(
    ("field", "is_time"),
    [("id", False), ("order_id", False), ("eventID", False), ("meta.seqNo", False), ("paid", True), ("id_time", True)],
)
def test_ids_may_pass_the_clock(field: str, is_time: bool) -> None:
    now = 1_800_000_000
    times = UnixTimes(field, None, is_stated=False, now=now)
    times.learn_values([now - 5])
    assert [times.is_ahead(now + ahead, now) for ahead in (5, 30 * DAY)] == [is_time, is_time]
