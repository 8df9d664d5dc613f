"""A client secret with special characters reaches each kind of OAuth server."""

import base64
from collections.abc import AsyncIterator
from typing import Any
from urllib.parse import unquote_plus

import pytest
from aiohttp import web

from collect_node.plugin import CollectError, Permanent, Retryable
from tests.plugins.http_server import FakeApi, serve_api

CLIENT = ("my client", "a+b/c%41:é=")


@pytest.fixture
async def api() -> AsyncIterator[FakeApi]:
    async with serve_api() as server:
        yield server


async def sign_in(api: FakeApi, kind: str, *, refusal: int = 401, answer: Any = None, **auth: Any) -> list[Any]:
    """Collect from a server that takes the client from a header as it is, from a decoded one, or from the form."""

    async def handle(request: web.Request) -> web.Response:
        if request.path != "/token":
            return web.json_response([{"id": request.headers["Authorization"]}])
        header = request.headers.get("Authorization", "")
        user, _, password = base64.b64decode(header.removeprefix("Basic ")).decode().partition(":")
        form = await request.post()
        clients = {
            "plain": (user, password),
            "decoding": (unquote_plus(user), unquote_plus(password)),
            "form": (form.get("client_id"), form.get("client_secret")),
        }
        if clients.get(kind) != CLIENT:
            return web.json_response({"error": "invalid_client", "got": header}, status=refusal)
        return web.json_response({"access_token": "T"}) if answer is None else web.json_response(**answer)

    api.handler = handle
    auth |= {"type": "oauth2", "token_url": api.build_url("/token"), "client_id": CLIENT[0]}
    return await api.collect_ids(auth=auth | {"client_secret": {"secret": "S"}}, secrets={"S": CLIENT[1], "R": "again"})


@pytest.mark.parametrize(
    ("kind", "refusal", "attempts"),
    [("plain", 200, 1), ("form", 401, 2), ("decoding", 400, 3), ("decoding", 401, 3), ("decoding", 500, 2)],
)
async def test_each_server_gets_the_secret_as_it_wants(api: FakeApi, kind: str, refusal: int, attempts: int) -> None:
    assert await sign_in(api, kind, refusal=refusal) == ["Bearer T"]
    assert len(api.requests) == attempts + 1


@pytest.mark.parametrize("kind", ["form", "decoding"])
async def test_a_refused_refresh_token_is_not_blamed_on_the_client(api: FakeApi, kind: str) -> None:
    with pytest.raises(Permanent, match="the refresh token has expired"):
        await sign_in(
            api, kind, answer={"data": {"error": "invalid_grant"}, "status": 400}, refresh_token={"secret": "R"}
        )


@pytest.mark.parametrize("kind", ["plain", "decoding"])
async def test_an_outage_is_not_blamed_on_the_client(api: FakeApi, kind: str) -> None:
    with pytest.raises(Retryable, match="503"):
        await sign_in(api, kind, answer={"data": {}, "status": 503})


async def test_a_quoted_header_is_masked(api: FakeApi) -> None:
    with pytest.raises(CollectError, match="invalid_client") as caught:
        await sign_in(api, "none", refusal=422)
    assert api.requests[-1].headers["Authorization"].removeprefix("Basic ") not in str(caught.value)
