"""Clients of one real node, and a server with two routes of its own for what concerns HTTP alone."""

import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from aiohttp import ClientSession, web
from aiohttp.typedefs import Handler

from collect_node import AsyncClient
from collect_node.schema.tasks import Task
from node.api.app import create_app
from node.api.request import read_body
from node.api.response import respond_json
from node.api.route import Route, declare_route
from node.api.server import HttpServer
from tests.node.running import RunningNode, node, wait_for_task
from tests.tools.references.http_api import list_routes

__all__ = ["node"]

ROUTES = list_routes()
"""All routes of a node."""


@pytest.fixture
async def client(node: RunningNode) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([node.url]) as api_client:
        yield api_client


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
        async with AsyncClient([node.url]) as client:
            return await wait_for_task(client, (await client.submit_task({"source": source, "sink": sink})).id)

    return node.run(run())


async def say_hello(_: web.Request) -> web.Response:
    return respond_json({"hello": "you"})


async def return_body_length(request: web.Request) -> web.Response:
    return respond_json(len(await read_body(request)), status=201)


def make_route(method: str, path: str, handler: Handler) -> Route:
    """Declare a route whose handler reads the request itself."""

    @declare_route(method, path, name=handler.__name__, tag="test", body=str, strict=False)
    async def answer(request: web.Request) -> web.StreamResponse:
        return await handler(request)

    declared: Route = vars(answer)["routes"][0]
    return declared


@asynccontextmanager
async def serve_routes(
    *more: Route, tls: ssl.SSLContext | None = None, max_connections: int | None = None
) -> AsyncIterator[str]:
    """Serve GET and POST /small and the routes in `more`, and yield the URL."""
    routes = (make_route("GET", "/small", say_hello), make_route("POST", "/small", return_body_length), *more)
    app = create_app(routes, node_id="a1", version="1.2.3")
    server = await HttpServer.bind("127.0.0.1", 0, tls=tls, max_connections=max_connections)
    await server.serve(app)
    try:
        yield f"{'https' if tls else 'http'}://127.0.0.1:{server.address[1]}"
    finally:
        await server.stop()
