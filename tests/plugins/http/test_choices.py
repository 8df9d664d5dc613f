"""With only an address, a copy is complete or says that it is not. The rows of a generated server are the oracle."""

import itertools
import json
import random
import re
from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiohttp import web

from collect_node.plugin import CollectContext, CollectRequest, Permanent, ShardPlan
from tests.plugins.http.paged_api import ENVELOPES, PAGINGS, Paging, Server
from tests.plugins.http.results import list_rows, parse_advice
from tests.plugins.http_server import FakeApi, respond_with, serve_api

ROWS = [{"id": 1}, {"id": 2}]


@pytest.fixture
async def api() -> AsyncIterator[FakeApi]:
    async with serve_api() as server:
        yield server


UNUSUAL_PAGINGS = {
    "unknown number": Paging("seite", "page", lambda _, total: {"total": total}),
    "unknown token": Paging("weiter", "token", lambda to, _: {"next_token": to}),
    "offset counts pages": Paging("offset", "page", lambda to, _: {"has_more": bool(to)}),
    "page counts rows": Paging("page", "offset", lambda to, _: {"has_more": bool(to)}),
}


@pytest.mark.costly
@pytest.mark.parametrize("paging", PAGINGS)
async def test_a_usual_server_is_read_completely(api: FakeApi, paging: str) -> None:
    rng = random.Random(paging)
    for envelope, first_page, rejects in itertools.product(ENVELOPES, (0, 1), (False, True)):
        if (paging, envelope) == ("last id", "table"):  # its rows have no field `id`
            continue
        if envelope == "bare" and not PAGINGS[paging].in_headers and "no hint" not in paging:
            continue
        size = 10 if "no hint" in paging else rng.choice([1, 2, 7, 10])
        count = rng.choice([0, 1, size, size + 1, 2 * size, 3 * size, 3 * size + 2])
        past_end = rng.choice(["empty", "404", "first", "last"])
        server = Server(PAGINGS[paging], envelope, count, size, first_page, rejects, past_end)
        api.handler = server.answer
        api.requests.clear()

        batches = await api.collect_batches()
        assert list_rows(batches) == server.rows, server
        assert len(api.requests) <= len(batches) + 8, server

        done = rng.randint(1, len(batches))
        api.requests.clear()
        rest = await api.collect_batches(resume=json.loads(json.dumps(batches[done - 1].end)))
        assert list_rows(batches[:done] + rest) == server.rows, server
        assert len(api.requests) == len(rest), "a resumed run does not search again"
        assert api.warnings == [], server


@pytest.mark.parametrize("paging", PAGINGS)
async def test_the_choices_work_as_plain_options(api: FakeApi, paging: str) -> None:
    server = Server(PAGINGS[paging], first_page=0, rejects_unknown=True, past_end="404")
    api.handler = server.answer
    source = await api.make_source()
    await source.discover()
    assert source.describe_choices().startswith("rows: results; pages: ")

    api.requests.clear()
    batches = await api.collect_batches(**source.chosen_options)
    assert list_rows(batches) == server.rows
    assert len(api.requests) == len(batches)


@pytest.mark.parametrize("paging", UNUSUAL_PAGINGS)
async def test_an_unusual_server_fails_after_a_few_requests(api: FakeApi, paging: str) -> None:
    for first_page, rejects in itertools.product((0, 1), (False, True)):
        api.handler = Server(UNUSUAL_PAGINGS[paging], count=200, first_page=first_page, rejects_unknown=rejects).answer
        api.requests.clear()
        with pytest.raises(Permanent, match="there is more"):
            await api.collect_batches()
        assert len(api.requests) <= 10


@pytest.mark.parametrize("hint", ["has_more", "next_cursor"])
async def test_other_rows_in_each_response_are_no_pages(api: FakeApi, hint: str) -> None:
    numbers = itertools.count()

    def build_response() -> web.Response:
        rows = [{"id": next(numbers)} for _ in range(10)]
        return web.json_response({"data": rows, hint: True if hint == "has_more" else f"c{next(numbers)}"})

    api.handler = respond_with(build_response)
    with pytest.raises(Permanent, match="there is more"):
        await api.collect_batches()


@pytest.mark.parametrize(
    "document",
    [
        {"id": 7, "total": 250, "items": ROWS},
        {"data": {"number": "A7", "lines": ROWS}},
        {"order": {"items": ROWS}},
        {"city": "Bonn", "districts": ROWS},
        {"title": "Emma", "pages": 300, "authors": ROWS},
        {"orders": [], "users": ROWS},
        {"orders": None, "users": ROWS, "count": 0},
        {"nodes": ROWS, "edges": []},
        {"data": {"id": 1}, "included": ROWS},
        {"data": {"id": 1}, "users": ROWS, "count": 1},
        {"warnings": ROWS, "links": ROWS},
        {"status": "error", "data": []},
    ],
)
async def test_no_list_is_chosen_in_doubt(api: FakeApi, document: Any) -> None:
    api.handler = respond_with(lambda: web.json_response(document))
    with pytest.raises(Permanent, match="set records"):
        await api.collect_batches()


@pytest.mark.parametrize(
    "document",
    [
        {"results": [], "users": ROWS},
        {"data": None, "users": ROWS},
        {"items": None, "total": 0},
        {"_links": {}, "page": {"size": 20, "totalElements": 0}},
    ],
)
async def test_an_empty_list_stays_the_choice(api: FakeApi, document: Any) -> None:
    api.handler = respond_with(lambda: web.json_response(document))
    assert await api.collect_ids() == []


@pytest.mark.parametrize(
    "document", [{"data": None}, {"values": [[1, 2]]}, {"data": [1, 2]}, {"a": {"b": {"c": {"items": ROWS}}}}]
)
async def test_a_document_that_was_one_row_stays_one(api: FakeApi, document: Any) -> None:
    api.handler = respond_with(lambda: web.json_response(document))
    assert list_rows(await api.collect_batches()) == [document]


async def test_what_the_task_states_wins(api: FakeApi) -> None:
    server = Server(PAGINGS["page, no hint"])
    api.handler = server.answer
    assert list_rows(await api.collect_batches(next="")) == server.rows[:10]
    assert list_rows(await api.collect_batches(params={"page": 2})) == server.rows[10:20]
    assert len(api.requests) == 2

    with pytest.raises(Permanent, match=r'more than the 10 rows.*next = "".*missing-pages') as doubt:
        await api.collect_batches(params={"limit": 10})
    advice = parse_advice(str(doubt.value).partition(". If these")[0])
    assert list_rows(await api.collect_batches(**advice)) == server.rows
    assert list_rows(await api.collect_batches(params={"limit": 10}, next="")) == server.rows[:10]
    assert not api.warnings


async def test_a_stated_limit_without_further_rows_stops_nothing(api: FakeApi) -> None:
    api.handler = Server(PAGINGS["page, no hint"], "bare", 10).answer
    assert await collect_notes(api, params={"limit": 10}) == ""
    api.handler = respond_with(lambda: web.json_response([{"id": number} for number in range(7)]))
    assert "7 rows are all that the request asks for" in await collect_notes(api, params={"limit": 7})
    assert not api.warnings


async def test_a_limit_for_a_period_is_the_size_of_its_pages(api: FakeApi) -> None:
    server = Server(PAGINGS["page, no hint"])
    api.handler = server.answer
    assert list_rows(await api.collect_batches(params={"limit": 10, "since": "{since}"})) == server.rows


@pytest.mark.parametrize(
    ("paging", "options"),
    [
        ("pageToken", {"method": "PUT", "body": {}}),
        ("continuation", {"method": "PUT", "body": {}}),
        ("skip", {"method": "POST", "body": {"skip": 0}}),
        ("page, flag", {"params": {"page": 1}}),
    ],
)
async def test_printed_options_work(api: FakeApi, paging: str, options: dict[str, Any]) -> None:
    server = Server(PAGINGS[paging])
    api.handler = server.answer
    with pytest.raises(Permanent) as failure:
        await api.collect_batches(**options)
    assert sum(request.method != "GET" for request in api.requests) <= 1
    assert list_rows(await api.collect_batches(**options | parse_advice(str(failure.value)))) == server.rows


async def test_a_graphql_query_is_printed_with_its_cursor(api: FakeApi) -> None:
    document = {"data": {"me": {"orders": {"totalCount": 9, "edges": [{"node": {"id": 1}}]}}}}
    api.handler = respond_with(lambda: web.json_response(document))
    query = '{ me { orders(q: "a)") { totalCount edges { node { id } } } } }'
    with pytest.raises(Permanent) as failure:
        await api.collect_batches(method="POST", body={"query": query})
    assert parse_advice(str(failure.value)) == {
        "records": "data.me.orders.edges[].node",
        "next": "data.me.orders.pageInfo.endCursor",
        "body": {
            "query": 'query ($after: String) { me { orders(q: "a)", after: $after) { pageInfo { hasNextPage endCursor }'
            " totalCount edges { node { id } } } } }",
            "variables": {"after": "{cursor}"},
        },
    }


async def test_parents_and_children_have_their_own_choices(api: FakeApi) -> None:
    parents = Server(PAGINGS["cursor"], "meta", count=7, size=3)
    children = [Server(PAGINGS["page, no hint"], count=count, past_end="404") for count in (0, 10, 10, 10, 25, 3, 20)]

    async def answer(request: web.Request) -> web.Response:
        server = parents if request.path == "/items" else children[int(request.path[1:])]
        return await server.answer(request)

    api.handler = answer
    options: dict[str, Any] = {"url": api.build_url("/{parent.n}"), "parent": {"url": api.build_url()}}
    batches = await api.collect_batches(**options)
    for done, batch in enumerate(batches, 1):
        rest = await api.collect_batches(resume=batch.end, **options)
        assert list_rows(batches[:done] + rest) == [row for child in children for row in child.rows]


@pytest.mark.costly
async def test_a_rate_limit_does_not_end_the_search(api: FakeApi) -> None:
    server = Server(PAGINGS["page, no hint"])

    async def answer(request: web.Request) -> web.Response:
        return web.Response(status=429) if len(api.requests) == 3 else await server.answer(request)

    api.handler = answer
    assert list_rows(await api.collect_batches()) == server.rows


async def test_columns_that_change_between_pages_are_refused(api: FakeApi) -> None:
    orders = iter([["a", "b"], ["b", "a"]])
    api.handler = respond_with(lambda: web.json_response({"columns": next(orders), "rows": [[1, 2]], "next": "?p=2"}))
    with pytest.raises(Permanent, match="an earlier one had"):
        await api.collect_batches()


async def test_rows_that_move_to_another_list_are_refused(api: FakeApi) -> None:
    pages = iter([{"data": ROWS, "next": "?p=2"}, {"results": ROWS}])
    api.handler = respond_with(lambda: web.json_response(next(pages)))
    with pytest.raises(Permanent, match="has its rows in 'results'"):
        await api.collect_batches()


async def test_new_links_to_the_same_rows_are_no_endless_copy(api: FakeApi) -> None:
    api.handler = respond_with(lambda: web.json_response({"data": ROWS, "next": f"?p={len(api.requests)}"}))
    with pytest.raises(Permanent, match="have the same rows"):
        await api.collect_batches()


async def test_a_page_number_alone_leads_to_a_search(api: FakeApi) -> None:
    server = Server(Paging("pageNo", "page", lambda to, _: {"pageNo": to - 1 if to else 4}), size=7)
    api.handler = server.answer
    assert list_rows(await api.collect_batches()) == server.rows


@pytest.mark.parametrize("count", [0, 3, 25])
@pytest.mark.parametrize(
    ("paging", "envelope"),
    [
        ("cursor", lambda rows, beside: {"members": rows, "cache_ts": 1, "response_metadata": beside}),
        ("page, total", lambda rows, beside: [{"per_page": 10, **beside}, rows or None]),
    ],
)
async def test_an_object_about_pages_marks_an_envelope(
    api: FakeApi, monkeypatch: pytest.MonkeyPatch, paging: str, envelope: Any, count: int
) -> None:
    monkeypatch.setitem(ENVELOPES, "other", envelope)
    server = Server(PAGINGS[paging], "other", count)
    api.handler = server.answer
    assert list_rows(await api.collect_batches()) == server.rows
    assert not api.warnings


@pytest.mark.parametrize(
    ("pages", "total"), [([[1, 2]], 2), ([[1, 2], [3]], 3), ([[1, 2], [], [3]], 3), ([[1, 2], [], [3]], None)]
)
async def test_endless_links_end_after_the_total(api: FakeApi, pages: list[list[int]], total: int | None) -> None:
    """Without `total`, each page counts only its own rows, and the last one has no link."""

    async def answer(request: web.Request) -> web.Response:
        number = int(request.query.get("p", 0))
        rows = [{"id": each} for page in pages[number : number + 1] for each in page]
        link = f"?p={number + 1}" if total or number < len(pages) else None
        return web.json_response({"records": rows, "total": total or len(rows), "next": link})

    api.handler = answer
    assert await api.collect_ids() == list(itertools.chain(*pages))
    assert len(api.requests) == len(pages) + 1


@pytest.mark.parametrize("parameter", ["start", "$skip", "$offset", "ab"])
async def test_a_large_round_page_is_continued_or_mentioned(api: FakeApi, parameter: str) -> None:
    server = Server(Paging(parameter, "offset", lambda *_: {}), "bare", count=230, size=100)
    api.handler = server.answer
    if parameter == "ab":
        source = await api.make_source()
        await source.discover()
        assert "100 rows may be a limit" in source.describe_choices()
    else:
        assert list_rows(await api.collect_batches()) == server.rows


async def collect_notes(api: FakeApi, **options: Any) -> str:
    """Return what the source says of its choices after each batch, as a run collects it."""
    source = await api.make_source(**options)
    context = CollectContext(request=CollectRequest(task="t", run="r"), shard=ShardPlan(key="0"))
    return "".join([source.describe_choices() async for _ in source.collect(context)])


@pytest.mark.parametrize("size", [10, 20, 25, 30, 50])
@pytest.mark.parametrize(("place", "options"), [("params", {}), ("body", {"method": "POST", "body": {}})])
async def test_a_list_that_may_be_cut_off_gets_a_note(
    api: FakeApi, size: int, place: str, options: dict[str, Any]
) -> None:
    server = Server(Paging("seite", "page", lambda *_: {}), "bare", count=65, size=size)
    api.handler = server.answer
    assert re.search(rf'{size} rows may be a limit.* {place}\.NAME .*next = ""', await collect_notes(api, **options))

    assert await collect_notes(api, next="", **options) == ""
    assert list_rows(await api.collect_batches(**options | {place: {"seite": "{page}"}})) == server.rows
    assert not api.warnings


async def test_a_full_graphql_connection_without_page_info_gets_a_note(api: FakeApi) -> None:
    api.handler = respond_with(lambda: web.json_response({"data": {"orders": {"nodes": ROWS * 50}}}))
    assert "ask for its pageInfo" in await collect_notes(api, method="POST", body={"query": "{orders{nodes{id}}}"})


async def test_a_full_page_at_another_origin_gets_a_note_and_no_trials(api: FakeApi) -> None:
    async with serve_api() as other:
        other.handler = Server(PAGINGS["page, no hint"], "bare").answer
        api.handler = respond_with(lambda: web.Response(status=301, headers={"Location": other.build_url()}))
        assert "10 rows may be a limit" in await collect_notes(api)
        assert len(other.requests) == 1


@pytest.mark.parametrize("count", [10, 100])
async def test_an_empty_second_page_leaves_no_doubt(api: FakeApi, count: int) -> None:
    api.handler = Server(PAGINGS["page, no hint"], "bare", count, size=count).answer
    assert await collect_notes(api) == ""
    assert not api.warnings


@pytest.mark.parametrize(("last", "is_noted"), [(11, False), (9, True)])
async def test_a_longer_list_of_a_later_parent_settles_the_doubt(api: FakeApi, last: int, is_noted: bool) -> None:
    async def answer(request: web.Request) -> web.Response:
        ids = [10, *range(7), last] if request.path == "/items" else range(int(request.path[1:]))
        return web.json_response([{"id": number} for number in ids])

    api.handler = answer
    notes = await collect_notes(api, url=api.build_url("/{parent.id}"), parent={"url": api.build_url()})
    assert notes.count("may be a limit") == is_noted


@pytest.mark.parametrize("rejects", [False, True])
@pytest.mark.parametrize(("parameter", "first_page"), [("page", 0), ("page", 1), ("offset", 0)])
async def test_a_row_that_arrives_during_the_search_causes_no_silent_loss(
    api: FakeApi, parameter: str, first_page: int, rejects: bool
) -> None:
    server = Server(PAGINGS[f"{parameter}, no hint"], "bare", first_page=first_page, rejects_unknown=rejects)

    async def answer(request: web.Request) -> web.Response:
        if len(api.requests) == 2:
            server.rows.insert(0, {"id": 1})
        return await server.answer(request)

    api.handler = answer
    with pytest.raises(Permanent, match=f'the parameter {parameter} brings other rows.*next = ""'):
        await api.collect_batches()


@pytest.mark.parametrize("step", [1, 3, 10])
async def test_live_data_without_pages_gives_no_warning(api: FakeApi, step: int) -> None:
    api.handler = respond_with(lambda: web.json_response([{"id": step * len(api.requests) + n} for n in range(10)]))
    assert len(await api.collect_ids()) == 10
    assert not api.warnings


@pytest.mark.parametrize("failing", [2, 3])
async def test_one_server_error_does_not_end_the_search(api: FakeApi, failing: int) -> None:
    server = Server(PAGINGS["page, no hint"], "bare")

    async def answer(request: web.Request) -> web.Response:
        return web.Response(status=500) if len(api.requests) == failing else await server.answer(request)

    api.handler = answer
    assert list_rows(await api.collect_batches()) == server.rows


async def test_an_api_behind_a_cache_is_no_file(api: FakeApi) -> None:
    headers = {"Accept-Ranges": "bytes"}
    server = Server(Paging("page", "page", lambda *_: headers, in_headers=True), "bare")
    api.handler = server.answer
    assert list_rows(await api.collect_batches()) == server.rows

    headers["Last-Modified"] = "Wed, 31 Jan 2024 10:00:00 GMT"
    api.handler = respond_with(lambda: web.json_response(server.rows[:10], headers=headers))
    api.requests.clear()
    assert await collect_notes(api) == ""
    assert len(api.requests) == 1


async def test_a_parameter_in_the_address_waits_for_its_value(api: FakeApi) -> None:
    server = Server(PAGINGS["cursor"])
    api.handler = server.answer
    batches = await api.collect_batches(url=api.build_url() + "?a=1&cursor={cursor}&b", next="next_cursor")
    assert list_rows(batches) == server.rows
    assert api.requests[0].query_string == "a=1&b"
