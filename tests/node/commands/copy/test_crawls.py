"""Each copy of a web site is compared with the one before."""
# ruff: noqa: ASYNC240 -- small local files

import asyncio
from pathlib import Path

import pytest

from tests.node.commands.copy.conftest import read_result
from tests.plugins.web.shop import serve_shop
from tests.support.psql import create_database, run_psql

pytestmark = pytest.mark.slow

SOURCE = """
[source]
plugin = "crawl"
urls = ["{}"]
follow = ["/category/*"]
items = ".product"
fields = {{ name = "h2", price = {{ css = ".price", type = "decimal(10,2)" }} }}
key = ["price"]
"""


async def test_a_broken_selector_keeps_a_full_copy() -> None:
    async with serve_shop(6) as shop:
        task = SOURCE.format(shop.build_url()).replace('["price"]', '["name"]')
        Path("t.toml").write_text(f'{task}[sink]\nplugin = "csv"\npath = "shop.csv"')
        await asyncio.to_thread(read_result, "t.toml")
        good = Path("shop.csv").read_text()
        shop.rewrite = lambda text: text.replace('"price"', '"cost"')
        assert "'price'" in str((await asyncio.to_thread(read_result, "t.toml", code=1)).error)
        assert Path("shop.csv").read_text() == good
        shop.rewrite = str
        await asyncio.to_thread(read_result, "t.toml")
        assert Path("shop.csv").read_text() == good


async def test_deleted_items_leave_postgresql(postgresql: str) -> None:
    url = create_database(postgresql)
    sink = f'[sink]\nplugin = "sql"\nurl = "{url}"\ntable = "shop"\non_delete = "delete"'
    async with serve_shop(6) as shop:
        Path("t.toml").write_text(f'mode = "incremental"{SOURCE.format(shop.build_url())}report_deleted = true\n{sink}')
        for number in (1, 2):
            del shop.products[number]
            shop.products[5].price += 1
            await asyncio.to_thread(read_result, "t.toml")
            rows = run_psql(url, "SELECT name, price FROM shop")
            assert sorted(rows) == sorted(f"{each.name}|{each.price:.2f}" for each in shop.products.values())
