"""Browser sessions: signing in, expiry, and protection against cross-site request forgery."""

import asyncio
from typing import Any

import pytest
from aiohttp import ClientSession, CookieJar
from yarl import URL

from collect_node import AsyncClient
from node.api import sessions
from node.api.sessions import HEADER
from node.base.clock import read_boottime
from tests.node.running import RunningNode
from tests.support.api_sessions import PATH, fetch_status, sign_in


def make_browser_session(node: RunningNode) -> ClientSession:
    return ClientSession(node.url, cookie_jar=CookieJar(unsafe=True))


async def test_a_session_needs_the_cookie_and_the_key(node: RunningNode) -> None:
    """Another page on this host can make the browser send the cookie, but not the key."""
    async with make_browser_session(node) as http, make_browser_session(node) as stranger:
        key = await sign_in(http, node.headers["Authorization"])
        assert await fetch_status(http, key) == 200
        assert await fetch_status(http, {}) == 401
        assert await fetch_status(http, {}, "POST", "/v1/tasks:cancel?all=true") == 401
        assert await fetch_status(http, {HEADER: ("y" if key[HEADER][0] == "x" else "x") + key[HEADER][1:]}) == 401
        assert await fetch_status(http, {HEADER: "\udcff"}) == 401
        assert await fetch_status(stranger, key) == 401


async def test_a_code_opens_one_session(node: RunningNode, client: AsyncClient) -> None:
    code = (await client.create_session_code()).code
    async with make_browser_session(node) as http:
        key = await sign_in(http, f"Code {code}")
        assert await fetch_status(http, key) == 200
        assert await fetch_status(http, {"Authorization": f"Code {code}"}) == 401
        assert await fetch_status(http, {"Authorization": "Code"}) == 401


async def test_a_session_expires_unless_it_is_used(
    node: RunningNode, client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = read_boottime()
    async with make_browser_session(node) as http:
        code = (await client.create_session_code()).code
        key = await sign_in(http, node.headers["Authorization"])
        monkeypatch.setattr(sessions, "read_boottime", lambda: now + sessions.SESSION_TTL - 60)
        assert await fetch_status(http, key) == 200, "use prolongs it"
        assert await fetch_status(http, {"Authorization": f"Code {code}"}) == 401
        monkeypatch.setattr(sessions, "read_boottime", lambda: now + sessions.SESSION_TTL + 60)
        assert await fetch_status(http, key) == 200
        monkeypatch.setattr(sessions, "read_boottime", lambda: now + 3 * sessions.SESSION_TTL)
        assert await fetch_status(http, key) == 401


async def test_signing_out_invalidates_copies_of_the_cookie(node: RunningNode) -> None:
    async with make_browser_session(node) as http:
        key = await sign_in(http, node.headers["Authorization"])
        cookies: dict[str, Any] = {each.key: each.value for each in http.cookie_jar}
        assert await fetch_status(http, key, "DELETE", "/v1/sessions") == 204
        async with ClientSession(node.url, cookies=cookies) as thief:
            assert await fetch_status(thief, key) == 401


async def test_nobody_gets_in_without_the_token(node: RunningNode) -> None:
    async with make_browser_session(node) as http:
        for wrong in ({}, {"Authorization": "Bearer wrong"}, {"Authorization": "Code wrong"}):
            assert await fetch_status(http, wrong, "POST", "/v1/sessions") == 401


async def test_a_malformed_cookie_gets_401_and_logs_no_error(
    node: RunningNode, caplog: pytest.LogCaptureFixture
) -> None:
    for head in ('Host: x:y:z\r\nCookie: =;;"\\x', f"Host: []\r\nCookie: collect-{node.app.me}=\xff; a=b=c"):
        reader, writer = await asyncio.open_connection("127.0.0.1", URL(node.url).port)
        writer.write(f"GET {PATH} HTTP/1.1\r\n{head}\r\nConnection: close\r\n\r\n".encode("latin-1"))
        assert b" 401 " in await reader.readline()
        writer.close()
        await writer.wait_closed()
    assert "failed" not in caplog.text
