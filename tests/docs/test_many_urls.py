"""Follows the guide about many URLs on a real node, once with curl and once with Python."""

import asyncio
import json
import sqlite3
import subprocess
from collections import Counter
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from tests.docs.blocks import DOCS, read_blocks
from tests.scenarios.mesh import Mesh, wait_until
from tests.support.servers import find_program
from tests.support.waiting import HANG_TIMEOUT

pytestmark = [pytest.mark.slow, pytest.mark.processes]

PAGE = DOCS / "guides" / "many-urls.md"
URLS = 100
FORBIDDEN = {7, 50, 99}
"""These products are refused until the shop is repaired."""
MISSING = 20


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

        await self.gate.wait()
        product = int(request.path.removeprefix("/products/"))
        self.answers[product] += 1
        if product == MISSING:
            return web.json_response({"error": "no such product"}, status=404)
        if product in FORBIDDEN and not self.is_repaired:
            return web.json_response({"error": "not for you"}, status=403)
        return web.json_response({"id": product, "cents": product * 10})


class Reader:
    """Runs the blocks of one language in the current folder. `site` replaces the address of the application."""

    def __init__(self, language: str, site: str, capture: pytest.CaptureFixture[str]) -> None:
        self._language, self._site, self._capture = language, site, capture
        self._python_names: dict[str, Any] = {}
        self._shell_function = read_blocks(PAGE, "sh curl")[0].splitlines()[0]

    async def follow_section(self, section: str) -> str:
        """Return what its block has printed."""
        (block,) = read_blocks(PAGE, self._language, section)
        block = block.replace("https://app.example.org/", self._site)
        if self._language == "python":
            self._capture.readouterr()
            await asyncio.to_thread(exec, block, self._python_names)
            return self._capture.readouterr().out

        command = ["bash", "-eo", "pipefail", "-c", f"{self._shell_function}\n{block}"]
        return await asyncio.to_thread(subprocess.check_output, command, text=True, timeout=HANG_TIMEOUT)


@pytest.mark.parametrize("language", ["sh curl", "python"])
async def test_a_batch_of_urls_is_collected(
    language: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for program in ("curl", "jq"):
        find_program(program)
    shop, mesh = Shop(), Mesh(tmp_path, "a")
    mesh.config.write_text(mesh.config.read_text() + '[network]\nallow = ["127.0.0.1"]\n[resources]\nworkers = 1\n')
    (node,) = mesh.nodes

    async with RawTestServer(shop.answer_request) as server, mesh, node.open_client() as client:
        token = (node.data / "api.token").read_text().strip()
        for name, value in {"NODE": node.url, "TOKEN": token, "COLLECT_URL": node.url, "COLLECT_TOKEN": token}.items():
            monkeypatch.setenv(name, value)
        monkeypatch.chdir(tmp_path)
        (tmp_path / "urls.txt").write_text("".join(f"{server.make_url(f'/products/{n}')}\n" for n in range(URLS)))
        reader = Reader(language, str(server.make_url("/")), capsys)

        async def is_running() -> bool:
            return (await client.get_batch("prices")).state == "running"

        async def is_paused() -> bool:
            return (await client.get_batch("prices")).tasks == {"paused": URLS}

        async def has_called_back() -> bool:
            return any(task.batch is None for task in (await client.list_tasks(state=["succeeded"], limit=500)).items)

        await reader.follow_section("Limit the rate")
        assert (await client.get_setting("rates.shop")).value == "50/s"
        assert json.loads(await reader.follow_section("Submit the tasks")) == []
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

        shop.is_repaired = True
        before = shop.answers.copy()
        assert str(URLS - 1) in await reader.follow_section("Retry the failed tasks")
        assert shop.answers - before == Counter(FORBIDDEN)
        assert shop.callbacks == [URLS]

    with closing(sqlite3.connect(mesh.root / "shop.db")) as db:
        rows = db.execute("SELECT id, cents FROM prices ORDER BY id").fetchall()
    assert rows == [(product, product * 10) for product in range(URLS) if product != MISSING]
