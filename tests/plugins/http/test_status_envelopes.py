"""Errors with status 200 and expired logins, which an API reports in a code and a message of any language."""

import json
import tomllib
from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiohttp import web

from collect_node.plugin import Permanent
from plugins.http import sign_in
from plugins.shared.records.status_envelopes import read_status_envelope
from tests.plugins.http_server import FakeApi, respond_with, serve_api

ROWS = [{"id": number} for number in range(6)]


@pytest.fixture
async def api() -> AsyncIterator[FakeApi]:
    sign_in._sessions.clear()
    async with serve_api() as server:
        yield server


@pytest.mark.parametrize(
    "document",
    [
        {"code": 1, "msg": "请求太快", "data": None},
        {"retCode": "E42", "retMsg": "忙", "retData": {}, "traceId": "t1", "timestamp": 17},
        {"errno": 7, "errmsg": "", "result": {"list": [], "total": 0, "pageNo": 1}},
        {"status": "0", "info": "CUQPS", "infocode": "10020", "count": "0", "pois": []},
        {"state": 2, "message": "слишком часто", "obj": None},
        {"código": 9, "mensaje": "espere", "datos": []},
        {"code": 9, "description": "zu schnell", "daten": None},
        {"code": 9, "data": None},
        {"response": {"header": {"resultCode": "22", "resultMsg": "초과"}, "body": {"items": "", "totalCount": 0}}},
        {"meta": {"code": 5, "msg": "混雑"}, "data": []},
        {"Успех": False, "Сообщение": "недоступен", "Данные": []},
        {"succeeded": False, "message": "Slow down", "data": None},
    ],
)
def test_an_envelope_without_data_is_recognised(document: Any) -> None:
    envelope = read_status_envelope(document)
    assert envelope is not None
    assert envelope.has_data_field


@pytest.mark.parametrize(
    "document",
    [
        {"code": 0, "msg": "ok", "data": {"count": 0}},
        {"code": 0, "msg": "ok", "data": 0},
        {"code": 0, "msg": "ok", "data": {"balance": None}},
        {"code": "DE", "cities": []},
        {"deliverable": False, "message": "No such mailbox"},
        {"code": "E1", "description": "Late", "parent": None},
        {"id": 7, "status": 3, "message": "Shipped", "data": None},
        {"status": 3, "message": "Shipped", "eta": None},
        {"data": {"code": 1, "message": "a ticket", "content": None}},
    ],
)
def test_a_record_is_no_envelope(document: Any) -> None:
    assert read_status_envelope(document) is None


def serve_pages(api: FakeApi, good: Any, end: Any, *, total: int | None = None) -> None:
    """Answer with two pages of three rows, and then with the code `end`."""

    async def answer(request: web.Request) -> web.Response:
        page = int(request.query["page"])
        rows = ROWS[3 * page - 3 : 3 * page]
        counts = {} if total is None or not rows else {"total": total}
        return web.json_response({"返回码": good if rows else end, "消息": "好", "data": rows, **counts})

    api.handler = answer


@pytest.mark.parametrize(("good", "end"), [(0, 1), (1, 0), (200, 0), ("A0000", 'B"1`'), (True, False)])
async def test_the_printed_rule_declares_a_code_to_be_the_end(api: FakeApi, good: Any, end: Any) -> None:
    serve_pages(api, good, end)
    options = {"params": {"page": "{page}"}, "records": "data"}
    with pytest.raises(Permanent, match="a page has no rows") as failure:
        await api.collect_ids(**options)

    rule = str(failure.value).partition(", set ")[2].rpartition("; with the action")[0]
    assert await api.collect_ids(**options, **tomllib.loads(rule)) == list(range(6))
    assert api.warnings == []


@pytest.mark.parametrize(
    ("status", "error"),
    [
        ({"isSuccess": True, "message": "好"}, {"isSuccess": False, "message": "请求太快", "data": None}),
        ({"isError": False, "message": ""}, {"isError": True, "message": "请求太快", "data": []}),
        ({"code": 0, "msg": "好"}, {"code": 200, "msg": "请求太快", "data": []}),
        ({"code": 0, "msg": "好"}, {"code": 9, "msg": "请求太快", "data": {"retryAfter": 3}}),
        ({}, {"Response": {"Error": {"Code": "Busy", "Message": "请求太快"}, "RequestId": "b"}}),
    ],
)
async def test_an_error_of_any_form_on_a_later_page_fails(api: FakeApi, status: dict[str, Any], error: Any) -> None:
    pages = [status | {"data": ROWS[:3]}, status | {"data": ROWS[3:]}, status | {"data": []}]

    async def answer(request: web.Request) -> web.Response:
        return web.json_response(pages[int(request.query["page"]) - 1])

    api.handler = answer
    assert await api.collect_ids(params={"page": "{page}"}) == list(range(6))
    assert api.warnings == []

    pages[1] = error
    with pytest.raises(Permanent, match=r"请求太快|u8bf7"):
        await api.collect_ids(params={"page": "{page}"})


@pytest.mark.parametrize(("end", "total"), [(1, None), (40001, 6)], ids=["usual code", "total is reached"])
async def test_an_empty_page_ends_a_list_without_a_word(api: FakeApi, end: int, total: int | None) -> None:
    serve_pages(api, 1, end, total=total)
    assert await api.collect_ids(params={"page": "{page}"}, records="data") == list(range(6))
    assert api.warnings == []


@pytest.mark.parametrize(
    ("code", "message"),
    [
        (500, "No database connection"),
        (429, "no more data"),
        ("503", ""),
        (7, "Internal error: index was out of range"),
    ],
)
async def test_words_do_not_turn_an_error_into_the_end(api: FakeApi, code: Any, message: str) -> None:
    async def answer(request: web.Request) -> web.Response:
        is_first = request.query["page"] == "1"
        return web.json_response({"code": 0, "msg": "ok", "data": ROWS} if is_first else end)

    api.handler = answer
    end = {"code": code, "msg": message, "data": None}
    with pytest.raises(Permanent, match="error-page"):
        await api.collect_ids(params={"page": "{page}"})

    for words in ("No more data", "page is out of range"):
        end = {"code": 7, "msg": words, "data": None}
        assert await api.collect_ids(params={"page": "{page}"}) == list(range(6))


async def test_the_usual_code_is_that_of_the_endpoint_whatever_date_its_path_has(api: FakeApi) -> None:
    pages = {
        "/sales/2026-12-01": {"code": 1, "msg": "好", "data": ROWS},
        "/sales/2026-12-02": {"code": 1, "msg": "无", "data": []},
        "/sales/2026-12-03": {"code": 0, "msg": "忙", "data": []},
        "/stock/2026-12-03": {"code": 0, "msg": "无", "data": []},
    }

    async def answer(request: web.Request) -> web.Response:
        return web.json_response(pages[request.path])

    api.handler = answer
    api.shared = {}
    assert await api.collect_ids(url=api.build_url("/sales/2026-12-01")) == list(range(6))
    assert await api.collect_ids(url=api.build_url("/sales/2026-12-02")) == []
    with pytest.raises(Permanent, match="code = 0 is not the code of those that have"):
        await api.collect_ids(url=api.build_url("/sales/2026-12-03"))
    assert await api.collect_ids(url=api.build_url("/stock/2026-12-03")) == []


@pytest.mark.parametrize(
    ("document", "stops"),
    [
        ({"code": 1, "msg": "请求太快", "data": None}, True),
        ({"code": 7, "msg": "請稍後", "data": {}}, True),
        ({"code": 10429, "msg": "请求太快"}, True),
        ({"code": 429, "msg": "success", "data": []}, True),
        ({"code": 0, "msg": "暂无数据", "data": None}, False),
        ({"code": 1, "msg": "操作成功", "data": None}, False),
        ({"code": 0, "msg": "fertig", "data": []}, False),
    ],
)
async def test_a_first_envelope_is_no_row_and_stops_if_its_code_may_be_an_error(
    api: FakeApi, document: Any, *, stops: bool
) -> None:
    api.handler = respond_with(lambda: web.json_response(document))
    if stops:
        with pytest.raises(Permanent, match="error-page"):
            await api.collect_batches()
    else:
        assert [row for batch in await api.collect_batches() for row in batch.records] == []
    assert api.warnings == []

    (batch,) = await api.collect_batches(response_actions=[{"status": 200, "action": "accept"}], records="@")
    assert list(batch.records) == [document]


class LoginApi:
    """An API whose tokens last for two requests. `refusal`: its answer to an expired one, and to the id `private`."""

    def __init__(self, api: FakeApi, refusal: dict[str, Any], status: int = 200, lifetime: int = 2) -> None:
        self.logins = 0
        self._requests_left: dict[str, int] = {}
        self._refusal = refusal
        self._status = status
        self._lifetime = lifetime
        self.auth = {"type": "login", "url": api.build_url("/login"), "token_path": "token"}
        api.handler = self._answer

    async def _answer(self, request: web.Request) -> web.Response:
        if request.path == "/login":
            self.logins += 1
            self._requests_left[f"Bearer token-{self.logins}"] = self._lifetime
            return web.json_response({"token": f"token-{self.logins}"})

        token = request.headers["Authorization"]
        if not self._requests_left[token] or "private" in request.path:
            return web.Response(status=self._status, text=json.dumps(self._refusal), content_type="application/json")
        self._requests_left[token] -= 1
        page = int(request.query.get("page", 1))
        return web.json_response({"code": 1, "msg": "好", "data": ROWS[page - 1 : page]})


REFUSALS: list[dict[str, Any]] = [
    {"code": 401, "msg": "登录状态已过期"},
    {"errcode": 42001, "errmsg": "access_token expired"},
    {"code": 10002, "msg": "сеанс истёк", "data": None},
    {"code": 1001, "msg": "未登录", "data": "NOT_LOGIN"},
    {"message": "トークンの有効期限が切れています"},
]


@pytest.mark.parametrize("refusal", REFUSALS)
async def test_a_token_that_expires_in_the_body_is_renewed(api: FakeApi, refusal: dict[str, Any]) -> None:
    server = LoginApi(api, refusal)
    options = {"auth": server.auth, "params": {"page": "{page}"}, "records": "data"}
    assert await api.collect_ids(**options) == list(range(6))
    assert server.logins == 4  # seven requests

    await api.collect_ids(**options | {"params": {}, "next": ""})
    assert await api.collect_ids(**options) == list(range(6)), "a later run begins with an expired token"


@pytest.mark.parametrize(("refusal", "status"), [*((refusal, 200) for refusal in REFUSALS), ({}, 401)])
async def test_bad_ids_cause_one_login_between_them(api: FakeApi, refusal: dict[str, Any], status: int) -> None:
    server = LoginApi(api, refusal, status, lifetime=100)
    for number in range(20):
        with pytest.raises(Permanent):
            await api.collect_ids(url=api.build_url(f"/private/{number}"), auth=server.auth, records="data.items[]")
    assert server.logins == 2


async def test_an_unknown_error_does_not_repeat_a_post(api: FakeApi) -> None:
    server = LoginApi(api, REFUSALS[-1])
    await api.collect_batches(url=api.build_url("/private"), auth=server.auth, method="POST")
    assert [request.path for request in api.requests] == ["/login", "/private"]
