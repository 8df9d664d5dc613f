"""An incremental run sends `{since}` in a form that lets the API leave out no new row."""

from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta

import pytest
from aiohttp import web

from collect_node.plugin import Record
from tests.plugins.http.incremental_runs import Runs
from tests.plugins.http_server import serve_api

pytestmark = pytest.mark.costly
FIRST = datetime(2023, 5, 21, 9, tzinfo=UTC)


@pytest.fixture
async def runs() -> AsyncIterator[Runs]:
    async with serve_api() as api:
        yield Runs(api)


@pytest.mark.parametrize("keeps_state", [True, False])
@pytest.mark.parametrize(
    "layout",
    ["%d.%m.%Y", "%d.%m.%Y %H:%M", "%m/%d/%Y %I:%M:%S %p", "%a, %d %b %Y %H:%M:%S GMT", "%d/%b/%Y:%H:%M:%S %z"],
)
async def test_an_api_gets_its_own_layout(runs: Runs, layout: str, keeps_state: bool) -> None:
    """It answers any other form with its two oldest rows, which a run used to drop without a word."""

    def selects(request: web.Request, row: Record) -> bool:
        since = request.query.get("since")
        try:
            return since is None or datetime.strptime(row["at"], layout) >= datetime.strptime(since, layout)  # noqa: DTZ007
        except ValueError:
            return bool(row["id"] < 2)

    runs.selects = selects
    runs.page_size = 99
    for count in (3, 5, 6):
        runs.rows = [{"id": day, "at": f"{FIRST + timedelta(days=day):{layout}}"} for day in range(count)]
        await runs.run()
        assert sorted(row["id"] for row in runs.stored) == list(range(count))
        if not keeps_state:
            runs.state.clear()
    assert len(runs.list_bounds()) == (1 if keeps_state else 2)


@pytest.mark.parametrize(
    ("at", "since", "sent"),
    [
        ("1970-01-02 00:00:00", "{since:epoch}", "36000"),
        ("1970-01-02T00:00:00Z", "{since:epoch}", "86400"),
        ("1970-01-02T00:00:00-05:00", "{since:%d %H}", "01 15"),
        ("1970-01-02T00:00:00Z", "{since:%d %H}", "02 00"),
        ("1970-01-02 00:00:00", "{since:%d %H}", "02 00"),
        ("1970-01-02 00:00:00", "{since}", "1970-01-02 00:00:00"),
    ],
)
async def test_only_a_time_in_an_unknown_zone_is_sent_early(runs: Runs, at: str, since: str, sent: str) -> None:
    runs.selects = lambda _request, _row: True
    runs.options = {"params": {"since": since}}
    runs.rows = [{"id": 1, "at": at}]
    assert [await runs.run(), await runs.run()] == [runs.rows, []]
    assert runs.list_bounds() == [sent]
