"""No viewer and no log gets the token of a webhook or a credential parameter, and no mask is ever stored."""

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientSession, web

from collect_node import AsyncClient
from node.startup.app import NodeApp
from tests.node.running import make_local_config, wait_until_ready
from tests.plugins.http_server import serve_api

pytestmark = pytest.mark.costly

TOKEN = "q8Zr4LmX0aVb7TtK2yW9cD3e"
ROWS = {"plugin": "bench", "records": 1}
TASK_ROUTES = ("", "/runs", "/shards", "/errors", "/dead-letters", "/why", "/log", "/report", "/streams", "/wait")
MESH_ROUTES = ("/v1/tasks", "/v1/failures", "/v1/streams", "/v1/overview", "/v1/alerts", "/metrics", "/metrics/tasks")


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[NodeApp]:
    app = NodeApp(make_local_config(tmp_path, "a", {"network.allow": "127.0.0.0/8"}))
    await app.start()
    try:
        await wait_until_ready(app)
        yield app
    finally:
        await app.stop()


async def create_token(node: NodeApp, role: Any) -> str:
    async with AsyncClient([node.url]) as client:
        return (await client.create_access_token(role, role=role)).token


async def call(node: NodeApp, token: str, path: str, body: Any = None, method: str = "") -> tuple[int, str]:
    method = method or ("GET" if body is None else "POST")
    async with (
        ClientSession(headers={"Authorization": f"Bearer {token}"}) as http,
        http.request(method, f"{node.url}{path}", json=body) as response,
    ):
        return response.status, await response.text()


@pytest.mark.parametrize("is_secret", [False, True])
async def test_only_an_export_has_the_token_of_a_webhook(node: NodeApp, tmp_path: Path, *, is_secret: bool) -> None:
    paths = []

    async def refuse(request: web.Request) -> web.Response:
        paths.append(request.path)
        return web.Response(status=404, text=f"Cannot POST {request.path}: unknown token {TOKEN}")

    admin, viewer = await create_token(node, "admin"), await create_token(node, "viewer")
    async with serve_api() as api, AsyncClient([node.url]) as client:
        api.handler = refuse
        url: Any = api.build_url(f"/services/{TOKEN}")
        if is_secret:
            await client.store_secret("HOOK", url, hosts=["127.0.0.1"])
            url = {"secret": "HOOK"}
        task = {"name": "notify", "source": ROWS, "sink": {"plugin": "http", "url": url}}
        status, answer = await call(node, admin, "/v1/tasks", task)
        assert status < 300, answer
        _, ended = await call(node, admin, "/v1/tasks/notify/wait")
    assert paths == [f"/services/{TOKEN}"], ended
    assert "/***: 404" in ended
    assert json.loads(ended)["spec"]["sink"][0]["url"] == url

    for path in (*MESH_ROUTES, *(f"/v1/tasks/notify{route}" for route in TASK_ROUTES)):
        status, answer = await call(node, viewer, path)
        assert (status, TOKEN in answer) == (200, False), (path, answer)
    assert (await call(node, admin, "/v1/tasks/notify", method="DELETE"))[0] < 300
    for path in ("/v1/audit", "/v1/streams"):
        status, answer = await call(node, admin, path)
        assert (status, TOKEN in answer) == (200, False), (path, answer)
    assert not [path for path in (tmp_path / ".a" / "audit").iterdir() if TOKEN.encode() in path.read_bytes()]


async def test_a_task_that_a_viewer_has_exported_is_refused(node: NodeApp) -> None:
    admin, viewer = await create_token(node, "admin"), await create_token(node, "viewer")
    status, answer = await call(node, admin, "/v1/connections/api", {"url": f"http://127.0.0.1:9/{TOKEN}"}, "PUT")
    assert status < 300, answer
    source = {"plugin": "http", "url": "http://127.0.0.1:9/orders", "params": {"state": "***"}}
    cases = {
        "/sink/url": [
            {"sink": {"plugin": "http", "url": f"http://127.0.0.1:9/{TOKEN}"}},
            {"sink": {"connection": "api"}},
        ],
        "/source/params/token": [{"source": source | {"params": {"token": TOKEN}}}],
        "/source/url": [{"source": source | {"url": f"http://127.0.0.1:9/orders?appid={TOKEN}"}}],
    }
    for pointer, changes in cases.items():
        for change in changes:
            task = {"source": source, "sink": {"plugin": "discard"}, "schedule": "0 0 1 1 *", **change}
            status, answer = await call(node, admin, "/v1/tasks", task)
            assert status < 300, answer
            _, shown = await call(node, viewer, f"/v1/tasks/{json.loads(answer)['id']}")
            assert TOKEN not in shown
            assert "127.0.0.1:9/orders" in shown

            spec = json.loads(shown)["spec"]
            _, formatted = await call(node, viewer, "/v1/tasks/format", spec)
            for exported in (spec, json.loads(formatted)["task"]):
                status, answer = await call(node, admin, "/v1/tasks", exported)
                assert status == 422, answer
                assert pointer in [error["pointer"] for error in json.loads(answer)["errors"]]
