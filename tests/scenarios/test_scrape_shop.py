"""The task of the guide "Scrape a shop" collects every product once although its node dies, and then only changes."""

import asyncio
import sqlite3
import tomllib
from contextlib import closing
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from collect_node.schema.tasks import Task
from tests.docs.blocks import DOCS, read_blocks
from tests.page.browser import NEEDS_BROWSER
from tests.plugins.web.shop import PASSWORD, Shop, build_pdf, serve_shop
from tests.scenarios.mesh import Mesh, Node, list_executors, submit_task, wait_for_end, wait_for_records

pytestmark = pytest.mark.processes

(TASK,) = read_blocks(DOCS / "guides" / "scrape-a-shop.md", "toml")


def make_mesh(folder: Path, names: str) -> Mesh:
    mesh = Mesh(folder, names)
    with mesh.config.open("a") as config:
        config.write('[network]\nallow = ["127.0.0.1"]\n')
    return mesh


async def run_again(node: Node, name: str) -> Task:
    async with node.open_client() as client:
        await client.control_task(name, "run")
    return await wait_for_end(node, name, 300)


def count_written(task: Task) -> tuple[str, int]:
    assert task.run is not None
    return task.state, task.run.records.written


def query_rows(mesh: Mesh, query: str) -> list[Any]:
    with closing(sqlite3.connect(mesh.root / "out" / "catalog.db")) as db:
        return db.execute(query).fetchall()


def check_products(mesh: Mesh, shop: Shop) -> None:
    rows = query_rows(mesh, "SELECT sku, name, price, stock, manual_path FROM products ORDER BY sku")
    assert [
        (sku, name, Decimal(str(price)), stock, (mesh.root / path).read_bytes())
        for sku, name, price, stock, path in rows
    ] == [(each.sku, each.name, each.price, each.stock, build_pdf(each.manual_path)) for each in shop.products.values()]


@NEEDS_BROWSER
@pytest.mark.campaign
async def test_the_guide_works_with_a_killed_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert len(TASK.splitlines()) < 30
    monkeypatch.setenv("COLLECT_SECRET_SHOP_LOGIN", PASSWORD)
    mesh, killed = make_mesh(tmp_path, "abc"), asyncio.Event()

    async def hold_last_product(request: web.Request) -> None:
        if request.path == "/products/11":
            await killed.wait()

    async with serve_shop(12, page_size=3, login=True, session_requests=25) as shop, mesh:
        shop.before_request = hold_last_product
        spec = tomllib.loads(TASK.replace("https://shop.example.org", shop.build_url("")))
        del spec["schedule"]
        spec["source"]["timeout"] = 600
        await submit_task(mesh.nodes[0], spec | {"limits": {"batch_records": 2}})
        await wait_for_records(mesh.nodes[0], "catalog", 1, 300)
        (holder,) = await list_executors(mesh.nodes[0], "catalog")
        await mesh.get_node(holder).kill()
        killed.set()
        node = next(node for node in mesh.nodes if node.running)
        assert count_written(await wait_for_end(node, "catalog", 300)) == ("succeeded", 12)
        check_products(mesh, shop)
        for number in (1, 5, 10):
            shop.products[number].price += 1
        shop.products[2].stock += 1
        shop.products[12].name = "New"
        assert count_written(await run_again(node, "catalog")) == ("succeeded", 5)
        check_products(mesh, shop)


async def test_streams_are_incremental_and_survive_a_new_layout(tmp_path: Path) -> None:
    mesh = make_mesh(tmp_path, "a")
    (node,) = mesh.nodes
    streams = {
        "products": {"store": ["/products/*"], "fields": {"price": {"css": ".price", "type": "decimal(10,2)"}}},
        "offers": {"store": ["/category/*"], "items": ".product", "fields": {"name": "h2"}, "key": ["name"]},
    }
    counts = "SELECT count(price), count(*), (SELECT count(*) FROM offers) FROM products"
    async with serve_shop(12) as shop, mesh:
        source = {"plugin": "crawl", "urls": [shop.build_url()], "streams": streams, "report_deleted": True}
        sink = {"plugin": "sqlite", "path": "out/catalog.db", "table": "{stream}", "on_delete": "delete"}
        await submit_task(node, {"name": "t", "mode": "incremental", "source": source, "sink": sink})
        assert count_written(await wait_for_end(node, "t")) == ("succeeded", 24)
        assert count_written(await run_again(node, "t")) == ("succeeded", 0)
        del shop.products[3]
        shop.products[4].price += 1
        assert count_written(await run_again(node, "t")) == ("succeeded", 3)
        assert query_rows(mesh, counts) == [(11, 11, 11)]
        shop.rewrite = lambda text: text.replace('"price"', '"cost"')
        task = await run_again(node, "t")
        assert "'price'" in str(task.reason), task
        assert query_rows(mesh, counts) == [(11, 11, 11)]
        del shop.products[5]
        async with node.open_client() as client:
            await client.request("DELETE", "/v1/tasks/t/state?yes=true", dict)
        assert "unmatched-selector" in str((await run_again(node, "t")).reason)
        assert query_rows(mesh, counts)[0][:2] == (11, 11)
        shop.rewrite = lambda text: text if "SKU-00004" in text else text.replace('"price"', '"cost"')
        assert (await run_again(node, "t")).state == "succeeded"
        assert query_rows(mesh, counts) == [(1, 10, 10)]
