"""A webhook on loopback that keeps what it gets."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from aiohttp import web
from aiohttp.test_utils import RawTestServer
from msgspec.json import encode

from collect_node import Client
from collect_node.schema.alerts import AlertStatus
from tests.scenarios.mesh import until


class Inbox:
    """It answers while `answering` is set. The path /broken answers 500."""

    def __init__(self) -> None:
        self.url = ""
        self.requests: list[tuple[web.BaseRequest, Any]] = []
        self.answering = asyncio.Event()
        self.answering.set()

    async def take(self, request: web.BaseRequest) -> web.Response:
        self.requests.append((request, await request.json() if request.body_exists else None))
        await self.answering.wait()
        return web.Response(status=500 if request.path == "/broken" else 200)

    def bodies(self, text: str = "", path: str = "/") -> list[Any]:
        return [body for request, body in self.requests if request.path == path and text in str(body)]

    async def gets(self, text: str = "", path: str = "/", *, count: int = 1) -> Any:
        """The message with this number, among those with this text."""

        async def arrived() -> list[Any]:
            return self.bodies(text, path)[count - 1 :]

        return (await until(arrived, f"{count} messages at {path} with {text!r}", 120))[0]


@asynccontextmanager
async def listening() -> AsyncIterator[Inbox]:
    made = Inbox()
    async with RawTestServer(made.take) as server:
        made.url = f"http://127.0.0.1:{server.port}"
        try:
            yield made
        finally:
            made.answering.set()


async def configure(client: Client, changes: dict[str, Any]) -> None:
    """Keys without "alerts." before them."""
    body = encode({"changes": {f"alerts.{key}": value for key, value in changes.items()}})
    await client.request("PATCH", "/v1/config", dict, body=body)


async def firing(client: Client, text: str) -> AlertStatus:
    """Wait for the alert with this in its summary."""

    async def found() -> AlertStatus | None:
        alerts = await client.request("GET", "/v1/alerts", list[AlertStatus])
        return next((one for one in alerts if one.state == "firing" and text in one.summary), None)

    return await until(found, f"an alert with {text!r}", 120, 0.2)
