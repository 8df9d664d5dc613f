"""Incremental runs of an API get new rows at the cursor and late rows below it, and no row twice."""

import random
import time
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from collect_node.plugin import Permanent
from plugins.http import known_rows
from tests.plugins.http.incremental_runs import Runs
from tests.plugins.http_server import serve_api

pytestmark = pytest.mark.costly
SPELLINGS = {
    "timestamp": lambda step: f"{datetime(2023, 5, 1, 9, tzinfo=UTC) + timedelta(minutes=step):%FT%TZ}",
    "date": lambda step: f"{datetime(2023, 5, 1, tzinfo=UTC) + timedelta(days=step):%F}",
    "milliseconds": lambda step: 1_690_000_000_000 + step * 60_000,
    "number": lambda step: 500 + step,  # the API compares them as text, so they keep their length
    "text": lambda step: f"v{step:03}",
}
AT = SPELLINGS["timestamp"]


@pytest.fixture
async def runs() -> AsyncIterator[Runs]:
    async with serve_api() as api:
        yield Runs(api)


@pytest.mark.parametrize("sink", ["append", "webhook", "table"])
@pytest.mark.parametrize("spelling", SPELLINGS)
@pytest.mark.parametrize("seed", range(2))
async def test_each_row_arrives_once_although_runs_are_interrupted(
    runs: Runs, sink: str, spelling: str, seed: int
) -> None:
    chance = random.Random(f"{sink} {spelling} {seed}")
    runs.sink = sink
    runs.descends = bool(seed)
    runs.excludes_since = spelling != "text" and chance.random() < 0.5
    name = chance.choice(["id", "ticket"])
    step = 0
    for _ in range(5):
        for _ in range(chance.randrange(1, 6)):
            step += chance.random() < 0.3
            runs.rows.append({name: len(runs.rows), "at": SPELLINGS[spelling](step)})
        await runs.run(interrupts_after=chance.choice([None, 1, 2]))
        assert await runs.run() == []

    numbers = [row[name] for row in runs.stored]
    assert sorted(set(numbers) if sink == "table" else numbers) == list(range(len(runs.rows)))


@pytest.mark.parametrize("spelling", ["timestamp", "date", "milliseconds", "number"])
async def test_a_table_gets_a_late_row_even_a_day_later(runs: Runs, spelling: str) -> None:
    spell = SPELLINGS[spelling]
    runs.sink = "table"
    runs.rows = [{"id": 1, "at": spell(0)}, {"id": 3, "at": spell(9)}]
    await runs.run()
    runs.rows.append({"id": 2, "at": spell(8)})
    runs.now += 86_400
    assert 2 in [row["id"] for row in await runs.run()]

    assert await runs.run() == []
    assert runs.list_bounds() == [str(spell(9))]  # the overlap has settled


async def test_the_overlap_is_read_until_it_has_settled(runs: Runs) -> None:
    runs.sink = "table"
    runs.rows = [{"id": 1, "at": AT(7)}, {"id": 2, "at": AT(9)}]
    await runs.run()
    low = "2023-05-01T09:03:59Z"  # a second before the overlap
    for seconds, bound in ((299, low), (2, low), (0, AT(9))):
        runs.now += seconds
        assert await runs.run() == []
        assert runs.list_bounds() == [bound]


@pytest.mark.parametrize(("sink", "has_lag"), [("append", False), ("webhook", False), ("table", True)])
async def test_other_sinks_and_a_lag_of_zero_have_no_overlap(runs: Runs, sink: str, has_lag: bool) -> None:
    runs.sink = sink
    runs.has_lag = has_lag
    runs.rows = [{"id": 2, "at": AT(9)}]
    await runs.run()
    runs.rows.append({"id": 1, "at": AT(8)})
    assert await runs.run() == []
    assert runs.list_bounds() == [AT(9)]


async def test_the_overlap_ends_at_the_start_of_the_task(runs: Runs) -> None:
    runs.sink = "table"
    runs.start = AT(8)
    runs.rows = [{"id": 1, "at": AT(7)}, {"id": 2, "at": AT(9)}]
    assert [await runs.run(), await runs.run()] == [runs.rows[1:], []]
    assert runs.list_bounds() == [AT(8)]


async def test_a_late_row_does_not_replace_a_newer_one_with_its_key(runs: Runs) -> None:
    runs.sink = "table"
    runs.rows = [{"id": 1, "at": AT(9)}]
    await runs.run()
    runs.rows.append({"id": 1, "at": AT(8)})
    assert [row["at"] for row in await runs.run()] == [AT(8), AT(9)]


async def test_the_overlap_brings_only_late_rows_and_no_edits(runs: Runs) -> None:
    runs.sink = "table"
    runs.rows = [{"id": 1, "at": AT(8), "views": 1}, {"id": 2, "at": AT(9)}]
    await runs.run()
    runs.rows[0] = {"id": 1, "at": AT(8), "views": 2}
    assert await runs.run() == []


async def test_a_row_that_is_changed_back_is_written_again(runs: Runs) -> None:
    runs.sink = "table"
    for state in ("open", "closed", "open"):
        runs.rows = [{"id": 1, "at": "2023-05-01", "state": state}]
        assert await runs.run() == runs.rows


@pytest.mark.parametrize("excludes_since", [False, True])
async def test_a_cursor_without_notes_stores_no_row_again(runs: Runs, excludes_since: bool) -> None:
    runs.excludes_since = excludes_since
    runs.rows = [{"id": 1, "at": AT(1)}]
    runs.cursor = AT(1)
    assert [await runs.run(), await runs.run()] == [[], []]
    for number in (2, 3):
        runs.rows.append({"id": number, "at": AT(1 + excludes_since)})
        assert await runs.run() == runs.rows[-1:]


@pytest.mark.parametrize("name", ["id", "ticket"])
async def test_a_field_that_always_differs_makes_no_row_new(runs: Runs, name: str) -> None:
    for views in range(3):
        runs.rows = [{name: number, "at": AT(1), "views": views} for number in range(5)]
        await runs.run()
    assert len(runs.stored) == 5


async def test_equal_rows_are_counted(runs: Runs) -> None:
    for count in (2, 2, 3, 3):
        runs.rows = [{"at": AT(1)}] * count
        await runs.run()
        assert len(runs.stored) == count


async def test_an_added_field_with_the_time_of_the_run_makes_no_row_new(runs: Runs) -> None:
    runs.sink = "webhook"
    runs.options = {"add_fields": {"loaded": "{now}"}}
    runs.rows = [{"id": 1, "at": AT(1)}]
    await runs.run()
    runs.now += 60
    assert await runs.run() == []


async def test_a_future_row_goes_to_a_webhook_once(runs: Runs) -> None:
    runs.sink = "webhook"
    runs.rows = [{"id": 1, "at": AT(1)}, {"id": 2, "at": "2999-01-01T00:00:00Z"}]
    assert [await runs.run(), await runs.run()] == [runs.rows, []]


async def test_too_many_rows_at_the_cursor_are_a_gap_only_if_they_become_more(
    runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(known_rows, "MAX_NOTED_ROWS", 4)
    runs.rows = [{"id": number, "at": AT(1)} for number in range(6)]
    await runs.run()
    assert [await runs.run(), runs.api.warnings] == [[], []]

    runs.rows.append({"id": 6, "at": AT(1)})
    assert [await runs.run(), await runs.run()] == [[], []]
    (gap,) = runs.api.warnings
    assert "1 new row may be missing" in gap


async def test_an_overlap_that_fills_the_only_page_stops_no_progress(runs: Runs) -> None:
    runs.sink = "table"
    runs.page_size = 20
    runs.has_links = False
    rows: list[dict[str, Any]] = [{"id": number, "at": 100 + number} for number in range(50)]
    runs.rows = rows
    for _ in range(3):
        await runs.run()
    assert {row["id"] for row in runs.stored} == set(range(50))


async def test_a_counter_that_rows_share_loses_none_behind_an_exclusive_bound(runs: Runs) -> None:
    runs.excludes_since = True
    for number, value in enumerate([1, 2, 2]):
        runs.rows.append({"id": number, "at": value})
        await runs.run()
    assert runs.stored == runs.rows


@pytest.mark.parametrize("sink", ["append", "table"])
@pytest.mark.parametrize(("zone", "hours"), [(None, 30), ("UTC", 3), ("Asia/Shanghai", 3), ("America/Los_Angeles", 3)])
async def test_a_local_time_in_the_future_hides_no_row(runs: Runs, sink: str, zone: str | None, hours: int) -> None:
    def add_row(seconds: float) -> None:
        moment = datetime.fromtimestamp(time.time() + seconds, ZoneInfo(zone or "UTC"))
        runs.rows.append({"id": len(runs.rows), "at": f"{moment:%Y-%m-%d %H:%M:%S}"})

    runs.sink = sink
    runs.options = {"timezone": zone} if zone else {}
    runs.now = time.time()
    add_row(-9000)
    add_row(hours * 3600)
    await runs.run()
    add_row(-60)
    assert runs.rows[2] in await runs.run()


@pytest.mark.parametrize("excludes_since", [False, True])
@pytest.mark.parametrize("spelling", ["timestamp", "milliseconds"])
async def test_a_row_that_is_exactly_five_minutes_late_arrives(runs: Runs, spelling: str, excludes_since: bool) -> None:
    spell = SPELLINGS[spelling]
    runs.sink = "table"
    runs.excludes_since = excludes_since
    runs.rows = [{"id": 1, "at": spell(0)}, {"id": 2, "at": spell(9)}]
    await runs.run()
    assert await runs.run() == []

    runs.rows.append({"id": 3, "at": spell(4)})
    assert 3 in [row["id"] for row in await runs.run()]
    assert await runs.run() == []


@pytest.mark.parametrize("excludes_since", [False, True])
@pytest.mark.parametrize("sink", ["append", "table"])
async def test_a_stated_limit_without_pages_cuts_no_rows_off(runs: Runs, sink: str, excludes_since: bool) -> None:
    runs.sink = sink
    runs.excludes_since = excludes_since
    runs.has_links = False
    runs.options["params"] = {"since": "{since}", "limit": runs.page_size}
    for added in (3, 8, 0, 1):
        runs.rows += [{"id": step, "at": AT(step)} for step in range(len(runs.rows), len(runs.rows) + added)]
        await runs.run()
        assert runs.stored == runs.rows


async def test_the_newest_rows_within_a_stated_limit_must_reach_the_cursor(runs: Runs) -> None:
    runs.descends = True
    runs.has_links = False
    runs.options["params"] = {"since": "{since}", "limit": runs.page_size}
    for steps in ([0], [1, 2]):
        runs.rows += [{"id": step, "at": AT(step)} for step in steps]
        assert len(await runs.run()) == len(steps)

    runs.rows += [{"id": step, "at": AT(step)} for step in range(3, 7)]
    with pytest.raises(Permanent, match=r"only the 3 newest rows.*missing-pages"):
        await runs.run()
