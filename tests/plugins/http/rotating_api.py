"""An API whose refresh tokens work once. As RFC 9700, 4.14.2 advises, a second use revokes the whole grant."""

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator
from typing import Any

from aiohttp import web
from aiohttp.test_utils import TestServer

PAGES = 5


class RotatingApi:
    """`issued`: all refresh tokens. `reuses`: how often an old one was sent. Clear `may_answer` to delay new ones."""

    def __init__(self) -> None:
        self.url = ""
        self.issued: list[str] = []
        self.reuses = 0
        self.rotates = True
        self.may_answer = asyncio.Event()
        self.may_answer.set()
        self._access_token = ""

    def authorize(self) -> str:
        """Return a new refresh token. All earlier tokens stop working."""
        self.expire_access_token()
        self.issued.append(secrets.token_hex())
        return self.issued[-1]

    def expire_access_token(self) -> None:
        self._access_token = secrets.token_hex()

    def build_auth(self) -> dict[str, Any]:
        return {"type": "oauth2", "token_url": f"{self.url}/token", "refresh_token": {"secret": "REFRESH"}}

    async def issue_tokens(self, request: web.Request) -> web.Response:
        if (await request.post())["refresh_token"] != self.issued[-1]:
            self.reuses += 1
            self.authorize()
            return web.json_response({"error": "invalid_grant"}, status=400)
        if self.rotates:
            self.authorize()
        tokens = {"refresh_token": self.issued[-1], "access_token": self._access_token, "expires_in": 3600}
        await self.may_answer.wait()
        return web.json_response({"data": tokens} if "wrapped" in request.query else tokens)

    async def list_items(self, request: web.Request) -> web.Response:
        if request.headers.get("Authorization") != f"Bearer {self._access_token}":
            return web.json_response({"error": "expired"}, status=401)
        if "leak" in request.query:
            return web.json_response({"error": f"no rights for {self.issued[-1]}"}, status=400)
        page = int(request.query.get("page", 1))
        link = {"Link": f'<{self.url}/items?page={page + 1}>; rel="next"'} if page < PAGES else {}
        return web.json_response([{"id": page}], headers=link)


@contextlib.asynccontextmanager
async def serve_rotating_api() -> AsyncIterator[RotatingApi]:
    api = RotatingApi()
    app = web.Application()
    app.router.add_post("/token", api.issue_tokens)
    app.router.add_get("/items", api.list_items)
    async with TestServer(app, host="127.0.0.1") as server:
        api.url = f"http://127.0.0.1:{server.port}"
        yield api
