"""A webhook on loopback that keeps what it gets."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from aiohttp import web
from aiohttp.test_utils import RawTestServer
from msgspec.json import encode

from collect_node import AsyncClient
from collect_node.schema.alerts import AlertStatus
from tests.scenarios.mesh import wait_until


class WebhookInbox:
    """It answers while `answering` is set. The path /broken answers 500."""

    def __init__(self) -> None:
        self.url = ""
        self.requests: list[tuple[web.BaseRequest, Any]] = []
        self.answering = asyncio.Event()
        self.answering.set()

    async def handle_request(self, request: web.BaseRequest) -> web.Response:
        self.requests.append((request, await request.json() if request.body_exists else None))
        await self.answering.wait()
        return web.Response(status=500 if request.path == "/broken" else 200)

    def find_bodies(self, text: str = "", path: str = "/") -> list[Any]:
        return [body for request, body in self.requests if request.path == path and text in str(body)]

    async def wait_for_message(self, text: str = "", path: str = "/", *, count: int = 1) -> Any:
        """Wait for the `count`-th message at `path` that contains `text`, and return it."""

        async def arrived() -> list[Any]:
            return self.find_bodies(text, path)[count - 1 :]

        return (await wait_until(arrived, f"{count} messages at {path} with {text!r}", 120))[0]


@asynccontextmanager
async def serve_inbox() -> AsyncIterator[WebhookInbox]:
    webhook = WebhookInbox()
    async with RawTestServer(webhook.handle_request) as server:
        webhook.url = f"http://127.0.0.1:{server.port}"
        try:
            yield webhook
        finally:
            webhook.answering.set()


async def configure_alerts(client: AsyncClient, changes: dict[str, Any]) -> None:
    """Change alert settings. The keys are given without the prefix "alerts."."""
    body = encode({"changes": {f"alerts.{key}": value for key, value in changes.items()}})
    await client.request("PATCH", "/v1/config", dict, body=body)


async def wait_for_alert(client: AsyncClient, text: str) -> AlertStatus:
    """Wait for the alert with this in its summary."""

    async def find_alert() -> AlertStatus | None:
        alerts = await client.request("GET", "/v1/alerts", list[AlertStatus])
        return next((alert for alert in alerts if alert.state == "firing" and text in alert.summary), None)

    return await wait_until(find_alert, f"an alert with {text!r}", 120, 0.2)
