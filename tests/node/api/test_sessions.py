"""How a browser gets in, and what keeps others out who make it send its cookie."""

import asyncio
from typing import Any

import pytest
from aiohttp import ClientSession, CookieJar
from yarl import URL

from collect_node import Client
from node.api import sessions
from node.api.sessions import HEADER
from node.clock import boottime
from tests.node.running import RunningNode

PATH = "/v1/cluster"


def browser(node: RunningNode) -> ClientSession:
    return ClientSession(node.url, cookie_jar=CookieJar(unsafe=True))


async def status(http: ClientSession, headers: dict[str, str], method: str = "GET", path: str = PATH) -> int:
    async with http.request(method, path, headers=headers) as response:
        return response.status


async def enter(http: ClientSession, authorization: str) -> dict[str, str]:
    """The header that goes with the cookie."""
    async with http.post("/v1/sessions", headers={"Authorization": authorization}) as response:
        assert response.status == 201
        cookie = response.headers["Set-Cookie"]
        assert "HttpOnly" in cookie
        assert "SameSite=Strict" in cookie
        return {HEADER: (await response.json())["key"]}


async def test_a_session_needs_both_halves(node: RunningNode) -> None:
    """Another page on this host can make the browser send the cookie, but not the key."""
    async with browser(node) as http, browser(node) as stranger:
        key = await enter(http, node.headers["Authorization"])
        assert await status(http, key) == 200
        assert await status(http, {}) == 401
        assert await status(http, {}, "POST", "/v1/tasks:cancel?all=true") == 401
        assert await status(http, {HEADER: "x" + key[HEADER][1:]}) == 401
        assert await status(http, {HEADER: "\udcff"}) == 401
        assert await status(stranger, key) == 401


async def test_a_code_opens_one_session(node: RunningNode, client: Client) -> None:
    code = (await client.create_session_code()).code
    async with browser(node) as http:
        key = await enter(http, f"Code {code}")
        assert await status(http, key) == 200
        assert await status(http, {"Authorization": f"Code {code}"}) == 401
        assert await status(http, {"Authorization": "Code"}) == 401


async def test_a_session_ends(node: RunningNode, client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    now = boottime()
    async with browser(node) as http:
        code = (await client.create_session_code()).code
        key = await enter(http, node.headers["Authorization"])
        monkeypatch.setattr(sessions, "boottime", lambda: now + sessions.SESSION_LIFE - 60)
        assert await status(http, key) == 200, "use prolongs it"
        assert await status(http, {"Authorization": f"Code {code}"}) == 401
        monkeypatch.setattr(sessions, "boottime", lambda: now + sessions.SESSION_LIFE + 60)
        assert await status(http, key) == 200
        monkeypatch.setattr(sessions, "boottime", lambda: now + 3 * sessions.SESSION_LIFE)
        assert await status(http, key) == 401


async def test_signing_out_ends_it_for_all_who_know_it(node: RunningNode) -> None:
    async with browser(node) as http:
        key = await enter(http, node.headers["Authorization"])
        cookies: dict[str, Any] = {each.key: each.value for each in http.cookie_jar}
        assert await status(http, key, "DELETE", "/v1/sessions") == 204
        async with ClientSession(node.url, cookies=cookies) as thief:
            assert await status(thief, key) == 401


async def test_nobody_gets_in_without_the_token(node: RunningNode) -> None:
    async with browser(node) as http:
        for wrong in ({}, {"Authorization": "Bearer wrong"}, {"Authorization": "Code wrong"}):
            assert await status(http, wrong, "POST", "/v1/sessions") == 401


async def test_cookies_of_strangers_are_no_fault_of_the_node(
    node: RunningNode, caplog: pytest.LogCaptureFixture
) -> None:
    for head in ('Host: x:y:z\r\nCookie: =;;"\\x', f"Host: []\r\nCookie: collect-{node.app.me}=\xff; a=b=c"):
        reader, writer = await asyncio.open_connection("127.0.0.1", URL(node.url).port)
        writer.write(f"GET {PATH} HTTP/1.1\r\n{head}\r\nConnection: close\r\n\r\n".encode("latin-1"))
        assert b" 401 " in await reader.readline()
        writer.close()
        await writer.wait_closed()
    assert "failed" not in caplog.text
