"""A date in `incremental.start` loses no row of its first day, however the API writes its times."""

from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from aiohttp import web

from collect_node.plugin import Since
from tests.plugins.http_server import FakeApi, respond_with, serve_api

FIRST_RUN = {"mode": "incremental", "since": Since("at", "2023-11-02T00:00:00Z", inclusive=True, keyed=True)}
PARAMS = {"since": "{since}", "page": "{page}"}
WANTED = list(range(4, 16))


@pytest.fixture
async def api() -> AsyncIterator[FakeApi]:
    async with serve_api() as server:
        yield server


def serve_times(api: FakeApi, layout: str) -> None:
    """Serve four rows a day from 1 November on, three to a page. The API compares times as text."""
    first = datetime(2023, 11, 1, 1, tzinfo=UTC)
    rows = [{"id": number, "at": f"{first + timedelta(hours=6 * number):{layout}}"} for number in range(16)]

    async def answer(request: web.Request) -> web.Response:
        query = request.query
        selected = [row for row in rows if query["since"] <= str(row["at"]) < query.get("until", "z")]
        end = 3 * int(query["page"])
        return web.json_response(selected[end - 3 : end])

    api.handler = answer


@pytest.mark.parametrize("layout", ["%Y-%m-%d %H:%M:%S", "%Y-%m-%dT%H:%M:%S", "%Y-%m-%d"])
@pytest.mark.parametrize("options", [{"params": PARAMS}, {"params": {**PARAMS, "until": "{until}"}, "window": "7d"}])
async def test_the_first_day_is_read_also_after_a_resume(api: FakeApi, layout: str, options: dict[str, Any]) -> None:
    serve_times(api, layout)
    batches = await api.collect_batches(request=FIRST_RUN, **options)
    assert [record["id"] for batch in batches for record in batch.records] == WANTED

    resumed = await api.collect_batches(request=FIRST_RUN, resume=batches[0].end, **options)
    assert [record["id"] for batch in resumed for record in batch.records] == WANTED[3:]
    assert await api.collect_ids(request=FIRST_RUN, resume=resumed[0].end, **options) == WANTED[6:]
    assert api.warnings == []


async def test_standard_times_cost_no_further_request(api: FakeApi) -> None:
    serve_times(api, "%Y-%m-%dT%H:%M:%S.000Z")
    assert await api.collect_ids(request=FIRST_RUN, params=PARAMS) == WANTED
    assert [request.query["page"] for request in api.requests] == ["1", "2", "3", "4", "5"]


@pytest.mark.parametrize("keyed", [True, False])
async def test_a_row_without_a_time_is_copied_again_only_by_key(api: FakeApi, keyed: bool) -> None:
    api.handler = respond_with(lambda: web.json_response([{"id": 1}, {"id": 2, "at": "2024-01-01T00:00:00Z"}]))
    request = {"mode": "incremental", "since": Since("at", "2023-11-02T00:00:00Z", keyed=keyed)}
    (batch,) = await api.collect_batches(request=request)
    assert [row["id"] for row in batch.records] == ([1, 2] if keyed else [2])
    assert [drop.reason for drop in batch.dropped] == ([] if keyed else ["no value in 'at'"])
