"""A node is killed while it crawls a site and runs a program. Both continue, and store each record once."""

import asyncio
import sqlite3
from contextlib import closing
from pathlib import Path

import psutil
import pytest
from aiohttp import web

from collect_node import ProblemError
from tests.plugins.http_server import serve_api
from tests.scenarios.mesh import Mesh, submit_task, wait_for_end, wait_for_records, wait_until
from tests.support.processes import has_ended

pytestmark = pytest.mark.processes

PAGES = 30
SCRIPT = """echo $$ $TMPDIR > started; echo '{"id": 1}'; [ -e go ] || sleep 600; echo '{"id": 2}'"""


@pytest.mark.campaign
async def test_both_continue_after_a_kill(tmp_path: Path) -> None:
    mesh, go = Mesh(tmp_path, ["a"]), asyncio.Event()
    (node,) = mesh.nodes
    (tmp_path / "two.sh").write_text(SCRIPT)
    with mesh.config.open("a") as config:
        config.write('[network]\nallow = ["127.0.0.1"]\n[exec.programs]\ntwo = ["sh", "./two.sh"]\n')

    async def page(request: web.Request) -> web.Response:
        number = int(request.path[1:])
        if number == PAGES // 2:
            await go.wait()
        return web.Response(text=f'<a href="/{(number + 1) % PAGES}">', content_type="text/html")

    async with serve_api() as site, mesh:
        site.handler = page
        sources = {
            "crawl": {"plugin": "crawl", "urls": [site.build_url("/0")], "robots": False, "timeout": 600},
            "program": {"plugin": "exec", "program": "two"},
        }
        for name, source in sources.items():
            sink = {"plugin": "sqlite", "path": f"{name}.db", "table": "t"}
            await submit_task(node, {"name": name, "source": source, "sink": sink, "limits": {"batch_records": 5}})
        with pytest.raises(ProblemError) as refused:
            await submit_task(node, {"source": {"plugin": "exec", "program": "sh"}, "sink": {"plugin": "discard"}})
        assert "[exec.programs]" in str(refused.value.problem)
        for name in sources:
            await wait_for_records(node, name, 1, 120)
        pid, folder = (mesh.root / "started").read_text().split()
        program = psutil.Process(int(pid))
        await node.kill()
        await wait_until(
            lambda: asyncio.to_thread(lambda: has_ended(program) and not Path(folder).exists()),
            "the program and its files are gone",
        )
        go.set()
        (mesh.root / "go").touch()
        await node.start()
        for name, field, count in (("crawl", "url", PAGES), ("program", "id", 2)):
            assert (await wait_for_end(node, name)).state == "succeeded"
            with closing(sqlite3.connect(mesh.root / f"{name}.db")) as db:
                assert db.execute(f"SELECT count(*), count(DISTINCT {field}) FROM t").fetchone() == (
                    count,
                    count,
                )
        assert [request.path for request in site.requests].count("/0") == 1


async def test_a_crawl_that_is_locked_out_keeps_the_result_until_the_user_accepts_the_loss(
    tmp_path: Path,
) -> None:
    mesh, refused = Mesh(tmp_path, ["a"]), {"/3"}
    (node,) = mesh.nodes
    with mesh.config.open("a") as config:
        config.write('[network]\nallow = ["127.0.0.1"]\n')

    async def page(request: web.Request) -> web.Response:
        text = "".join(f'<a href="/{number}">' for number in range(4))
        return web.Response(status=403 if request.path in refused else 200, text=text, content_type="text/html")

    async def crawl_again() -> tuple[str, int]:
        async with node.open_client() as client:
            await client.control_task("crawl", "run")
        task = await wait_for_end(node, "crawl")
        return task.state, len((mesh.root / "out.jsonl").read_bytes().splitlines())

    async with serve_api() as site, mesh:
        site.handler = page
        source = {"plugin": "crawl", "urls": [site.build_url("/0")], "robots": False}
        spec = {"name": "crawl", "source": source, "sink": {"plugin": "jsonl", "path": "out.jsonl"}}
        await submit_task(node, spec)
        await wait_for_end(node, "crawl")
        assert await crawl_again() == ("partial", 3)
        refused.add("/2")
        assert await crawl_again() == await crawl_again() == ("failed", 3)
        async with node.open_client() as client:
            await client.replace_task("crawl", {**spec, "source": {**source, "links": True}}, yes=True)
        assert await crawl_again() == ("failed", 3)
        async with node.open_client() as client:
            await client.request("DELETE", "/v1/tasks/crawl/state?yes=true", dict)
        assert await crawl_again() == ("partial", 2)
