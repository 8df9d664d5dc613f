"""A real node with a failed and a waiting batch of tasks, for tests of the views that show them."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import NamedTuple

from aiohttp import web
from aiohttp.test_utils import RawTestServer
from msgspec.json import encode

from collect_node import AsyncClient
from tests.node.running import RunningNode, wait_until_ready
from tests.node.services.tenants.conftest import create_tenant


class Shop(NamedTuple):
    """A node on which the tenant of `client` has two batches. `broken`: the paths of the API that fail."""

    url: str
    owner: AsyncClient
    client: AsyncClient
    broken: set[str]


@asynccontextmanager
async def open_shop(folder: Path) -> AsyncIterator[Shop]:
    """The batch "items" has ended with failures of two causes. The batch "slow" waits for its rate key."""
    broken = {"/gone/1", "/gone/2", "/text"}

    async def answer(request: web.BaseRequest) -> web.Response:
        if request.path not in broken:
            return web.json_response([{"id": 1}])
        return web.Response(text="{", content_type="application/json", status=200 if request.path == "/text" else 404)

    def encode_task(path: str, **more: object) -> bytes:
        source = {"plugin": "http", "url": str(api.make_url(path))}
        return encode({"source": source, "sink": {"plugin": "discard"}, "retry": {"attempts": 1}, **more})

    with closing(RunningNode(folder, settings={"network.allow": "127.0.0.0/8"})) as node:
        await wait_until_ready(node.app)
        async with (
            RawTestServer(answer) as api,
            AsyncClient([node.url]) as owner,
            AsyncClient([node.url], await create_tenant(owner, "sales", networks=["127.0.0.0/8"])) as client,
        ):
            await client.submit_bulk(b"\n".join(map(encode_task, ["/good", *sorted(broken)])), batch="items")
            await client.wait_for_batch("items")
            limits = {"rate_key": "shop", "rate": 0.01}
            await client.submit_bulk(b"\n".join(encode_task(f"/{n}", limits=limits) for n in range(40)), batch="slow")
            yield Shop(node.url, owner, client, broken)
