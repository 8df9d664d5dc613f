"""Where the pages of an API begin, and that pages which end too early fail the run."""

from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest
from aiohttp import web

from collect_node.plugin import Permanent
from tests.plugins.http_server import ITEMS, FakeApi, serve_api

IDS = [item["id"] for item in ITEMS]
BY_CURSOR: dict[str, Any] = {"records": "items", "params": {"at": "{cursor:0}"}, "next": "next"}


@pytest.fixture
async def api() -> AsyncIterator[FakeApi]:
    async with serve_api() as server:
        yield server


def serve_pages(api: FakeApi, document: Callable[[int], Any]) -> None:
    async def answer(request: web.Request) -> web.Response:
        return web.json_response(document(int(request.query["at"])))

    api.handler = answer


async def test_a_cursor_has_a_first_value_as_in_solr(api: FakeApi) -> None:
    async def solr(request: web.Request) -> web.Response:
        mark = request.query["cursorMark"]
        docs = ITEMS[0 if mark == "*" else int(mark[3:]) :][:4]
        return web.json_response({"docs": docs, "nextCursorMark": f"AoE{docs[-1]['id']}" if docs else mark})

    api.handler = solr
    options: dict[str, Any] = {
        "records": "docs",
        "params": {"cursorMark": "{cursor:*}"},
        "next": "nextCursorMark",
    }
    assert await api.collect_ids(**options) == IDS
    assert await api.collect_ids(resume=(await api.collect_batches(**options))[0].end, **options) == IDS[4:]


@pytest.mark.parametrize("first", ["abc%3D", "100%", "007", "2024-01-01T00:00:00Z"])
async def test_a_first_cursor_is_sent_as_it_is_written(api: FakeApi, first: str) -> None:
    async def echo(request: web.Request) -> web.Response:
        return web.json_response([{"id": request.query.get("at")}])

    api.handler = echo
    assert await api.collect_ids(params={"at": f"{{cursor:{first}}}"}, next="next") == [first]


async def test_a_first_cursor_in_a_body_stays_a_number(api: FakeApi) -> None:
    async def search(request: web.Request) -> web.Response:
        items = ITEMS[(await request.json())["after"] :][:4]
        return web.json_response(items)

    api.handler = search
    assert await api.collect_ids(method="POST", body={"after": "{cursor:0}"}, next="[-1].id") == IDS


@pytest.mark.parametrize(
    ("second", "options"),
    [
        ({"items": ITEMS[4:8], "has_more": True}, {}),
        ({"items": ITEMS[4:8], "has_more": True, "next": 4}, {}),
        ({"items": ITEMS[4:8], "go": True}, {"has_more": "go"}),
        ({"code": 401, "message": "Session expired"}, {}),
    ],
)
async def test_a_later_page_that_breaks_off_fails(api: FakeApi, second: Any, options: dict[str, Any]) -> None:
    serve_pages(api, lambda at: second if at else {"items": ITEMS[:4], "next": 4, "go": True})
    with pytest.raises(Permanent, match=r"there is more|Session expired"):
        await api.collect_ids(**BY_CURSOR, **options)


async def test_an_error_message_is_not_a_record(api: FakeApi) -> None:
    serve_pages(api, lambda at: {"error": "Session expired"} if at else ITEMS)
    with pytest.raises(Permanent, match="Session expired"):
        await api.collect_ids(params={"at": "{offset}"})


@pytest.mark.costly
async def test_empty_pages_are_followed_while_there_is_more(api: FakeApi) -> None:
    serve_pages(api, lambda at: {"items": ITEMS if at == 1100 else [], "next": at + 1, "has_more": at < 1100})
    assert await api.collect_ids(**BY_CURSOR) == IDS
    serve_pages(api, lambda at: {"items": ITEMS if at == 150 else [], "next": at + 1 if at < 150 else None})
    assert await api.collect_ids(**BY_CURSOR) == IDS


@pytest.mark.parametrize("repeats", [False, True])
@pytest.mark.parametrize(("place", "size"), [("{offset}", 1), ("{page:0}", 2)])
async def test_a_server_that_stops_before_its_total_fails(api: FakeApi, place: str, size: int, repeats: bool) -> None:
    def document(at: int) -> Any:
        first = min(at * size, 4) if repeats else at * size
        return {"items": ITEMS[:6][first : first + 2], "total": total}

    serve_pages(api, document)
    total = 6
    assert await api.collect_ids(records="items", params={"at": place}) == IDS[:6]
    total = 10
    with pytest.raises(Permanent, match="total = 10"):
        await api.collect_ids(records="items", params={"at": place})
    assert await api.collect_ids(records="items", params={"at": place}, has_more="length(items) > `0`") == IDS[:6]


@pytest.mark.parametrize(
    "flag", [{"truncated": True}, {"meta": {"isTruncated": True}}, {"exceededTransferLimit": True}]
)
async def test_a_truncated_answer_fails_unless_it_is_enough(api: FakeApi, flag: dict[str, Any]) -> None:
    serve_pages(api, lambda _: {"items": ITEMS, **flag})
    with pytest.raises(Permanent, match="has truncated its answer"):
        await api.collect_ids(records="items", params={"at": 0})
    assert await api.collect_ids(records="items", params={"at": 0}, next="") == IDS


async def test_a_flag_of_an_earlier_page_or_of_a_record_is_no_truncation(api: FakeApi) -> None:
    serve_pages(api, lambda start: {"items": ITEMS[start : start + 4], "truncated": start + 4 < len(ITEMS)})
    assert await api.collect_ids(records="items", params={"at": "{offset}"}) == IDS
    serve_pages(api, lambda _: {"id": 1, "truncated": True})
    assert await api.collect_ids(params={"at": 0}) == [1]


async def test_an_incomplete_page_is_a_doubt_unless_a_rule_accepts_it(api: FakeApi) -> None:
    serve_pages(api, lambda _: {"items": ITEMS, "incomplete_results": True})
    with pytest.raises(Permanent, match=r"incomplete_results.*incomplete-answer"):
        await api.collect_ids(records="items", params={"at": 0})
    rule = {"when": "incomplete_results", "action": "accept"}
    assert await api.collect_ids(records="items", params={"at": 0}, response_actions=[rule]) == IDS
    assert api.warnings == []
