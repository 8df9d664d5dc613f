"""A token is followed wherever the API takes it. The shapes are those in the documentation of well-known APIs."""

import contextlib
import json
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from typing import Any

import pytest
from aiohttp import web

from collect_node.plugin import Permanent
from tests.plugins.http.results import Rows, collect_complaints, list_rows, parse_advice
from tests.plugins.http_server import FakeApi, respond_with, serve_api

SIZE = 4
GRAPHQL = "query ($c: String) { orders(after: $c) { totalCount nodes { id } pageInfo { hasNextPage endCursor } } }"


@pytest.fixture
async def api() -> AsyncIterator[FakeApi]:
    async with serve_api() as server:
        yield server


@dataclass
class Shape:
    """An API that takes its token at `place`, such as `body.cursor`.

    `wrap`: builds a response from its rows, its token and the total. `body`: that of a POST; None for a GET.
    `encode`: gives the token for the index of a row.
    """

    place: str
    wrap: Callable[[Rows, Any, int], dict[str, Any]]
    body: dict[str, Any] | None = None
    params: dict[str, str] = field(default_factory=dict)
    encode: Callable[[int], Any] = lambda index: f"dG9r/{index}+=="

    @property
    def options(self) -> dict[str, Any]:
        return {"params": self.params} | ({} if self.body is None else {"method": "POST", "body": self.body or None})


def wrap_plainly(rows_name: str, token_name: str, **beside: Any) -> Callable[[Rows, Any, int], dict[str, Any]]:
    return lambda rows, token, _: {rows_name: rows, **beside, **({token_name: token} if token else {})}


def wrap_notion(rows: Rows, token: Any, _total: int) -> dict[str, Any]:
    return {"object": "list", "results": rows, "next_cursor": token, "has_more": bool(token), "type": "page"}


def wrap_feishu(rows: Rows, token: Any, total: int) -> dict[str, Any]:
    return {
        "code": 0,
        "msg": "ok",
        "data": {"has_more": bool(token), "page_token": token, "total": total, "items": rows},
    }


def wrap_dingtalk(rows: Rows, token: Any, _total: int) -> dict[str, Any]:
    return {"errcode": 0, "errmsg": "ok", "result": {"has_more": bool(token), "next_cursor": token, "list": rows}}


FILTER = {"filter": {"state": "open", "owner": None}}
SHAPES = {
    "Notion": Shape("body.start_cursor", wrap_notion, FILTER),
    "Notion, no body": Shape("body.start_cursor", wrap_notion, {}),
    "Notion, GET": Shape("query.start_cursor", wrap_notion),
    "Slack": Shape(
        "body.cursor",
        lambda rows, token, _: {"ok": True, "channels": rows, "response_metadata": {"next_cursor": token or ""}},
        {"limit": SIZE},
    ),
    "Feishu, GET": Shape("query.page_token", wrap_feishu),
    "Feishu, search": Shape("query.page_token", wrap_feishu, FILTER, {"page_size": "4"}),
    "Feishu, empty token": Shape("query.page_token", wrap_feishu, None, {"page_token": ""}),
    "DingTalk": Shape("body.cursor", wrap_dingtalk, {"dept_id": 1, "cursor": 0}, encode=lambda index: index * 7),
    "DingTalk, offset": Shape("body.offset", wrap_dingtalk, {"offset": 0, "size": SIZE}, encode=int),
    "WeCom": Shape("body.cursor", wrap_plainly("dept_user", "next_cursor", errcode=0, errmsg="ok"), {"limit": SIZE}),
    "Google": Shape("body.pageToken", wrap_plainly("entries", "nextPageToken"), FILTER),
    "AWS": Shape("body.NextToken", wrap_plainly("Functions", "NextToken"), FILTER),
    "AWS, marker": Shape("body.Marker", wrap_plainly("Keys", "NextMarker"), FILTER),
    "AWS, key": Shape(
        "body.ExclusiveStartKey",
        wrap_plainly("Items", "LastEvaluatedKey"),
        {"TableName": "t"},
        encode=lambda index: {"pk": {"S": f"k{index}"}},
    ),
    "Dropbox, links": Shape(
        "body.cursor", lambda rows, token, _: {"entries": rows, "cursor": token or "z", "has_more": bool(token)}, FILTER
    ),
    "HubSpot": Shape(
        "body.after",
        lambda rows, token, total: (
            {"total": total, "results": rows} | ({"paging": {"next": {"after": token}}} if token else {})
        ),
        FILTER,
        encode=str,
    ),
    "HubSpot, old": Shape(
        "query.vidOffset",
        lambda rows, token, _: {"contacts": rows, "has-more": bool(token), "vid-offset": token or 999},
        encode=lambda index: 5000 + index,
    ),
    "Elasticsearch": Shape(
        "body.search_after",
        lambda rows, _, total: {"took": 1, "hits": {"total": {"value": total, "relation": "eq"}, "hits": rows}},
        {"sort": ["n"]},
        encode=lambda index: [index - 1, "a"],
    ),
    "Airtable": Shape("body.offset", wrap_plainly("records", "offset"), FILTER),
    "short offset": Shape("query.offset", wrap_plainly("records", "offset"), encode=lambda index: f"+/8{index}="),
    "Datadog": Shape(
        "body.page.cursor",
        lambda rows, token, _: {"data": rows, "meta": {"page": {"after": token}} if token else {}},
        {},
    ),
    "Kubernetes": Shape(
        "query.continue",
        lambda rows, token, _: {"kind": "PodList", "metadata": {"continue": token or ""}, "items": rows},
        params={"limit": "4"},
    ),
    "Zoom": Shape(
        "query.next_page_token",
        lambda rows, token, total: {"page_number": 1, "total_records": total, "next_page_token": token, "users": rows},
    ),
    "X": Shape("query.pagination_token", lambda rows, token, _: {"data": rows, "meta": {"next_token": token}}),
    "camel case": Shape("query.paginationToken", wrap_plainly("data", "nextToken")),
    "Twitch": Shape(
        "query.after", lambda rows, token, total: {"total": total, "data": rows, "pagination": {"cursor": token}}
    ),
    "Solr": Shape(
        "query.cursorMark",
        lambda rows, token, total: {"response": {"numFound": total, "docs": rows}, "nextCursorMark": token},
        params={"cursorMark": "*"},
    ),
    "Intercom": Shape(
        "body.pagination.starting_after",
        lambda rows, token, _: {"data": rows, "pages": {"next": token and {"page": 2, "starting_after": token}}},
        {"pagination": {"per_page": SIZE}},
    ),
    "GraphQL": Shape(
        "body.variables.c",
        lambda rows, token, total: {
            "data": {
                "orders": {
                    "totalCount": total,
                    "nodes": rows,
                    "pageInfo": {"hasNextPage": bool(token), "endCursor": token or "z"},
                }
            }
        },
        {"query": GRAPHQL, "variables": {"shop": 1}},
    ),
}


def flatten_fields(value: Any, prefix: str, leaf: str) -> dict[str, Any]:
    if not isinstance(value, dict) or prefix == leaf:
        return {prefix: value}
    return {path: inner for key in value for path, inner in flatten_fields(value[key], f"{prefix}.{key}", leaf).items()}


class Server:
    """It refuses a request that has lost a parameter of the task. `is_strict`: and one with an unknown parameter."""

    def __init__(self, shape: Shape, count: int, *, is_strict: bool = False) -> None:
        self.rows = [{"id": f"r{index}", "sort": [index, "a"]} for index in range(count)]
        if not shape.place.endswith("search_after"):
            self.rows = [{"id": row["id"]} for row in self.rows]
        self._shape = shape
        self._is_strict = is_strict

    def _list_fields(self, query: Any, body: Any) -> dict[str, Any]:
        place = self._shape.place
        return flatten_fields(dict(query), "query", place) | flatten_fields(body or {}, "body", place)

    async def answer(self, request: web.Request) -> web.Response:
        shape = self._shape
        sent = self._list_fields(request.query, json.loads(await request.read() or "{}"))
        stated = self._list_fields(shape.params, shape.body)
        token = sent.pop(shape.place, "")
        first = stated.pop(shape.place, "")
        lacks_field = any(name not in sent or sent[name] != value for name, value in stated.items())
        if lacks_field or (self._is_strict and sent != stated):
            return web.json_response({"error": "invalid request"}, status=400)

        tokens = [first, *map(shape.encode, range(1, len(self.rows) + 1))]
        if shape.place.startswith("query"):
            tokens = list(map(str, tokens))
        start = tokens.index(token)
        end = start + SIZE
        following = shape.encode(end) if end < len(self.rows) else None
        return web.json_response(shape.wrap(self.rows[start:end], following, len(self.rows)))


@pytest.mark.parametrize("name", SHAPES)
async def test_a_token_is_followed(api: FakeApi, name: str) -> None:
    shape = SHAPES[name]
    for count, is_strict in ((3, False), (8, True), (14, False), (14, True)):
        server = Server(shape, count, is_strict=is_strict)
        api.handler = server.answer
        batches = await api.collect_batches(**shape.options)
        assert list_rows(batches) == server.rows

        api.requests.clear()
        rest = await api.collect_batches(resume=json.loads(json.dumps(batches[0].end)), **shape.options)
        assert list_rows([batches[0], *rest]) == server.rows
        assert len(api.requests) == len(rest), "a resumed run does not search again"
        assert api.warnings == []


async def test_the_choice_is_told_and_its_position_lacks_the_body(api: FakeApi) -> None:
    shape = SHAPES["Notion"]
    api.handler = Server(shape, 9).answer
    source = await api.make_source(**shape.options)
    await source.discover()
    assert source.describe_choices() == "rows: results; pages: next_cursor as body.start_cursor"

    first, *_ = await api.collect_batches(**shape.options)
    assert "open" not in json.dumps(first.end), "a body may hold secrets"
    assert '"body"' not in json.dumps(first.end), "version 3.2.0 would send it in place of the task's body"


@pytest.mark.parametrize(("place", "body"), [("body", FILTER), ("query", None)])
async def test_an_unknown_parameter_is_left_to_the_user(api: FakeApi, place: str, body: Any) -> None:
    shape = Shape(f"{place}.weiter", wrap_notion, body)
    server = Server(shape, 9)
    api.handler = server.answer
    with pytest.raises(Permanent, match="there is more") as failure:
        await api.collect_batches(**shape.options)
    assert len(api.requests) <= 17

    advice = parse_advice(str(failure.value).replace(".NAME", ".weiter"))
    if body:
        advice["body"] |= body
    assert list_rows(await api.collect_batches(**shape.options | advice)) == server.rows


@pytest.mark.parametrize(
    "document",
    [{"results": [{"id": number} for number in range(10)]}, {"results": [{"id": 1}], "has_more": True, "total": 5}],
)
async def test_a_post_without_a_token_is_sent_once(api: FakeApi, document: Any) -> None:
    api.handler = respond_with(lambda: web.json_response(document))
    with contextlib.suppress(Permanent):
        await api.collect_batches(method="POST", body=FILTER)
    assert len(api.requests) == 1


async def test_the_post_of_a_parent_is_sent_once(api: FakeApi) -> None:
    api.handler = Server(SHAPES["Google"], 9).answer
    with pytest.raises(Permanent, match=r"body\.pageToken"):
        await api.collect_batches(parent={"url": api.build_url(), **SHAPES["Google"].options})
    assert len(api.requests) == 1


@pytest.mark.parametrize(
    ("name", "error"),
    [
        ("Feishu, search", {"code": 1254607, "msg": "try later", "data": {}}),
        ("WeCom", {"errcode": 1, "errmsg": "try later"}),
    ],
)
async def test_an_error_with_status_200_is_not_the_last_page(api: FakeApi, name: str, error: Any) -> None:
    shape = SHAPES[name]
    server = Server(shape, 14)

    async def answer(request: web.Request) -> web.Response:
        is_third_page = shape.encode(2 * SIZE) in f"{dict(request.query)} {await request.text()}"
        return web.json_response(error) if is_third_page else await server.answer(request)

    api.handler = answer
    with pytest.raises(Permanent, match="try later"):
        await api.collect_batches(**shape.options)


@pytest.mark.parametrize(
    ("usual", "last", "outcome"),
    [
        ({"status": "OK"}, {"status": "INVALID_REQUEST"}, "error"),
        ({"code": 1}, {"code": 40001, "msg": "token expired"}, "error"),
        ({}, {"statusCode": 503}, "error"),
        ({"code": 0}, {"code": 40001}, "error"),
        ({"status": "OK"}, {"status": "ZERO_RESULTS"}, ""),
        ({"code": 0}, {"code": 7, "msg": "No more data"}, ""),
        ({"code": 10000}, {"code": 10000}, ""),
    ],
)
async def test_an_empty_page_with_another_status(api: FakeApi, usual: Any, last: Any, outcome: str) -> None:
    async def answer(request: web.Request) -> web.Response:
        if "at" in request.query:
            return web.json_response({"results": [], **last})
        return web.json_response({"results": [{"id": 1}], "next_token": "t", **usual})

    api.handler = answer
    options: dict[str, Any] = {"records": "results", "next": "next_token", "params": {"at": "{cursor}"}}
    assert (await collect_complaints(api, **options)).partition(":")[0] == outcome

    api.warnings.clear()
    rule = {"when": "length(results) == `0`", "action": "ignore"}
    assert await collect_complaints(api, **options, response_actions=[rule]) == ""


async def test_the_warning_for_an_ambiguous_token_says_how_to_send_it(api: FakeApi) -> None:
    api.handler = Server(Shape("query.weiter", wrap_plainly("data", "after")), 9).answer
    warning = await collect_complaints(api)
    assert 'set next = "after", and that parameter to "{cursor}"' in warning
