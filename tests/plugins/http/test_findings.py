"""The tasks of a process reuse the search for further pages, and still read each list to its end."""

import pytest
from aiohttp import web

from collect_node.plugin import CollectContext, CollectRequest, ShardPlan
from tests.plugins.http_server import FakeApi, Handler, serve_api

PAGE_SIZE = 30


def serve_lists(parameter: str, past_end: str, first_page: int = 1) -> Handler:
    """Answer `/lists/N` with a page of N rows, and with no sign of further pages."""

    async def answer(request: web.Request) -> web.Response:
        rows = [{"id": number} for number in range(int(request.url.name))]
        start = int(request.query.get(parameter, 0))
        if parameter == "page":
            start = max(start - first_page, 0) * PAGE_SIZE
        if start >= len(rows):
            if past_end == "missing":
                raise web.HTTPNotFound
            start = {"empty": start, "first": 0, "last": len(rows) - PAGE_SIZE}[past_end]
        return web.json_response(rows[start : start + PAGE_SIZE])

    return answer


async def read_list(api: FakeApi, length: int, name: str = "lists") -> tuple[int, str]:
    """Check that a task reads the whole list. Return the number of its requests, and its note."""
    api.requests.clear()
    source = await api.make_source(url=api.build_url(f"/{name}/{length}"))
    context = CollectContext(request=CollectRequest(task="t", run="r"), shard=ShardPlan(key="0"))
    assert [row["id"] async for batch in source.collect(context) for row in batch.records] == list(range(length))
    return len(api.requests), source.describe_choices()


async def test_two_requests_confirm_that_an_endpoint_has_no_pages() -> None:
    async with serve_api() as api:
        api.shared = {}
        api.handler = serve_lists("unknown", "empty")
        requests, note = await read_list(api, 30)
        assert requests == 5
        assert await read_list(api, 30) == (3, note)
        assert await read_list(api, 30, "others") == (5, note)
        assert (await read_list(api, 20))[0] == 5


async def test_the_proven_parameter_is_tried_first() -> None:
    async with serve_api() as api:
        api.shared = {}
        api.handler = serve_lists("skip", "empty")
        await read_list(api, 40)
        await read_list(api, 50)
        assert {name for request in api.requests for name in request.query} == {"skip"}


@pytest.mark.costly
@pytest.mark.parametrize("past_end", ["empty", "missing", "first", "last"])
@pytest.mark.parametrize(("parameter", "first_page"), [("page", 1), ("page", 0), ("offset", 1), ("skip", 1)])
async def test_lists_of_one_page_do_not_hide_the_pages_of_a_longer_one(
    parameter: str, past_end: str, first_page: int
) -> None:
    async with serve_api() as api:
        api.shared = {}
        api.handler = serve_lists(parameter, past_end, first_page)
        for length in (30, 30, 30, 60, 30, 90):
            await read_list(api, length)
