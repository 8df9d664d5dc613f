"""An API that stops accepting the login of a tenant, and a backlog of tasks that waits for it."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

from aiohttp import ClientSession, web
from aiohttp.test_utils import RawTestServer

from collect_node import AsyncClient
from collect_node.schema.connections import ConnectionSpec
from node.startup.app import NodeApp
from tests.integration.batches import encode_lines, finish
from tests.node.services.tenants.conftest import create_tenant
from tests.scenarios.mesh import wait_until as wait_for_answer
from tests.support.node_apps import start_mesh

COMMAND = "collect connections add shop URL --password-stdin --tenant sales"


class Api(NamedTuple):
    """`passwords`: those that the server at `url` accepts. `client`, `token`: of the tenant."""

    app: NodeApp
    owner: AsyncClient
    client: AsyncClient
    token: str
    url: str
    passwords: set[str]

    async def set_password(self, password: str) -> None:
        self.passwords.add(password)
        await self.owner.add_connection("shop", ConnectionSpec(url=self.url, password=password), tenant="sales")

    async def submit(self, count: int) -> None:
        tasks = ({"source": {"connection": "shop", "url": str(n)}, "sink": {"plugin": "discard"}} for n in range(count))
        await self.client.submit_bulk(encode_lines(*tasks), batch="items")

    async def fetch(self, path: str, token: str) -> str:
        headers = {"Authorization": f"Bearer {token}"}
        async with ClientSession(headers=headers) as session, session.get(self.app.url + path) as response:
            return await response.text()


@asynccontextmanager
async def open_api(folder: Path) -> AsyncIterator[Api]:
    passwords: set[str] = set()

    async def answer(request: web.BaseRequest) -> web.Response:
        is_valid = request.headers["Authorization"].removeprefix("Bearer ") in passwords
        return web.json_response([{"id": 1}]) if is_valid else web.Response(status=401)

    async with RawTestServer(answer) as server, start_mesh(folder, 1) as (app,), AsyncClient(app.url) as owner:
        await owner.change_settings({"alerts.wait": 0, "alerts.resolve_after": 0})
        token = await create_tenant(owner, "sales")
        async with AsyncClient(app.url, token) as client:
            api = Api(app, owner, client, token, str(server.make_url("/")), passwords)
            await api.set_password("canary-token")
            await api.submit(1)
            await finish(client, "items")
            yield api


async def expire_token(api: Api) -> None:
    """Submit a backlog whose login is refused, and wait for the alert."""
    api.passwords.clear()
    await api.submit(100)
    await wait_for_answer(api.client.list_alerts, "the alert")
