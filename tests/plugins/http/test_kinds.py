"""Kinds of real APIs: how they paginate, authenticate, limit, fail, nest resources and generate reports."""

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiohttp import web

from collect_node.plugin import Batch, CollectContext, CollectRequest, Permanent, Range, Retryable, ShardPlan, Since
from plugins.http import sign_in
from plugins.http.template import render_template
from tests.plugins.http_server import ITEMS, NOW, FakeApi, respond_with, serve_api
from tests.support.waiting import HANG_TIMEOUT


@pytest.fixture
async def api() -> AsyncIterator[FakeApi]:
    sign_in._sessions.clear()
    async with serve_api() as server:
        yield server


async def collect_until_error(api: FakeApi, resume: Any = None, **options: Any) -> tuple[list[Batch], Exception | None]:
    """What one attempt collects, and the error that ends it."""
    source, got = await api.make_source(**options), []
    context = CollectContext(request=CollectRequest(task="t", run="r"), shard=ShardPlan(key="0"), resume=resume)
    try:
        async for batch in source.collect(context):
            got.append(batch)
    except (Permanent, Retryable) as error:
        return got, error
    return got, None


async def check_resumes(api: FakeApi, batches: list[Batch], **options: Any) -> None:
    """After each batch the rest is the same."""
    for index, batch in enumerate(batches):
        rest = await api.collect_batches(resume=json.loads(json.dumps(batch.end)), **options)
        records = [record for later in batches[index + 1 :] for record in later.records]
        assert [record for later in rest for record in later.records] == records, batch.end


# ---- pages


async def test_the_last_page_may_repeat(api: FakeApi) -> None:
    async def clamped(request: web.Request) -> web.Response:
        page = min(int(request.query["page"]), 3)
        return web.json_response(ITEMS[page * 4 - 4 : page * 4])

    api.handler = clamped
    batches = await api.collect_batches(params={"page": "{page}"})
    assert [record for batch in batches for record in batch.records] == ITEMS
    await check_resumes(api, batches, params={"page": "{page}"})


async def test_a_cursor_that_repeats_is_the_end_and_empty_pages_are_not(api: FakeApi) -> None:
    async def filtered(request: web.Request) -> web.Response:
        at = int(request.query.get("cursor", 0))
        return web.json_response({"items": ITEMS[at : at + 1] if at % 3 == 0 else [], "cursor": min(at + 1, 10)})

    api.handler = filtered
    assert await api.collect_ids(records="items", params={"cursor": "{cursor}"}, next="cursor") == [1, 4, 7, 10]
    assert len(api.requests) == 11


@pytest.mark.costly
async def test_cursors_without_end_fail_until_the_task_says_where_they_end(api: FakeApi) -> None:
    async def endless(request: web.Request) -> web.Response:
        at = int(request.query.get("cursor", 0))
        return web.json_response({"items": [] if at else ITEMS, "next": at + 1})

    api.handler = endless
    options: dict[str, Any] = {"records": "items", "params": {"cursor": "{cursor}"}, "next": "next"}
    with pytest.raises(Permanent, match="1,000 empty pages") as failure:
        await api.collect_batches(**options)
    assert len(await api.collect_ids(**options, has_more=str(failure.value).split('"')[-2])) == 10


@pytest.mark.parametrize(
    ("more", "options", "says"),
    [
        ({"meta": {"next_cursor": "5", "total": 15}}, {"next": "meta.next-cursor"}, "no 'meta.next-cursor'"),
        ({"total": 15}, {}, "total = 15"),
        ({"meta": {"has_more": True}}, {}, "meta.has_more = True"),
        ({"next_page_token": "x"}, {}, "next_page_token = x"),
    ],
)
async def test_one_page_of_many_is_not_taken_for_all(
    api: FakeApi, more: dict[str, Any], options: dict[str, Any], says: str
) -> None:
    api.handler = respond_with(lambda: web.json_response({"items": ITEMS, **more}))
    with pytest.raises(Permanent, match=says):
        await api.collect_batches(records="items", **options)
    assert len(await api.collect_ids(records="items", next="")) == 10


async def test_a_total_in_a_header_counts_too(api: FakeApi) -> None:
    api.handler = respond_with(lambda: web.json_response(ITEMS, headers={"X-Total-Count": "250"}))
    with pytest.raises(Permanent, match="header:X-Total-Count = 250"):
        await api.collect_batches()


async def test_the_object_with_the_cursor_says_whether_more_follows(api: FakeApi) -> None:
    """As in GraphQL, where the last page has a cursor too."""
    page = {"nodes": ITEMS, "pageInfo": {"endCursor": "x", "hasNextPage": False}}
    api.handler = respond_with(lambda: web.json_response({"data": {"repository": {"issues": page}}}))
    body = {"query": "query($after: String) { … }", "variables": {"after": "{cursor}"}}
    path = "data.repository.issues"
    ids = api.collect_ids(method="POST", body=body, records=f"{path}.nodes", next=f"{path}.pageInfo.endCursor")
    assert len(await ids) == 10
    assert len(api.requests) == 1


async def test_the_next_url_of_an_inner_server_is_requested_at_the_configured_origin(api: FakeApi) -> None:
    async def behind(request: web.Request) -> web.Response:
        page = int(request.query.get("page", 1))
        following = f"http://inner:8080/rows?page={page + 1}" if page < 3 else None
        return web.json_response({"results": [{"id": page}], "next": following})

    api.handler = behind
    assert await api.collect_ids(url=api.build_url("/api/rows"), records="results") == [1, 2, 3]
    assert {request.path for request in api.requests} == {"/api/rows"}


async def test_a_search_is_posted_with_the_cursor_in_its_body(api: FakeApi) -> None:
    async def search(request: web.Request) -> web.Response:
        body = await request.json()
        assert (request.method, dict(request.query), body.pop("size")) == ("POST", {}, 4)
        after = body.pop("search_after", [0])
        assert body == {"filter": {"open": True}, "key": "canary"}
        hits = [{"_source": item, "sort": [item["id"]]} for item in ITEMS[after[0] :][:4]]
        return web.json_response({"hits": {"hits": hits}})

    api.handler = search
    options: dict[str, Any] = {
        "method": "POST",
        "body": {"filter": {"open": True}, "size": 4, "search_after": "{cursor}", "key": {"secret": "K"}},
        "records": "hits.hits[]._source",
        "next": "hits.hits[-1].sort",
        "secrets": {"K": "canary"},
    }
    batches = await api.collect_batches(**options)
    assert [record for batch in batches for record in batch.records] == ITEMS
    await check_resumes(api, batches, **options)


async def test_parameters_may_be_numbers_and_lists(api: FakeApi) -> None:
    api.handler = respond_with(lambda: web.json_response([]))
    await api.collect_batches(params={"status": ["open", "new"], "limit": 50, "all": True})
    assert list(api.requests[0].query.items()) == [
        ("status", "open"),
        ("status", "new"),
        ("limit", "50"),
        ("all", "true"),
    ]


# ---- signing in


@pytest.mark.parametrize("lifetime", [3600, "1h"])
async def test_a_token_is_fetched_once_and_again_after_a_401(api: FakeApi, lifetime: int | str) -> None:
    """Page 2 refuses the first token. The run goes on there with a new one."""
    tokens: list[dict[str, str]] = []

    async def handle(request: web.Request) -> web.Response:
        if request.path == "/token":
            assert request.headers["Authorization"] == "Basic bWU6Y2FuYXJ5"
            tokens.append(dict(await request.post()))  # type: ignore[arg-type]
            return web.json_response({"access_token": f"t{len(tokens)}", "expires_in": lifetime})
        page = int(request.query["page"])
        if request.headers["Authorization"] != f"Bearer t{min(page, 2)}":
            return web.json_response({"error": "expired"}, status=401)
        return web.json_response([{"id": page}] if page < 4 else [])

    api.handler = handle
    auth = {
        "type": "oauth2",
        "token_url": api.build_url("/token"),
        "client_id": "me",
        "client_secret": {"secret": "S"},
    }
    options: dict[str, Any] = {"auth": auth, "params": {"page": "{page}"}, "secrets": {"S": "canary"}}
    assert await api.collect_ids(**options) == [1, 2, 3]
    assert tokens == [{"grant_type": "client_credentials"}] * 2
    got, error = await collect_until_error(api, {"page": 1}, **options)
    assert (got, len(tokens)) == ([], 3)
    assert isinstance(error, Permanent)


async def test_a_client_that_belongs_into_the_form_is_sent_there(api: FakeApi) -> None:
    async def handle(request: web.Request) -> web.Response:
        if request.path != "/token":
            return web.json_response([{"token": request.query["key"]}])
        form = await request.post()
        if "client_secret" not in form:
            return web.json_response({"error": "invalid_client"}, status=401)
        return web.json_response({"data": {"token": form["refresh_token"]}})

    api.handler = handle
    auth = {"type": "oauth2", "token_url": api.build_url("/token"), "client_id": "me", "client_secret": {"secret": "S"},
            "refresh_token": {"secret": "S"}, "token_path": "data.token"}  # fmt: skip
    (batch,) = await api.collect_batches(auth=auth, secrets={"S": "canary"}, params={"key": "{token}"})
    assert batch.records == [{"token": "canary"}]
    assert "Authorization" not in api.requests[-1].headers


@pytest.mark.parametrize("status", [200, 302])
async def test_a_login_gives_a_cookie(api: FakeApi, status: int) -> None:
    async def handle(request: web.Request) -> web.Response:
        if request.path == "/login":
            assert await request.json() == {"user": "u", "password": "canary"}
            answer = web.Response(status=status, headers={"Location": "/home"})
            answer.set_cookie("session", "s-1")
            return answer
        return web.json_response(ITEMS if request.cookies.get("session") == "s-1" else [])

    api.handler = handle
    auth = {"type": "login", "url": api.build_url("/login"), "body": {"user": "u", "password": {"secret": "P"}}}
    assert len(await api.collect_ids(auth=auth, secrets={"P": "canary"})) == 10


async def test_an_error_does_not_show_the_token_that_a_login_gave(api: FakeApi) -> None:
    async def handle(request: web.Request) -> web.Response:
        if request.path == "/login":
            answer = web.json_response({"token": "canary-9"})
            answer.set_cookie("session", "s-1")
            return answer
        assert request.cookies == {"session": "s-1"}
        return web.json_response({"error": f"no rights for {request.headers['Authorization']}"}, status=403)

    api.handler = handle
    with pytest.raises(Permanent, match=r"no rights for Bearer \*\*\*"):
        await api.collect_batches(auth={"type": "login", "url": api.build_url("/login"), "token_path": "token"})


# ---- what answers mean


@pytest.mark.parametrize(
    ("status", "headers", "body", "after"),
    [
        (429, {}, "", None),
        (429, {"X-RateLimit-Reset": str(int(NOW) + 40)}, "", 40),
        (403, {"X-RateLimit-Remaining": "0", "X-RateLimit-Reset": str(int(NOW) + 40)}, "", 40),
        (403, {}, '{"error": "API rate limit exceeded"}', None),
        (503, {"Retry-After": "7"}, "", 7),
        (202, {}, '{"state": "queued"}', None),
        (200, {}, '{"success": false, "message": "quota used up", "items": []}', None),
    ],
)
async def test_a_limit_is_waited_for(
    api: FakeApi, status: int, headers: dict[str, str], body: str, after: float | None
) -> None:
    api.handler = respond_with(lambda: web.Response(status=status, headers=headers, text=body))
    with pytest.raises(Retryable) as caught:
        await api.collect_batches(records="items")
    assert (caught.value.after, caught.value.give_up_after) == (after, 86_400)


async def test_a_failure_is_no_limit_whatever_the_quota_says(api: FakeApi) -> None:
    api.handler = respond_with(lambda: web.Response(status=502, headers={"X-RateLimit-Reset": str(int(NOW) + 3000)}))
    with pytest.raises(Retryable) as caught:
        await api.collect_batches()
    assert (caught.value.after, caught.value.give_up_after) == (None, None)


@pytest.mark.parametrize(
    "body",
    [
        {"success": False, "errors": ["no valid key"], "data": []},
        {"ok": False, "error": "no valid key"},
        {"errors": [{"message": "no valid key"}], "data": None},
    ],
)
async def test_an_error_with_a_good_status_is_no_empty_list(api: FakeApi, body: dict[str, Any]) -> None:
    api.handler = respond_with(lambda: web.json_response(body))
    with pytest.raises(Permanent, match="no valid key"):
        await api.collect_batches(records="data")


async def test_rules_say_what_an_answer_means(api: FakeApi) -> None:
    rules = [
        {"status": 404, "when": "code == 'none'", "action": "ignore"},
        {"when": "state == 'busy'", "action": "wait", "retry_after": "seconds"},
        {"when": "header:X-Odd", "action": "retry"},
        {"status": 418, "action": "accept"},
    ]
    api.handler = respond_with(lambda: web.json_response({"code": "none"}, status=404))
    assert await api.collect_ids(response_actions=rules) == []
    api.handler = respond_with(lambda: web.json_response({"code": "else"}, status=404))
    with pytest.raises(Permanent, match="404"):
        await api.collect_batches(response_actions=rules)
    api.handler = respond_with(lambda: web.json_response({"state": "busy", "seconds": 3}))
    with pytest.raises(Retryable) as caught:
        await api.collect_batches(response_actions=rules)
    assert caught.value.after == 3
    api.handler = respond_with(lambda: web.json_response([], headers={"X-Odd": "yes"}))
    with pytest.raises(Retryable):
        await api.collect_batches(response_actions=rules)
    api.handler = respond_with(lambda: web.json_response(ITEMS, status=418))
    assert len(await api.collect_ids(response_actions=rules)) == 10


# ---- shapes of records


@pytest.mark.parametrize(
    ("body", "options", "records"),
    [
        ({"version": "1.2", "queue": {"size": 3}}, {}, [{"version": "1.2", "queue": {"size": 3}}]),
        ({"name": "x", "alerts": [{"id": 1}]}, {"records": "@"}, [{"name": "x", "alerts": [{"id": 1}]}]),
        ({"EUR": {"rate": 1}, "USD": {"rate": 2}}, {"records": "values(@)"}, [{"rate": 1}, {"rate": 2}]),
        ([["day", "hits"], ["a", 5], ["b"]], {}, [{"day": "a", "hits": 5}, {"day": "b", "hits": None}]),
        ([[1, 2], [3, 4]], {"columns": ["a", "b"]}, [{"a": 1, "b": 2}, {"a": 3, "b": 4}]),
        ({"t": ["a", "b"], "v": [1, None]}, {}, [{"t": "a", "v": 1}, {"t": "b", "v": None}]),
        ({"name": "A1", "line": [[1, 2], [3, 4]]}, {}, [{"name": "A1", "line": [[1, 2], [3, 4]]}]),
        ({"data": None}, {"records": "data.items"}, []),
        ({"kind": "list"}, {"records": "items || `[]`"}, []),
    ],
)
async def test_records_have_many_shapes(
    api: FakeApi, body: Any, options: dict[str, Any], records: list[dict[str, Any]]
) -> None:
    api.handler = respond_with(lambda: web.json_response(body))
    (batch,) = await api.collect_batches(**options)
    assert batch.records == records


@pytest.mark.parametrize(
    ("body", "hint"),
    [
        (
            {"results": [], "rows": [[1, "a"]], "columns": ["id", "name"]},
            'records = "rows" and columns = ["id", "name"]',
        ),
        ({"id": 1, "rows": [[1]], "fields": ["id"]}, 'records = "rows" and columns = ["id"]'),
        ({"results": [], "data": {"items": [{"id": 1}]}}, 'records = "data.items",'),
    ],
)
async def test_the_hint_names_the_list_with_the_records(api: FakeApi, body: Any, hint: str) -> None:
    api.handler = respond_with(lambda: web.json_response(body))
    with pytest.raises(Permanent) as refusal:
        await api.collect_batches()
    assert hint in str(refusal.value)


async def test_short_rows_of_csv_are_dead_letters(api: FakeApi) -> None:
    api.handler = respond_with(lambda: web.Response(text="id,name,name\n1,a,b\n2\n", content_type="text/csv"))
    (batch,) = await api.collect_batches()
    assert batch.records == [{"id": "1", "name": "a", "name_3": "b"}]
    assert [rejected.reason for rejected in batch.rejected] == ["has 1 value, but there are 3 columns"]


# ---- parents


async def serve_rooms(request: web.Request) -> web.Response:
    """Two pages of rooms, and the visitors of each, two pages of them too. Room 3 is gone."""
    page, parts = int(request.query.get("page", 1)), request.path.strip("/").split("/")
    if len(parts) == 1:
        return web.json_response([{"id": 2 * page - 1}, {"id": 2 * page}] if page <= 2 else [])
    if parts[1] == "3":
        return web.json_response({"error": "gone"}, status=404)
    return web.json_response([{"visitor": f"{parts[1]}-{page}-{n}"} for n in range(2)] if page <= 2 else [])


async def test_a_child_request_is_made_for_each_parent_record(api: FakeApi) -> None:
    api.handler = serve_rooms
    options: dict[str, Any] = {
        "url": api.build_url("/rooms/{parent.id}/visitors"),
        "params": {"page": "{page}"},
        "parent": {"url": api.build_url("/rooms"), "params": {"page": "{page}"}},
        "add_fields": {"room": "{parent.id}", "read": "{now:%Y}"},
    }
    batches = await api.collect_batches(**options)
    records = [record for batch in batches for record in batch.records]
    assert records == [
        {"visitor": f"{room}-{page}-{n}", "room": room, "read": "2023"}
        for room in (1, 2, 4)
        for page in (1, 2)
        for n in range(2)
    ]
    (gone,) = [dropped for batch in batches for dropped in batch.dropped]
    assert (gone.count, gone.expected) == (1, False)
    assert "/rooms/3/visitors (parameters: page=1): 404" in gone.example
    await check_resumes(api, batches, **options)


async def test_children_are_requested_side_by_side_and_come_in_order(api: FakeApi) -> None:
    """The third one fails. What stands before it is kept, and nothing else is left behind."""
    now, most, several = 0, 0, asyncio.Event()

    async def handle(request: web.Request) -> web.Response:
        nonlocal now, most
        if request.path == "/rooms":
            return web.json_response(list(range(8)))
        now, most = now + 1, max(most, now + 1)
        if now >= 3:
            several.set()
        await asyncio.wait_for(several.wait(), HANG_TIMEOUT)
        await asyncio.sleep(0.01 * (8 - int(request.path[-1])))
        now -= 1
        return web.json_response([{"in": request.path[-1]}], status=500 if request.path[-1] == "3" else 200)

    api.handler = handle
    options: dict[str, Any] = {"url": api.build_url("/rooms/{parent}"), "parent": {"url": api.build_url("/rooms")}}
    got, error = await collect_until_error(api, **options)
    assert [record["in"] for batch in got for record in batch.records] == ["0", "1", "2"]
    assert isinstance(error, Retryable)
    assert 3 <= most <= 5


async def test_a_field_of_a_parent_may_begin_with_parent(api: FakeApi) -> None:
    async def handle(request: web.Request) -> web.Response:
        rows = [{"id": 1, "parent_id": 7}] if request.path == "/folders" else [{"sent": request.query.get("above")}]
        return web.json_response(rows)

    api.handler = handle
    (batch,) = await api.collect_batches(
        parent={"url": api.build_url("/folders")},
        params={"above": "{parent.parent_id}"},
        add_fields={"above": "{parent.parent_id}"},
    )
    assert list(batch.records) == [{"sent": "7", "above": 7}]


async def test_parents_may_be_chained_and_may_be_plain_ids(api: FakeApi) -> None:
    async def handle(request: web.Request) -> web.Response:
        parts = request.path.strip("/").split("/")
        if len(parts) == 1:
            return web.json_response(["x", "y"])
        if len(parts) == 2:
            return web.json_response({"repos": [{"n": 1}, {"n": 2}]})
        return web.json_response([{"path": request.path}])

    api.handler = handle
    options: dict[str, Any] = {
        "url": api.build_url("/orgs/{parent.parent}/{parent.n}"),
        "parent": [{"url": api.build_url("/orgs")}, {"url": api.build_url("/orgs/{parent}"), "records": "repos"}],
    }
    batches = await api.collect_batches(**options)
    paths = [record["path"] for batch in batches for record in batch.records]
    assert paths == ["/orgs/x/1", "/orgs/x/2", "/orgs/y/1", "/orgs/y/2"]
    await check_resumes(api, batches, **options)


async def test_parents_that_change_during_a_wait_are_not_mixed_up(api: FakeApi) -> None:
    """Room 1 is deleted while the run waits after room 2. The run goes on with room 3."""
    ids = [1, 2, 3]

    async def handle(request: web.Request) -> web.Response:
        if request.path == "/rooms":
            return web.json_response([{"id": number} for number in ids])
        return web.json_response([{"in": request.path[-1]}])

    api.handler = handle
    options: dict[str, Any] = {"url": api.build_url("/rooms/{parent.id}"), "parent": {"url": api.build_url("/rooms")}}
    batches = await api.collect_batches(**options)
    ids.remove(1)
    rest = await api.collect_batches(resume=batches[1].end, **options)
    assert [record for batch in rest for record in batch.records] == [{"in": "3"}]


async def test_a_report_is_ordered_once_waited_for_and_fetched(api: FakeApi) -> None:
    """The file lies on another server, which gets no credentials."""
    asked: list[str] = []
    async with serve_api() as files:
        files.handler = respond_with(lambda: web.json_response(ITEMS))

        async def handle(request: web.Request) -> web.Response:
            asked.append(request.method)
            if request.method == "POST":
                return web.json_response({"id": "r1"}, status=202)
            ready = len(asked) > 3
            return web.json_response(
                {"status": "DONE" if ready else "RUNNING", "url": files.build_url("/r1?sig=a%2Fb")}
            )

        api.handler = handle
        options: dict[str, Any] = {
            "url": "{parent.url}",
            "parent": [
                {"url": api.build_url("/reports"), "method": "POST", "body": {"type": "sales"}},
                {
                    "url": api.build_url("/reports/{parent.id}"),
                    "response_actions": [{"when": "status != 'DONE'", "action": "wait", "retry_after": 5}],
                },
            ],
            "auth": {"type": "bearer", "token": {"secret": "T"}},
            "secrets": {"T": "canary"},
        }
        position, records = None, []
        for _ in range(3):
            got, error = await collect_until_error(api, position, **options)
            records += [record for batch in got for record in batch.records]
            position = json.loads(json.dumps(got[-1].end)) if got else position
        assert error is None
        assert records == ITEMS
        assert asked == ["POST", "GET", "GET", "GET"]
        assert "canary" not in str(files.requests[0].headers)
        assert files.requests[0].query["sig"] == "a/b"


async def test_the_source_is_checked_and_described_with_its_first_page(api: FakeApi) -> None:
    rows = [{"id": 1, "at": None, "ok": True}, {"id": 2, "at": "2024", "tags": [], "in": {}}]
    api.handler = respond_with(lambda: web.json_response(rows))
    source = await api.make_source(params={"page": "{page}", "since": "{since:%Y-%m-%d}"})
    await source.check_connection()
    (stream,) = await source.discover()
    assert (stream.name, stream.schema.key) == ("items", ("id",))
    types = {field.name: str(field.type) for field in stream.schema.fields}
    assert types == {"id": "int64", "ok": "boolean", "at": "text", "tags": "json", "in": "json"}
    assert [request.query_string for request in api.requests] == ["page=1"] * 2
    api.handler = respond_with(lambda: web.Response(status=401, text="who are you?"))
    with pytest.raises(Permanent, match="who are you"):
        await source.check_connection()
    asked = len(api.requests)
    order = await api.make_source(url="{parent.url}", parent={"url": api.build_url(), "method": "POST"})
    await order.check_connection()
    assert len(api.requests) == asked


# ---- time


async def test_long_times_are_requested_in_windows(api: FakeApi) -> None:
    async def month(request: web.Request) -> web.Response:
        since, until = request.query["from"], request.query["to"]
        return web.json_response(
            [{"at": f"2023-{n:02}-05"} for n in range(1, 13) if since <= f"2023-{n:02}-05" < until]
        )

    api.handler = month
    options: dict[str, Any] = {
        "params": {"from": "{since:%Y-%m-%d}", "to": "{until:%Y-%m-%d}"},
        "window": "month",
        "request": {"mode": "incremental", "since": Since("at", "2023-08-20")},
    }
    batches = await api.collect_batches(**options)
    assert [record["at"] for batch in batches for record in batch.records] == [
        "2023-09-05",
        "2023-10-05",
        "2023-11-05",
    ]
    assert [request.query["from"] for request in api.requests] == [
        "2023-08-20",
        "2023-09-01",
        "2023-10-01",
        "2023-11-01",
    ]
    assert api.requests[-1].query["to"] == "2023-11-14"
    await check_resumes(api, batches, **options)
    with pytest.raises(Permanent, match=r"set start in \[incremental\]"):
        await api.collect_batches(**{**options, "request": {"mode": "incremental", "since": Since("at")}})


@pytest.mark.parametrize(
    ("form", "layout"),
    [
        ("%Y-%m-%dT%H:%M:%S", None),
        ("%Y-%m-%d %H:%M:%S UTC", "%Y-%m-%d"),
        ("%Y%m%d", "%Y%m%d"),
        ("%a, %d %b %Y %H:%M:%S GMT", "%a, %d %b %Y"),
        ("%d.%m.%Y", "%d.%m.%Y"),
        ("epoch", "epoch"),
        ("epoch_ms", "epoch_ms"),
    ],
)
async def test_times_are_compared_however_an_api_writes_them(api: FakeApi, form: str, layout: str | None) -> None:
    days = [f"2024-{month:02}-{day:02}" for month in (1, 2) for day in (9, 20)]
    rows = [{"id": day, "at": render_template(f"{{since:{form}}}", {"since": day})} for day in days]

    async def pages(request: web.Request) -> web.Response:
        page = int(request.query["page"])
        return web.json_response(rows[2 * page - 2 : 2 * page])

    api.handler = pages
    wanted = {"mode": "range", "range": Range(field="at", from_="2024-01-15", to="2024-02-15")}
    batches = await api.collect_batches(request=wanted, params={"page": "{page}"})
    assert [record["id"] for batch in batches for record in batch.records] == days[1:3]
    assert batches[0].end.get("as") == layout
    await check_resumes(api, batches, request=wanted, params={"page": "{page}"})


async def test_dates_become_a_cursor_that_sorts(api: FakeApi) -> None:
    """As text, 01.02.2024 would come before 31.12.2023."""
    days = ["30.12.2023", "31.12.2023", "01.02.2024"]
    api.handler = respond_with(lambda: web.json_response([{"at": day} for day in days]))
    (batch,) = await api.collect_batches(request={"mode": "incremental", "since": Since("at")})
    assert (batch.max_cursor, len(batch.records)) == ("2024-02-01T00:00:00Z", 3)
    days.append("02.02.2024")
    (batch,) = await api.collect_batches(request={"mode": "incremental", "since": Since("at", batch.max_cursor)})
    assert [record["at"] for record in batch.records] == ["02.02.2024"]
    assert batch.max_cursor == "2024-02-02T00:00:00Z"


async def test_dates_that_may_be_american_are_refused_until_the_task_says_so(api: FakeApi) -> None:
    api.handler = respond_with(lambda: web.json_response([{"at": "01/02/2024"}, {"at": "03/02/2024"}]))
    since: dict[str, Any] = {"mode": "incremental", "since": Since("at", "2024-02-15")}
    with pytest.raises(Permanent, match=r"formats = .*%d/%m/%Y"):
        await api.collect_batches(request=since)
    (batch,) = await api.collect_batches(request=since, formats={"at": "%m/%d/%Y"})
    assert batch.records == [{"at": "03/02/2024"}]


async def test_what_a_range_leaves_out_is_counted_with_its_reason(api: FakeApi) -> None:
    rows = [{"at": "2024-01-02"}, {"at": "2024-03-01"}, {"at": 5}, {"at": None}, {}]
    api.handler = respond_with(lambda: web.json_response(rows))
    wanted = {"mode": "range", "range": Range(field="at", from_="2024-01-01", to="2024-02-01")}
    (plan,) = await api.plan_shards(wanted)
    (batch,) = await api.collect_batches(request=wanted, shard=plan)
    assert batch.records == rows[:1]
    assert [(dropped.count, dropped.expected, dropped.example) for dropped in batch.dropped] == [
        (1, True, "2024-03-01"), (1, False, "5"), (2, False, "")
    ]  # fmt: skip
    (batch,) = await api.collect_batches(request=wanted, shard=plan, params={"day": "{since}"})
    assert batch.records == [rows[0], rows[3], rows[4]]


async def test_an_empty_object_is_a_row_only_if_the_task_fills_it(api: FakeApi) -> None:
    api.handler = respond_with(lambda: web.json_response({}))
    assert await api.collect_ids() == []
    assert await api.collect_ids(add_fields={"id": 7}) == [7]


async def test_half_a_character_is_named(api: FakeApi) -> None:
    api.handler = respond_with(lambda: web.json_response([{"id": 1, "name": "cut \ud83d"}]))
    _, error = await collect_until_error(api)
    assert r"\ud83d is only half of a character" in str(error)
