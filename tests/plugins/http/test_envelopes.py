"""A part of an API's rows is never taken for the whole, and a complete answer warns of nothing."""

import json
import random
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest
from aiohttp import web

from tests.plugins.http.results import collect_complaints
from tests.plugins.http_server import ITEMS, FakeApi, respond_with, serve_api

IDS = [item["id"] for item in ITEMS]
IGNORE_404 = [{"status": 404, "action": "ignore"}]
NESTED = "orders[].lines[]"


@pytest.fixture
async def api() -> AsyncIterator[FakeApi]:
    async with serve_api() as server:
        yield server


def serve_pages(api: FakeApi, build_page: Callable[[int], Any]) -> None:
    """Serve the document for the parameter `at`. None, or another path than the task's, gives 404."""

    async def answer(request: web.Request) -> web.Response:
        document = build_page(int(request.query.get("at", 0))) if request.path == "/items" else None
        return web.Response(status=404) if document is None else web.json_response(document)

    api.handler = answer


# ---- one page


@pytest.mark.parametrize("failed", [0, 2])
async def test_failed_shards_of_a_search_are_reported(api: FakeApi, failed: int) -> None:
    serve_pages(api, lambda _: {"_shards": {"total": 50, "failed": failed}, "hits": {"total": 10, "hits": ITEMS}})
    complaints = await collect_complaints(api, records="hits.hits")
    assert bool(complaints) == bool(failed)
    assert ("_shards.failed = 2" in complaints) == bool(failed)


@pytest.mark.parametrize(
    ("beside", "names"),
    [
        ({"continue": {"apcontinue": "P10", "continue": "-||"}}, "continue"),
        ({"metadata": {"continue": "eyJ2"}}, "metadata.continue"),
        ({"paging": {"next": {"after": "10"}}}, "paging.next"),
        ({"NextContinuationToken": "x"}, "NextContinuationToken"),
        ({"LastEvaluatedKey": {"id": {"N": "10"}}}, "LastEvaluatedKey"),
        ({"@odata.count": "121"}, "@odata.count = 121"),
        ({"meta": {"a": {"pagination": {"total": 121}}}}, "meta.a.pagination.total"),
        ({"page": {"size": 10, "totalElements": 121}}, "page.totalElements"),
        ({"id": "request-1", "total": 121, "limit": 10}, "total = 121"),
        ({"id": 7, "total": 121}, "total = 121"),
        ({"isLast": False}, "isLast = False"),
        ({"has_more": "true"}, "has_more"),
        ({"more_results": 1}, "more_results"),
        ({"a": {"b": {"c": {"d": {"next_token": "x"}}}}}, "a.b.c.d.next_token"),
        ({"a": {"b": {"c": {"total": 121}}}}, "a.b.c.total"),
        ({"a": {"b": {"c": {"truncated": True}}}}, "a.b.c.truncated"),
        ({"count": 121}, "count = 121"),
        ({"number": 0, "size": 10, "numberOfElements": 10, "last": False}, "last = False"),
        ({"total_items_count": 121}, "total_items_count"),
        ({"nbHits": 121}, "nbHits"),
        ({"total_pages": 13}, "total_pages = 13"),
        ({"cursor": "abc"}, "cursor = abc"),
        ({"pageInfo": {"endCursor": "abc"}}, "pageInfo.endCursor"),
        ({"after": "t3_x", "before": None}, "after"),
        ({"offset": "itr8Zx1/rec7Ab2"}, "offset"),
        ({"next_offset": 10}, "next_offset"),
        ({"_scroll_id": "abc"}, "_scroll_id"),
    ],
)
async def test_a_hint_beside_the_rows_stops_the_run(api: FakeApi, beside: Any, names: str) -> None:
    serve_pages(api, lambda _: {"items": ITEMS, **beside})
    complaints = await collect_complaints(api, records="items")
    assert complaints.startswith("error")
    assert names in complaints

    assert await collect_complaints(api, records="items", next="") == ""


@pytest.mark.parametrize(
    ("document", "records", "names"),
    [
        ({"hits": {"total": {"value": 121, "relation": "eq"}, "hits": ITEMS}}, "hits.hits", "hits.total.value = 121"),
        ({"hits": {"total": {"value": 10, "relation": "gte"}, "hits": ITEMS}}, "hits.hits[]", "hits.total"),
        ({"response": {"numFound": 121, "docs": ITEMS}}, "response.docs", "response.numFound"),
        ({"d": {"__count": "121", "results": ITEMS}}, "d.results", "d.__count"),
        ({"id": 1, "result": {"total": 121, "items": ITEMS}}, "result.items", "result.total"),
        ({"id": "search-1", "total": 121, "results": ITEMS}, "results", "total = 121"),
        ({"total_orders": 121, "orders": ITEMS}, "orders", "total_orders"),
        ([{"page": 1, "total": 121}, ITEMS], "[1]", "0.total"),
        ([{"page": 1, "total": 121, "rows": ITEMS}], "[].rows[]", "0.total"),
        ({"results": [{"nbHits": 121, "hits": ITEMS}]}, "results[0].hits", "results.0.nbHits"),
        ({"continue": {"c": "x"}, "query": {"pages": {"1": ITEMS[0]}}}, "values(query.pages)", "continue"),
        ({"a": {"b": {"c": {"d": {"totalCount": 121, "nodes": ITEMS}}}}}, "a.b.c.d.nodes", "a.b.c.d.totalCount"),
        (
            {"data": {"me": {"repo": {"edges": [{"node": ITEMS[0]}], "pageInfo": {"hasNextPage": True}}}}},
            "data.me.repo.edges[].node",
            "data.me.repo.pageInfo.hasNextPage",
        ),
        ({"total": 4, "orders": [{"lines": ITEMS[:2]}, {"lines": ITEMS[2:4]}]}, NESTED, "total = 4"),
        ({"orders": [{"lines": ITEMS, "lines@odata.nextLink": "/more"}]}, NESTED, "lines@odata.nextLink"),
        (
            {"orders": [{"lines": {"nodes": []}}, {"lines": {"nodes": ITEMS, "pageInfo": {"hasNextPage": True}}}]},
            "orders[].lines.nodes[]",
            "pageInfo.hasNextPage",
        ),
    ],
)
async def test_a_hint_is_found_wherever_the_rows_are(api: FakeApi, document: Any, records: str, names: str) -> None:
    serve_pages(api, lambda _: document)
    assert names in await collect_complaints(api, records=records)


@pytest.mark.parametrize(
    ("header", "value"),
    [("Content-Range", "0-9/121"), ("X-Next-Page", "2"), ("X-Pagination-Total-Count", "121"), ("X-Total-Pages", "13")],
)
async def test_a_hint_in_a_header_is_reported(api: FakeApi, header: str, value: str) -> None:
    api.handler = respond_with(lambda: web.json_response(ITEMS, headers={header: value}))
    assert header in await collect_complaints(api)


async def test_a_total_in_xml_is_reported(api: FakeApi) -> None:
    body = "<list totalResults='121'><item><id>1</id></item><item><id>2</id></item></list>"
    api.handler = respond_with(lambda: web.Response(text=body, content_type="application/xml"))
    assert "121" in await collect_complaints(api, records="list.item")


@pytest.mark.parametrize(
    "beside",
    [
        {"order_number": "A7", "total": 250, "total_items": 31, "payment": {"total": 250}, "next_invoice_id": 8},
        {"total": 250.5},
        *({"offset": offset} for offset in ("+02:00", "UTC+02:00", "1000", "30min", "2024-01-01T10:00:00Z", None)),
        {"total": {"value": 250, "currency": "EUR"}},
        {"total": 10, "total_pages": 1, "count": 10, "page": 1},
        {"next": None, "next_page_token": "", "continue": {}, "next_page": 0, "next_cursor": -1},
        {"_links": {"next": {"href": None}}, "cursor": "abc"},
        {"nextSyncToken": "x", "sync_token": "x", "@odata.deltaLink": "/delta", "prev_cursor": "x"},
        {"next_cursor": "abc", "has_more": False},
        {"pageInfo": {"endCursor": "abc", "hasNextPage": False, "hasPreviousPage": True}},
        {"_scroll_id": "abc", "total": 10, "_shards": {"total": 50}, "aggregations": {"a": {"total": 99}}},
        {"paging": {"cursors": {"before": "a", "after": "b"}}},
        {"count": 50, "offset": 0, "next_update": "2024-01-01", "last": 1},
        {"rate_limit": {"total": 5000}, "stats": {"count": 99}, "owner": {"id": 1, "total": 99}},
        {"labels": {"totalCount": 99, "nodes": [{}], "pageInfo": {"hasNextPage": True}}},
        {"users": [{}] * 12, "total": 12},
    ],
)
async def test_a_complete_answer_warns_of_nothing(api: FakeApi, beside: Any) -> None:
    headers = {"X-Offset": "20", "X-Next-Page": "", "X-Nextjs-Page": "/api", "Content-Range": "0-9/10"}
    api.handler = respond_with(lambda: web.json_response({"items": ITEMS, **beside}, headers=headers))
    assert await api.collect_ids(records="items", params={"count": 50}) == IDS
    assert api.warnings == []


@pytest.mark.parametrize(
    ("document", "records"),
    [
        ({"id": 1, "total": 250, "next": 2, "cursor": "x"}, ""),
        ({"name": "x", "total": 250, "total_count": 9, "lines": [{}]}, "@"),
        ({"data": {"total": 250, "has_more": True}}, "data"),
        ({"order": {"total": 250, "items": ITEMS}}, "order.items"),
        ({"id": 7, "total": 250, "items": [{"sku": "a", "quantity": 2}]}, "items"),
        ({"total": 250, "rows": [{"amount": 100}, {"amount": 150}]}, "rows"),
        ({"items": [{"total": 250, "next_cursor": "x", "has_more": True}]}, "items"),
        ({"total": 2, "orders": [{"total": 250, "lines": ITEMS}, {"total": 99, "lines": []}]}, NESTED),
        ({"total": 10, "items": ITEMS}, "items[?id > `8`]"),
        ({"total": 10, "reports": [{"rows": ITEMS}]}, "reports[].rows[]"),
        ({"a": {"total": 250}, "b": {"total": 99}}, "values(@)"),
        ({"new": [], "old": ITEMS}, "(new || old)[]"),
    ],
)
async def test_the_fields_of_a_row_are_no_hints(api: FakeApi, document: Any, records: str) -> None:
    serve_pages(api, lambda _: document)
    assert await collect_complaints(api, records=records) == ""


# ---- several pages


@pytest.mark.parametrize(
    "link",
    [
        lambda url: {"@odata.nextLink": url},
        lambda url: {"nextRecordsUrl": url},
        lambda url: {"link": [{"relation": "self", "url": "/items"}, {"relation": "next", "url": url}]},
        lambda url: {"meta": {"a": {"links": {"next": url}}}},
    ],
)
async def test_a_link_is_followed(api: FakeApi, link: Callable[[str | None], Any]) -> None:
    serve_pages(api, lambda at: {"items": ITEMS[at : at + 4], **link(f"/items?at={at + 4}" if at < 8 else None)})
    assert await api.collect_ids(records="items") == IDS
    assert api.warnings == []


async def test_a_token_that_moves_to_another_field_is_reported(api: FakeApi) -> None:
    serve_pages(api, lambda at: {"items": ITEMS, "continue": {"rvcontinue": "x"} if at else {"apcontinue": 10}})
    options: dict[str, Any] = {"records": "items", "params": {"at": "{cursor}"}, "next": "continue.apcontinue"}
    assert "rvcontinue" in await collect_complaints(api, **options)


@pytest.mark.parametrize("has_more", ["hasmore", "length(items) == `100`"])
async def test_a_wrong_has_more_is_reported(api: FakeApi, has_more: str) -> None:
    serve_pages(api, lambda at: {"items": ITEMS[at : at + 4], "has_more": at < 8, "total": 10})
    options: dict[str, Any] = {"records": "items", "params": {"at": "{offset}"}}
    assert await collect_complaints(api, **options, has_more="has_more") == ""
    assert "correct has_more" in await collect_complaints(api, **options, has_more=has_more)


async def test_a_circle_is_noticed_while_the_rows_are_counted(api: FakeApi) -> None:
    serve_pages(api, lambda at: {"items": ITEMS, "total": 121, "next": at % 3 + 1})
    assert "circle" in await collect_complaints(api, records="items", params={"at": "{cursor}"}, next="next")


PAGINGS: dict[str, tuple[int, dict[str, Any]]] = {
    "page": (4, {"params": {"at": "{page:0}"}}),
    "offset": (1, {"params": {"at": "{offset}"}}),
    "cursor": (1, {"params": {"at": "{cursor}"}, "next": "to"}),
    "url": (1, {"next": "href"}),
}
"""For each way of paging: the rows that one step of `at` stands for, with pages of four rows, and the options."""


@pytest.mark.parametrize("paging", PAGINGS)
@pytest.mark.parametrize(
    "beside", [lambda _: {"total": 10}, lambda start: {} if start else {"count": 10}, lambda start: {"more": start < 8}]
)
async def test_an_ignored_status_before_the_end_is_reported(
    api: FakeApi, paging: str, beside: Callable[[int], Any]
) -> None:
    def build_page(at: int) -> Any:
        start = at * step
        page = {"items": ITEMS[start : start + 4], "to": start + 4, "href": f"?at={start + 4}", **beside(start)}
        return page if start < end else None

    serve_pages(api, build_page)
    step, options = PAGINGS[paging]
    end = 10
    complaints = await collect_complaints(api, records="items", **options)
    is_end_known = paging == "page" or (paging == "offset" and "more" not in beside(0))  # by a short page or a total
    assert complaints == "" if is_end_known else 'action = "ignore"' in complaints
    assert await collect_complaints(api, records="items", response_actions=IGNORE_404, **options) == ""

    end = 8
    assert 'action = "ignore"' not in await collect_complaints(api, records="items", **options)
    complaints = await collect_complaints(api, records="items", response_actions=IGNORE_404, **options)
    assert complaints.startswith("error")
    assert "status 404" in complaints

    end = 10
    second = (await api.collect_batches(records="items", response_actions=IGNORE_404, **options))[1].end
    end = 8
    assert (
        await collect_complaints(api, records="items", response_actions=IGNORE_404, resume=second, **options)
        == complaints
    )


async def test_a_refused_cursor_is_not_the_end_unless_a_rule_describes_it(api: FakeApi) -> None:
    async def answer(request: web.Request) -> web.Response:
        if "at" in request.query:
            return web.json_response({"code": "done"}, status=400)
        return web.json_response({"items": ITEMS, "to": 10})

    api.handler = answer
    options: dict[str, Any] = {"records": "items", **PAGINGS["cursor"][1]}
    rule = {"status": 400, "action": "ignore"}
    assert 'action = "ignore"' not in await collect_complaints(api, **options)
    assert await collect_complaints(api, response_actions=[{**rule, "when": "code == 'done'"}], **options) == ""
    assert "ignored status 400" in await collect_complaints(api, response_actions=[rule], **options)


@pytest.mark.parametrize("rules", [[], IGNORE_404])
async def test_a_cursor_that_is_requested_as_a_url_names_its_remedy(api: FakeApi, rules: Any) -> None:
    serve_pages(api, lambda _: {"items": ITEMS, "next_key": "10"})
    complaints = await collect_complaints(api, records="items", next="next_key", response_actions=rules)
    assert "send it with {cursor}" in complaints
    assert 'action = "ignore"' not in complaints


@pytest.mark.parametrize("paging", ["page", "offset"])
async def test_a_total_that_only_the_first_page_has_is_checked(api: FakeApi, paging: str) -> None:
    step, options = PAGINGS[paging]
    serve_pages(api, lambda at: {"items": ITEMS[at * step :][:4], **({} if at else {"total": 14})})
    assert "ended after 10 rows" in await collect_complaints(api, records="items", **options)


async def test_pages_that_the_task_skips_are_not_missed(api: FakeApi) -> None:
    serve_pages(api, lambda at: {"items": ITEMS[at : at + 4], "total": 10})
    assert await api.collect_ids(records="items", params={"at": "{offset:4}"}) == IDS[4:]
    assert api.warnings == []


# ---- nested rows


async def check_rows(api: FakeApi, expected: list[Any], **options: Any) -> None:
    """Check that a run gives these rows without a warning, also if it resumes after any page."""
    batches = await api.collect_batches(**options)
    assert [record for batch in batches for record in batch.records] == expected
    for index, batch in enumerate(batches, 1):
        rest = await api.collect_batches(resume=json.loads(json.dumps(batch.end)), **options)
        assert [record for each in batches[:index] + rest for record in each.records] == expected
    assert api.warnings == []


@pytest.mark.parametrize("paging", ["page", "offset", "cursor"])
@pytest.mark.parametrize("seed", range(8))
async def test_all_nested_rows_are_read(api: FakeApi, paging: str, seed: int) -> None:
    rng = random.Random(seed)
    size = rng.choice([1, 2, 4])
    counts = [rng.choice([0, 0, 1, 2, 5]) for _ in range(rng.randint(4, 7))]
    counts[size : size + 1] = [0] * size + [2]  # a whole page has no lines
    orders = [{"id": n, "lines": [{"order": n, "line": k} for k in range(count)]} for n, count in enumerate(counts)]
    total = {"total": len(orders)} if seed % 2 else {}

    def build_page(at: int) -> Any:
        start = at * size if paging == "page" else at
        return {"orders": orders[start : start + size], "to": start + size if start < len(orders) else None, **total}

    serve_pages(api, build_page)
    lines = [{"order": n, "line": k} for n, count in enumerate(counts) for k in range(count)]
    await check_rows(api, lines, records=NESTED, **PAGINGS[paging][1])


@pytest.mark.parametrize(
    ("records", "expected"),
    [
        ("orders[*].lines[]", [{"sku": "a"}, {"sku": "b"}] * 10),
        ("orders[].lines | []", [{"sku": "a"}, {"sku": "b"}] * 10),
        ("orders[].lines[] || `[]`", [{"sku": "a"}, {"sku": "b"}] * 10),
        ("by_id.*.lines[]", [{"sku": "a"}, {"sku": "b"}] * 10),
        ("orders[?id == `2` || id == `10`].{id: id}", [{"id": 2}, {"id": 10}]),
    ],
)
async def test_an_offset_counts_the_list_that_the_api_pages(api: FakeApi, records: str, expected: Any) -> None:
    orders = [{"id": n, "lines": [{"sku": "a"}, {"sku": "b"}]} for n in IDS]
    serve_pages(api, lambda at: {"orders": orders[at : at + 4], "by_id": dict(enumerate(orders[at : at + 4]))})
    await check_rows(api, expected, records=records, params={"at": "{offset}"})


async def test_equal_rows_of_two_orders_are_no_overlap(api: FakeApi) -> None:
    orders = [{"id": n, "lines": [{"sku": n}, {"sku": n + 1}]} for n in range(4)]
    serve_pages(api, lambda at: {"orders": orders[at : at + 1]})
    lines = [{"sku": sku} for sku in (0, 1, 1, 2, 2, 3, 3, 4)]
    await check_rows(api, lines, records=NESTED, params={"at": "{offset}"})


@pytest.mark.parametrize(
    ("paging", "has_more", "group"),
    [
        ("offset", None, lambda _, rows: [{"rows": rows}]),
        ("offset", "go", lambda _, rows: [{"rows": rows}]),
        ("offset", None, lambda _, rows: [{"rows": rows[start : start + 2]} for start in range(0, len(rows), 2)]),
        ("page", None, lambda _, rows: [{"rows": rows}]),
        ("page", None, lambda at, rows: [{"page": at, "rows": rows}]),
    ],
)
async def test_an_api_may_count_the_rows_that_it_groups(
    api: FakeApi, paging: str, has_more: str | None, group: Callable[[int, Any], Any]
) -> None:
    def build_page(at: int) -> Any:
        start = at * 9 if paging == "page" else at
        return {"groups": group(at, ITEMS[start : start + 9]), "total": 10, "go": start + 9 < 10}

    serve_pages(api, build_page)
    await check_rows(api, ITEMS, records="groups[].rows[]", has_more=has_more, **PAGINGS[paging][1])


@pytest.mark.parametrize("paging", ["page", "offset"])
async def test_the_header_of_csv_is_no_row(api: FakeApi, paging: str) -> None:
    async def answer(request: web.Request) -> web.Response:
        rows = IDS[int(request.query["at"]) * step :][:4]
        return web.Response(text="\n".join(["id", *map(str, rows)]), content_type="text/csv")

    step, options = PAGINGS[paging]
    api.handler = answer
    await check_rows(api, [{"id": str(number)} for number in IDS], **options)
