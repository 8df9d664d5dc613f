"""Follows the guide about many URLs with real nodes and PostgreSQL: on the command line, with curl and with Python."""

import asyncio
import os
import re
import subprocess
import sys
import tomllib
import uuid
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import asyncpg
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from collect_node import AsyncClient
from tests.docs.blocks import DOCS, read_blocks
from tests.node.features.targets.sites import Sites, sites
from tests.scenarios.mesh import LAN_SETUP, Mesh, wait_until
from tests.support.servers import find_program
from tests.support.waiting import HANG_TIMEOUT

__all__ = ["sites"]
pytestmark = [pytest.mark.slow, pytest.mark.processes]

PAGE = DOCS / "guides" / "many-urls.md"
URLS = 100
FORBIDDEN = {7, 50, 99}
"""These products are refused until the shop is repaired."""
MISSING = 20
SHOP_TOKEN = "token-of-the-shop"
FAILED, PARTIAL = 1, 3
COMMAND_LINE = "sh batch"
ACCEPTED = {
    COMMAND_LINE: rf"{URLS} accepted, 0 refused, stored on .*\nbatch prices\n",
    "sh curl": rf'{{\s+"accepted": {URLS},\s+"rejected": \[\],\s+"warnings": \[\]\s+}}\n',
    "python": rf"{URLS} \[\] \[\]\n",
}
"""The whole output of a submit without rejected lines and warnings."""


class Shop:
    """Answers when `gate` is open. It also stands for the application that is called back."""

    def __init__(self) -> None:
        self.gate = asyncio.Event()
        self.is_repaired = False
        self.answers: Counter[int] = Counter()
        self.callbacks: list[int] = []
        """For each one, the number of products that were answered before it."""

    async def answer_request(self, request: web.BaseRequest) -> web.Response:
        if (request.method, request.path) == ("POST", "/done"):
            self.callbacks.append(len(self.answers))
            return web.Response(status=204)

        assert request.headers["Authorization"] == f"Bearer {SHOP_TOKEN}"
        await self.gate.wait()
        product = int(request.path.removeprefix("/products/"))
        self.answers[product] += 1
        if product == MISSING:
            return web.json_response({"error": "no such product"}, status=404)
        if product in FORBIDDEN and not self.is_repaired:
            return web.json_response({"error": "not for you"}, status=403)
        return web.json_response({"id": product, "cents": product * 10})


class Reader:
    """Runs the blocks of one language in the current folder.

    `addresses`: what replaces those of the page. `wait_code`: the exit code of `--wait`, because some URLs fail.
    """

    def __init__(
        self, language: str, addresses: dict[str, str], capture: pytest.CaptureFixture[str], *, wait_code: int
    ) -> None:
        self._wait_code = wait_code
        self._language, self._addresses, self._capture = language, addresses, capture
        self._python_names: dict[str, Any] = {}
        self._shell_function = read_blocks(PAGE, "sh curl")[0].splitlines()[0]

    async def follow_section(self, section: str, language: str = "") -> str:
        """Return what its block has printed."""
        language = language or self._language
        (block,) = read_blocks(PAGE, language, section)
        for written, real in self._addresses.items():
            block = block.replace(written, real)
        if language == "python":
            self._capture.readouterr()
            await asyncio.to_thread(exec, block, self._python_names)
            return self._capture.readouterr().out

        command = ["bash", "-eo", "pipefail", "-c", f"{self._shell_function}\n{block}"]
        done = await asyncio.to_thread(
            subprocess.run, command, input="", capture_output=True, text=True, timeout=HANG_TIMEOUT, check=False
        )
        assert done.returncode == (self._wait_code if "--wait" in block else 0), done.stdout + done.stderr
        return done.stdout + done.stderr


async def fetch_rows(url: str, statement: str) -> list[tuple[Any, ...]]:
    connection = await asyncpg.connect(url)
    try:
        return [tuple(row) for row in await connection.fetch(statement)]
    finally:
        await connection.close()


async def create_database(postgresql: str) -> str:
    """Return its URL."""
    name = f"dwh_{uuid.uuid4().hex}"
    await fetch_rows(postgresql, f"CREATE DATABASE {name}")
    return f"{postgresql}/{name}"


@asynccontextmanager
async def set_up_guide(
    shop: Shop, hosts: str, dwh: str, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[tuple[AsyncClient, dict[str, str]]]:
    """Start the shop and the nodes, and write the files of the guide. Yields a client, and `Reader`'s addresses."""
    for program in ("curl", "jq"):
        find_program(program)
    mesh = Mesh(folder, hosts, shared=False, place=lambda _: LAN_SETUP)
    mesh.config.write_text(mesh.config.read_text() + '[network]\nallow = ["127.0.0.1"]\n[resources]\nworkers = 1\n')
    node = mesh.nodes[0]

    async with RawTestServer(shop.answer_request) as server, mesh, node.open_client() as client:
        token = (node.data / "api.token").read_text().strip()
        for name, value in {"NODE": node.url, "TOKEN": token, "COLLECT_URL": node.url, "COLLECT_TOKEN": token}.items():
            monkeypatch.setenv(name, value)
        monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
        monkeypatch.chdir(folder)
        site = str(server.make_url(""))
        (folder / "urls.txt").write_text("".join(f"{site}/products/{n}\n" for n in range(URLS)))
        (folder / "token.txt").write_text(SHOP_TOKEN)
        addresses = {
            "https://api.example.org": site,
            "https://app.example.org": site,
            "postgresql://loader@db.internal/dwh": dwh,
        }
        yield client, addresses


async def test_a_list_is_shared_by_three_hosts(
    postgresql: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    shop, dwh = Shop(), await create_database(postgresql)
    shop.gate.set()
    async with set_up_guide(shop, "abc", dwh, tmp_path, monkeypatch) as (client, addresses):
        reader = Reader("sh list", addresses, capsys, wait_code=PARTIAL)
        await reader.follow_section("Add the connections", COMMAND_LINE)
        await reader.follow_section("On several hosts")
        task = await client.get_task("prices")
        assert task.run is not None
        assert len(task.run.hosts) > 1

        shop.is_repaired = True
        before = shop.answers.copy()
        assert "no such product" in await reader.follow_section("When lines fail")
        assert shop.answers.keys() == set(range(URLS))
        assert (shop.answers - before).keys() == {*FORBIDDEN, MISSING}
        assert len(re.findall("/products/", (tmp_path / "failed.csv").read_text())) >= len(FORBIDDEN) + 1

    rows = await fetch_rows(dwh, "SELECT id, cents FROM prices ORDER BY id")
    assert rows == [(product, product * 10) for product in range(URLS) if product != MISSING]


@pytest.mark.parametrize(("language", "hosts"), [(COMMAND_LINE, "abc"), ("sh curl", "a"), ("python", "a")])
async def test_a_batch_of_urls_is_collected(
    language: str,
    hosts: str,
    postgresql: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    shop, dwh = Shop(), await create_database(postgresql)
    async with set_up_guide(shop, hosts, dwh, tmp_path, monkeypatch) as (client, addresses):
        reader = Reader(language, addresses, capsys, wait_code=FAILED)

        async def is_running() -> bool:
            return (await client.get_batch("prices")).state == "running"

        async def is_paused() -> bool:
            return (await client.get_batch("prices")).tasks == {"paused": URLS}

        async def has_called_back() -> bool:
            return any(task.batch is None for task in (await client.list_tasks(state=["succeeded"], limit=500)).items)

        await reader.follow_section("Add the connections", COMMAND_LINE)
        await reader.follow_section("Write the tasks", COMMAND_LINE)
        await reader.follow_section("Limit the rate")
        assert (await client.get_setting("rates.shop")).value == "50/s"
        for _ in range(2):  # the key keeps the second submit from adding tasks
            assert re.fullmatch(ACCEPTED[language], await reader.follow_section("Submit the tasks"))
        (task,) = (await client.list_tasks(batch="prices", limit=1)).items
        assert (await client.get_task(task.id)).spec["limits"]["rate_key"] == "shop"
        await reader.follow_section("Ask for a callback")
        await wait_until(is_running, "the first tasks run")
        assert "running" in await reader.follow_section("Watch the progress")

        await reader.follow_section("Pause")
        await wait_until(is_paused, "all tasks are paused")
        shop.gate.set()
        output = await reader.follow_section("Resume and wait")
        assert all(text in output for text in ("finished", "not for you", "no such product")), output
        assert (await client.get_batch("prices")).tasks == {"succeeded": URLS - 4, "failed": 4}
        await wait_until(has_called_back, "the callback has succeeded")

        # A 403 may concern only the address of a host, so each host tries once.
        before = shop.answers.copy()
        await client.control_tasks("retry", batch="prices")
        await client.wait_for_batch("prices", timeout=HANG_TIMEOUT)
        assert shop.answers - before == Counter(dict.fromkeys(FORBIDDEN, len(hosts)) | {MISSING: 1})

        shop.is_repaired = True
        before = shop.answers.copy()
        assert str(URLS - 1) in await reader.follow_section("Retry the failed tasks")
        assert shop.answers - before == Counter(FORBIDDEN)
        assert shop.callbacks == [URLS]

    rows = await fetch_rows(dwh, "SELECT id, cents FROM prices ORDER BY id")
    assert rows == [(product, product * 10) for product in range(URLS) if product != MISSING]


async def test_a_query_lists_only_the_pages_that_the_table_lacks(sites: Sites, postgresql: str, tmp_path: Path) -> None:
    dwh = await create_database(postgresql)
    await fetch_rows(dwh, "CREATE TABLE links (url text)")
    await fetch_rows(dwh, re.findall(r"`(CREATE TABLE .*)`", PAGE.read_text())[0])
    (example,) = read_blocks(PAGE, "toml")
    task = tomllib.loads(example) | {"retry": {"attempts": 1}}
    task["source"]["delay"] = 0
    mesh = Mesh(tmp_path, "a")
    mesh.config.write_text(mesh.config.read_text() + '[network]\nallow = ["127.0.0.1"]\n')

    async def add_links_and_run(*names: str) -> set[str]:
        """Return the names of the pages that were requested."""
        for name in names:
            await fetch_rows(dwh, f"INSERT INTO links VALUES ('{sites.urls[0]}/page/{name}')")
        await client.run("pages", timeout=HANG_TIMEOUT, check=False)
        return set(sites.count_requests())

    async with mesh, mesh.nodes[0].open_client() as client:
        await client.add_connection("dwh", dwh)
        await client.submit(task)
        sites.broken = {"b"}
        assert await add_links_and_run("a", "b", "c") == {"a", "b", "c"}
        sites.broken = set()
        assert await add_links_and_run("d") == {"b", "d"}
        assert await add_links_and_run() == set()

    assert await fetch_rows(dwh, "SELECT heading FROM pages ORDER BY 1") == [(name,) for name in "abcd"]
