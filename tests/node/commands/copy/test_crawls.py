"""Each copy of a web site is compared with the one before."""
# ruff: noqa: ASYNC240 -- small local files

import asyncio
import re
from pathlib import Path

import pytest
from aiohttp import web

from tests.node.commands.copy.conftest import read_result, run_copy
from tests.node.commands.copy.sqlite_files import query_sqlite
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


async def answer_list(request: web.Request) -> web.Response:
    """A list of 40 pages, of which only the first and the last have items. All items link to one author."""
    number = int(request.query.get("page", 1))
    text = f'<li><q>{number}a</q><a href="/ada"></a></li><li><q>{number}b</q><a href="/ada"></a></li>'
    if number not in (1, 40):
        text = ""
    if number < 40:
        text += f'<a class="next" href="/?page={number + 1}"></a>'
    return web.Response(text="<h1>Sorry</h1>" if request.path == "/ada" else text, content_type="text/html")


def write_list_task(url: str, options: str, sink: str = "") -> None:
    Path("t.toml").write_text(
        f'[source]\nplugin = "crawl"\nurls = ["{url}?page=1"]\nfollow = ["a.next"]\nitems = "li"\n{options}\n'
        f'[sink]\nplugin = "sqlite"\npath = "out.db"\ntable = "t"\n{sink}'
    )


@pytest.mark.parametrize(
    ("name", "options", "rows"),
    [
        pytest.param("crawl-limit", 'fields = { q = "q" }', 2, marks=pytest.mark.core),
        ("key-collision", 'depth = 1\nfields = { q = "q" }\ndetail = { fields = { author = "h1" } }', 1),
        ("unmatched-selector", 'depth = 1\nfields = { q = "q", year = ".year" }', 2),
        ("error-download", 'depth = 1\nfields = { a = "a@href" }\ndownload = { fields = ["a"], path = "files" }', 2),
    ],
)
async def test_a_doubt_stops_each_copy_until_it_is_dismissed(name: str, options: str, rows: int) -> None:
    async with serve_shop(0) as shop:
        shop.before_request = answer_list
        write_list_task(shop.build_url(), options)
        for _ in range(2):
            done = await asyncio.to_thread(run_copy, "t.toml")
            assert done.returncode == 1, done.stderr
            assert re.search(f"expect.dismiss ?= ?.?{name}", done.stderr), done.stderr
            assert not Path("out.db").exists() or not query_sqlite(
                Path("out.db"), "SELECT 1 FROM sqlite_master WHERE name = 't'"
            )
        result = await asyncio.to_thread(read_result, "t.toml", "--set", f"expect.dismiss={name}")
    assert (result.warnings, query_sqlite(Path("out.db"), "SELECT count(*) FROM t")) == ([], [(rows,)])


@pytest.mark.parametrize(("options", "code", "rows"), [("", 3, 2), ("depth = 50", 0, 4)])
async def test_a_limit_makes_an_append_partial_unless_it_is_stated(options: str, code: int, rows: int) -> None:
    async with serve_shop(0) as shop:
        shop.before_request = answer_list
        write_list_task(shop.build_url(), f'fields = {{ q = "q" }}\n{options}', 'mode = "append"')
        await asyncio.to_thread(read_result, "t.toml", code=code)
    assert query_sqlite(Path("out.db"), "SELECT count(*) FROM t") == [(rows,)]
