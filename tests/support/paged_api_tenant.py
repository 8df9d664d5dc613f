"""A tenant of a real mesh, with a connection to an API that has several pages."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from collect_node import AsyncClient
from collect_node.schema.batches import BatchStatus
from collect_node.schema.connections import ConnectionSpec
from node.startup.app import NodeApp
from tests.integration.batches import encode_lines, finish
from tests.node.services.tenants.conftest import create_tenant
from tests.plugins.databases import ScratchDatabase
from tests.support.command_line import Capture, run_cli
from tests.support.node_apps import start_mesh

TOKEN = "canary-token"
PAGES = 4
RUSSIAN = "Съешь же ещё этих мягких французских булок, да выпей чаю"
MISLABELLED = "mislabelled"
"""It gets one row, and a warning that the text does not look like its declared encoding."""


async def answer_request(request: web.BaseRequest) -> web.Response:
    if request.path.startswith("/bad/"):
        good = {"id": 1, "price": "1", "email": "canary@example.org"}
        rows = [good, {**good, "id": -1}, {**good, "id": -2}, {**good, "price": TOKEN}]
        if "unlabelled" in request.query:  # the run warns that it has guessed the encoding
            rows[0] = good | {"email": RUSSIAN}
        body = json.dumps({"items": rows}, ensure_ascii=False).encode("windows-1251")
        return web.Response(body=body, content_type="application/json")
    if request.path == f"/{MISLABELLED}":
        body = json.dumps([{"id": 1, "email": RUSSIAN}], ensure_ascii=False).encode("windows-1251")
        return web.Response(body=body, content_type="application/json", charset="iso-8859-1")

    page = int(request.query.get("page", 1))
    rows = [{"id": page * 10 + n} for n in range(10) if page <= PAGES]
    if request.path == "/plain":
        return web.json_response({"results": rows, "count": PAGES * 10})
    return web.json_response({"results": rows, "next": f"/linked?page={page + 1}" if page < PAGES else None})


def make_task(source: dict[str, Any], **more: Any) -> dict[str, Any]:
    sink = {"connection": "dwh", "table": "items", "mode": "append"}
    return {"source": {"connection": "shop", **source}, "sink": sink, **more}


class Tenant(NamedTuple):
    apps: list[NodeApp]
    client: AsyncClient
    token: str
    database: ScratchDatabase

    async def run_batch(self, name: str, sources: list[dict[str, Any]], **more: Any) -> tuple[list[str], BatchStatus]:
        """Return the warnings of the submit, and the final status."""
        lines = encode_lines(*(make_task(source, **more) for source in sources))
        answer = await self.client.submit_bulk(lines, batch=name)
        assert answer.rejected == []
        return answer.warnings, await finish(self.client, name)

    async def run_command(self, capsys: Capture, *words: str, code: int = 0) -> str:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("COLLECT_TOKEN", self.token)
            return "".join(await asyncio.to_thread(run_cli, capsys, *words, "--url", self.apps[-1].url, code=code))


@asynccontextmanager
async def open_tenant(folder: Path, server: str, *, nodes: int = 1) -> AsyncIterator[Tenant]:
    database = ScratchDatabase(server)
    database.run("CREATE TABLE items (id bigint CHECK (id > 0), price bigint, email text)")
    async with (
        RawTestServer(answer_request) as api,
        start_mesh(folder, nodes) as apps,
        AsyncClient(apps[0].url) as owner,
    ):
        token = await create_tenant(owner, "sales")
        await owner.add_connection("dwh", ConnectionSpec(url=database.url), tenant="sales")
        await owner.add_connection("shop", ConnectionSpec(url=str(api.make_url("/")), password=TOKEN), tenant="sales")
        async with AsyncClient(apps[0].url, token) as client:
            yield Tenant(apps, client, token, database)
