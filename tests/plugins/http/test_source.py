"""The HTTP collector against a real server: every way of pagination, resume at each page, bounds."""

import json
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest
from aiohttp import web

from collect_node.plugin import Range, Since
from tests.plugins.http_server import BY_CURSOR, ITEMS, FakeApi, Handler, by_cursor, respond_with, serve_api


@pytest.fixture
async def api() -> AsyncIterator[FakeApi]:
    async with serve_api() as server:
        yield server


async def by_page(request: web.Request) -> web.Response:
    page, size = int(request.query.get("page", 1)), int(request.query.get("per_page", 4))
    return web.json_response({"data": {"items": ITEMS[(page - 1) * size : page * size]}})


async def by_page_or_404(request: web.Request) -> web.Response:
    return await by_page(request) if int(request.query["page"]) <= 3 else web.Response(status=404)


async def by_offset(request: web.Request) -> web.Response:
    at = int(request.query["skip"])
    return web.json_response(ITEMS[at : at + 4])


async def by_next_url(request: web.Request) -> web.Response:
    at = int(request.query.get("at", "0"))
    following = request.url.update_query(at=at + 4) if at + 4 < 10 else ""
    return web.json_response({"items": ITEMS[at : at + 4], "next": str(following)})


async def by_link(request: web.Request) -> web.Response:
    page = int(request.query.get("page", "1"))
    following = str(request.rel_url.update_query(page=page + 1))
    links = {"Link": f'<{following}>; rel="next", </items?page=1>; rel="first"'} if page < 3 else {}
    return web.json_response(ITEMS[(page - 1) * 4 : page * 4], headers=links)


PAGINATION_STYLES: dict[str, tuple[Handler, dict[str, Any]]] = {
    "page": (by_page, {"records": "data.items", "params": {"page": "{page}"}}),
    "page, sized": (
        by_page,
        {
            "records": "data.items",
            "params": {"page": "{page}", "per_page": 3},
            "has_more": "length(data.items) == `3`",
        },
    ),
    "page, until one is missing": (
        by_page_or_404,
        {
            "records": "data.items",
            "params": {"page": "{page}"},
            "response_actions": [{"status": 404, "action": "ignore"}],
        },
    ),
    "offset": (by_offset, {"params": {"skip": "{offset}"}}),
    "cursor": (by_cursor, BY_CURSOR),
    "next url": (by_next_url, {"records": "items", "next": "next"}),
    "next url, found by itself": (by_next_url, {"records": "items"}),
    "link": (by_link, {}),
}


@pytest.mark.parametrize("way", PAGINATION_STYLES)
async def test_every_page_once_and_resume_at_each_position(api: FakeApi, way: str) -> None:
    api.handler, options = PAGINATION_STYLES[way]
    options = {**options, "params": {**options.get("params", {}), "key": {"secret": "KEY"}}}
    secret: dict[str, Any] = {"secrets": {"KEY": "canary-5"}}
    batches = await api.collect_batches(**options, **secret)
    assert [record for batch in batches for record in batch.records] == ITEMS
    assert all(request.query["key"] == "canary-5" for request in api.requests)
    assert api.taken == len(api.requests) == len(batches)
    assert batches[0].start is None
    for index, batch in enumerate(batches):
        position = json.loads(json.dumps(batch.end))
        assert "canary-5" not in json.dumps(position)
        rest = await api.collect_batches(resume=position, **options, **secret)
        assert [(b.start, b.end, b.records) for b in rest] == [
            (b.start, b.end, b.records) for b in batches[index + 1 :]
        ]


async def test_a_response_without_pages_is_one_batch(api: FakeApi) -> None:
    api.handler = respond_with(lambda: web.json_response([*ITEMS, "odd", 5]))
    (batch,) = await api.collect_batches()
    assert (len(batch.records), batch.end) == (10, {"done": True})
    assert [rejected.raw for rejected in batch.rejected] == ["odd", 5]


@pytest.mark.parametrize(("status", "body"), [(204, ""), (200, '{"items": null}'), (200, '{"items": []}')])
async def test_an_empty_response_is_an_empty_page(api: FakeApi, status: int, body: str) -> None:
    api.handler = respond_with(lambda: web.Response(status=status, text=body))
    assert await api.collect_ids(records="items") == []


async def test_an_incremental_run_sends_the_cursor_and_filters(api: FakeApi) -> None:
    api.handler = respond_with(lambda: web.json_response(ITEMS))
    since: dict[str, Any] = {"mode": "incremental", "since": Since("at", "2024-01-08")}
    assert await api.collect_ids(request=since, params={"updated_after": "{since}"}) == [9, 10]
    assert api.requests[0].query["updated_after"] == "2024-01-08"
    inclusive = {"mode": "incremental", "since": Since("at", "2024-01-08", inclusive=True)}
    assert await api.collect_ids(request=inclusive) == [8, 9, 10]
    first = {"mode": "incremental", "since": Since("at")}
    assert len(await api.collect_ids(request=first, params={"updated_after": "{since}"})) == 10
    assert "updated_after" not in api.requests[-1].query


async def test_a_range_has_a_shard_for_each_gap_which_says_what_it_covers(api: FakeApi) -> None:
    api.handler, options = PAGINATION_STYLES["cursor"]
    gaps = (("2024-01-02", "2024-01-04"), ("2024-01-09", "2024-02-01"))
    wanted = {
        "mode": "range",
        "range": Range(field="at", from_="2024-01-01", to="2024-02-01"),
        "ranges": gaps,
    }
    options = {**options, "params": {**options["params"], "from": "{since}", "to": "{until}"}}
    plans = await api.plan_shards(wanted, **options)
    assert tuple(plan.covers for plan in plans) == gaps
    for plan, ids in zip(plans, ([2, 3], [9, 10]), strict=True):
        batches = await api.collect_batches(request=wanted, shard=plan, **options)
        assert [record["id"] for batch in batches for record in batch.records] == ids
        assert (api.requests[-1].query["from"], api.requests[-1].query["to"]) == plan.covers
        for index, batch in enumerate(batches):
            rest = await api.collect_batches(request=wanted, shard=plan, resume=batch.end, **options)
            assert [b.records for b in rest] == [b.records for b in batches[index + 1 :]]


async def test_a_range_without_gaps_is_cut_by_its_step(api: FakeApi) -> None:
    whole = Range(field="at", from_="2024-01-01", to="2024-01-03")
    assert [plan.covers for plan in await api.plan_shards({"mode": "range", "range": whole})] == [
        ("2024-01-01", "2024-01-03")
    ]
    days = msgspec.structs.replace(whole, step="day")
    assert len(await api.plan_shards({"mode": "range", "range": days})) == 2
    assert [plan.covers for plan in await api.plan_shards({})] == [None]
