"""Clients of one real node, and a server with two routes of its own for what concerns HTTP alone."""

import ssl
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from aiohttp import ClientSession, web
from aiohttp.typedefs import Handler

from collect_node import Client
from collect_node.schema.tasks import Task
from node.api.app import create_app
from node.api.openapi import OpenApiRoutes
from node.api.request import read_body
from node.api.response import json_answer
from node.api.route import Route, declare_route, find_routes
from node.api.server import HttpServer
from tests.node.running import RunningNode, node, over

__all__ = ["node"]

_CLASSES = [
    value
    for name, module in sorted(sys.modules.items())
    if name.startswith("node.services.")
    for value in vars(module).values()
    if isinstance(value, type) and value.__module__ == name
]
ROUTES = OpenApiRoutes([route for kind in _CLASSES for route in find_routes(kind)], "1").routes
"""Of a whole node."""


@pytest.fixture
async def client(node: RunningNode) -> AsyncIterator[Client]:
    async with Client([node.url]) as made:
        yield made


@pytest.fixture
async def http(node: RunningNode) -> AsyncIterator[ClientSession]:
    """Bare requests, for what the typed client never sends."""
    async with ClientSession(node.url, headers=node.headers) as session:
        yield session


@pytest.fixture(scope="package")
def partial(node: RunningNode) -> Task:
    """A task that has published three rows, and set more lines aside than a page holds."""
    (node.root / "partial.jsonl").write_text('{"n":0}\n{"n":1}\n{"n":2}\n' + "broken\n" * 1100)
    source, sink = {"plugin": "jsonl", "path": "partial.jsonl"}, {"plugin": "jsonl", "path": "partial"}

    async def run() -> Task:
        async with Client([node.url]) as client:
            return await over(client, (await client.submit_task({"source": source, "sink": sink})).id)

    return node.run(run())


async def hello(_: web.Request) -> web.Response:
    return json_answer({"hello": "you"})


async def measure(request: web.Request) -> web.Response:
    """How long the body is."""
    return json_answer(len(await read_body(request)), status=201)


def route(method: str, path: str, handler: Handler) -> Route:
    """Declare a route whose handler reads the request itself."""

    @declare_route(method, path, name=handler.__name__, tag="test", body=str, strict=False)
    async def answer(request: web.Request) -> web.StreamResponse:
        return await handler(request)

    declared: Route = vars(answer)["routes"][0]
    return declared


@asynccontextmanager
async def serve(*more: Route, tls: ssl.SSLContext | None = None, most: int | None = None) -> AsyncIterator[str]:
    """GET and POST /small, and `more`. Gives the URL."""
    routes = (route("GET", "/small", hello), route("POST", "/small", measure), *more)
    app = create_app(routes, node_id="a1", version="1.2.3")
    server = await HttpServer.bind("127.0.0.1", 0, tls=tls, most=most)
    await server.serve(app)
    try:
        yield f"{'https' if tls else 'http'}://127.0.0.1:{server.address[1]}"
    finally:
        await server.stop()
