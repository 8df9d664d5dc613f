"""The first crawl after an edit is compared with the last result, whatever the mode and the streams of the task."""

import asyncio
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from aiohttp import web

from collect_node import Client, RunFailed
from tests.node.running import RunningNode, wait_until_ready
from tests.plugins.web.shop import serve_shop


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with closing(RunningNode(tmp_path_factory.mktemp("node"), settings={"network.allow": "127.0.0.1"})) as running:
        running.run(wait_until_ready(running.app))
        yield running


async def refuse_product(request: web.Request) -> web.Response | None:
    return web.Response(status=403) if request.path == "/products/2" else None


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "has_streams"), [("incremental", False), ("full", True), ("incremental", True)])
async def test_a_partial_crawl_after_an_edit_keeps_the_result(
    node: RunningNode, mode: str, *, has_streams: bool
) -> None:
    client = Client(node.url)
    name = f"crawl-{mode}-{has_streams:d}"

    async def run_task(**options: Any) -> None:
        await asyncio.to_thread(client.run, name, **options)

    def read_notes() -> list[str]:
        with closing(sqlite3.connect(node.root / f"{name}.db")) as db:
            return [note for (note,) in db.execute("SELECT note FROM products")]

    async with serve_shop(4) as shop:
        stream = {"store": ["/products/*"], "fields": {"name": "h1"}}
        source = {"streams": {"products": stream}} if has_streams else stream
        spec: dict[str, Any] = {
            "name": name,
            "mode": mode,
            "source": {"plugin": "crawl", "urls": [shop.build_url()], **source},
            "transform": [{"plugin": "fields", "set": {"note": "first"}}],
            "sink": {"plugin": "sql", "path": f"{name}.db", "table": "{stream}" if has_streams else "products"},
        }
        await asyncio.to_thread(client.run, spec)
        shop.before_request = refuse_product
        client.apply(spec | {"transform": [{"plugin": "fields", "set": {"note": "second"}}]}, yes=True)
        for _ in range(2):
            with pytest.raises(RunFailed, match="could not read 1 page"):
                await run_task()
            assert read_notes() == ["first"] * 4
        shop.before_request = None
        await run_task()
        assert read_notes() == ["second"] * 4
        shop.before_request = refuse_product
        with pytest.raises(RunFailed) as refreshed:
            await run_task(full_refresh=True, yes=True)
        assert (refreshed.value.result.state, read_notes()) == ("partial", ["second"] * 3)
