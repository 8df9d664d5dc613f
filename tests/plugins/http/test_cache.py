"""What the REST source keeps in the cache: answers and tokens."""

from collections.abc import AsyncIterator

import pytest
from aiohttp import web

from collect_node.plugin import Retryable
from collect_node.plugin.testing import MemoryCache
from tests.plugins.http_server import FakeApi, respond_with, serve_api


@pytest.fixture
async def api() -> AsyncIterator[FakeApi]:
    async with serve_api() as server:
        server.cache = MemoryCache()
        yield server


async def test_a_good_answer_is_used_again_with_the_same_credentials(api: FakeApi) -> None:
    api.handler = respond_with(lambda: web.Response(text='[{"id": '))
    with pytest.raises(Retryable):
        await api.collect_ids(cache=60)
    api.handler = respond_with(lambda: web.json_response([{"id": len(api.requests)}]))
    assert await api.collect_ids(cache=60) == await api.collect_ids(cache=60) == [2]
    assert await api.collect_ids(cache=60, headers={"X-Key": "other"}) == [3]
    assert await api.collect_ids() == [4]


async def test_an_old_answer_is_used_if_the_server_confirms_it(api: FakeApi) -> None:
    api.handler = respond_with(lambda: web.json_response([{"id": 1}], headers={"ETag": '"1"'}))
    await api.collect_ids(cache=0)
    api.handler = respond_with(lambda: web.Response(status=304))
    assert await api.collect_ids(cache=0) == [1]
    assert api.requests[-1].headers["If-None-Match"] == '"1"'


async def test_another_process_finds_the_token(api: FakeApi, monkeypatch: pytest.MonkeyPatch) -> None:
    api.handler = respond_with(lambda: web.json_response({"id": 1, "access_token": "T"}))
    auth = {"type": "oauth2", "token_url": api.build_url("/token"), "client_secret": {"secret": "S"}}
    for _ in range(2):
        monkeypatch.setattr("plugins.http.sign_in._sessions", {})
        await api.collect_ids(auth=auth, secrets={"S": "secret"})
    assert [request.path for request in api.requests] == ["/token", "/items", "/items"]
    assert api.requests[-1].headers["Authorization"] == "Bearer T"
