"""`make connectors`: real taps, targets, a manifest and a site. Each is killed in the middle, and nothing is lost."""

import asyncio
import contextlib
import csv
import itertools
import json
import shutil
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import psutil
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from redis import Redis

from collect_node import ProblemError
from node.commands.cli import app
from tests.connectors.programs import ensure_installed
from tests.docs import shop
from tests.docs.blocks import GUIDES, read_commands
from tests.docs.tasks import WITH_CONNECTORS, run_tasks
from tests.plugins.databases import ScratchDatabase
from tests.plugins.http_server import serve_api
from tests.scenarios.mesh import (
    Mesh,
    fetch_task,
    list_executors,
    submit_task,
    wait_for_end,
    wait_for_records,
    wait_until,
)
from tests.support.servers import find_program

COUNT = 15_000
ITEMS: list[dict[str, Any]] = [
    {"id": n, "day": f"2024-01-{1 + n * 30 // COUNT:02}", "text": "ä" * 500} for n in range(1, COUNT + 1)
]
IDS = set(range(1, COUNT + 1))
TASK = {
    "name": "t",
    "limits": {"rate": 500},  # a run then has three commits
    "retry": {"strategy": "fixed", "delay": "1s", "attempts": 3},
    "sink": {"plugin": "jsonl", "path": "out"},
}
DOCS = Path("/usr/share/doc/python3/html")


def make_mesh(folder: Path, name: str) -> Mesh:
    mesh = Mesh(folder, ["a"])
    with mesh.config.open("a") as config:
        config.write(f'[exec.programs]\n{name} = ["{ensure_installed(name)}"]\n')
    return mesh


async def kill_node_and_program(mesh: Mesh, name: str) -> None:
    """Kill the node after the first commit, and later the program. Then wait for the end of the run."""
    (node,) = mesh.nodes

    async def find_program() -> psutil.Process | None:
        for child in psutil.Process(node.pid).children(recursive=True):
            with contextlib.suppress(psutil.NoSuchProcess):
                if name in (words := " ".join(child.cmdline())) and "discover" not in words:
                    return child if child.io_counters().write_chars > 500_000 else None
        return None

    await wait_for_records(node, "t", 1, 300)
    await node.kill()
    await node.start()
    (await wait_until(find_program, f"{name} at work", 300, 0.01)).kill()
    task = await wait_for_end(node, "t", 600)
    assert task.state == "succeeded", task


async def run_again(mesh: Mesh) -> None:
    before = (await fetch_task(mesh.nodes[0], "t")).run
    async with mesh.nodes[0].open_client() as client:
        await client.control_task("t", "run")

    async def has_begun() -> bool:
        run = (await fetch_task(mesh.nodes[0], "t")).run
        return run is not None and before is not None and run.id != before.id

    await wait_until(has_begun, "the next run")


def read_stored(mesh: Mesh, field: str = "id") -> list[Any]:
    files = (mesh.root / "out").rglob("[!._]*.jsonl")
    return [json.loads(line)[field] for file in files for line in file.read_text().splitlines()]


def check_ids(name: str, ids: list[int]) -> None:
    print(f"\n{name}: {len(set(ids))} records, {len(ids) - len(set(ids))} twice")
    assert set(ids) == IDS


@pytest.mark.parametrize("method", ["FULL_TABLE", "INCREMENTAL", "LOG_BASED"])
async def test_tap_mysql_loses_nothing_when_killed(tmp_path: Path, mariadb: str, method: str) -> None:
    port, name = mariadb.rpartition(":")[2], method.lower()

    def run_sql(text: str) -> None:
        subprocess.run([find_program("mariadb"), "--no-defaults", "-h127.0.0.1", f"-P{port}", "-e", text], check=True)

    run_sql(f"CREATE DATABASE {name}; CREATE TABLE {name}.items (id INT AUTO_INCREMENT PRIMARY KEY, text TEXT)")
    run_sql(f"INSERT INTO {name}.items VALUES (1, 'first')")
    source = {
        "plugin": "singer",
        "program": "tap-mysql",
        "config": {
            "host": "127.0.0.1",
            "port": int(port),
            "user": "root",
            "password": "",
            "engine": "mariadb",
        },
        "streams": [f"{name}-items"],
        "metadata": {f"{name}-*": {"replication-method": method, "replication-key": "id"}},
    }
    async with make_mesh(tmp_path, "tap-mysql") as mesh:
        mode = "full" if method == "FULL_TABLE" else "incremental"
        await submit_task(
            mesh.nodes[0], {**TASK, "mode": mode, "source": source, "combine_streams": method == "LOG_BASED"}
        )
        assert (task := await wait_for_end(mesh.nodes[0], "t")).state == "succeeded", task
        for first in range(2, COUNT, 700):
            numbers = f"seq_{first}_to_{min(first + 699, COUNT)}"
            run_sql(f"USE {name}; INSERT INTO items SELECT seq, REPEAT('x', 1000) FROM {numbers}")
        await run_again(mesh)
        await kill_node_and_program(mesh, "tap-mysql")
        check_ids(f"tap-mysql {method}", read_stored(mesh))


@pytest.fixture
async def api() -> AsyncIterator[str]:
    async def items(request: web.Request) -> web.Response:
        query, at = request.query, int(request.query.get("page", 0))
        matches = [item for item in ITEMS if query.get("from", "") <= item["day"] <= query.get("to", "9")]
        following = at + 200 if at + 200 < len(matches) else None
        return web.json_response({"items": matches[at : at + 200], "next_page": following})

    async with serve_api() as server:
        server.handler = items
        yield server.build_url("")


async def test_tap_rest_api_loses_nothing_when_killed(tmp_path: Path, api: str) -> None:
    stream = {"name": "items", "path": "/items", "primary_keys": ["id"], "records_path": "$.items[*]"}
    source = {
        "plugin": "singer",
        "program": "tap-rest-api-msdk",
        "config": {"api_url": api, "streams": [stream]},
    }
    async with make_mesh(tmp_path, "tap-rest-api-msdk") as mesh:
        await submit_task(mesh.nodes[0], {**TASK, "source": source})
        await kill_node_and_program(mesh, "tap-rest-api-msdk")
        check_ids("tap-rest-api-msdk", read_stored(mesh))


async def test_an_airbyte_manifest_loses_nothing_when_killed(tmp_path: Path, api: str) -> None:
    name = "source-declarative-manifest"
    source = {"plugin": "airbyte", "program": name, "manifest": "manifest.yaml", "config": {"url": api}}
    async with make_mesh(tmp_path, name) as mesh:
        shutil.copy(Path(__file__).with_name("manifest.yaml"), mesh.root)
        await submit_task(mesh.nodes[0], {**TASK, "mode": "incremental", "source": source})
        await kill_node_and_program(mesh, name)
        check_ids("Airbyte manifest", first := read_stored(mesh))
        await run_again(mesh)
        assert (await wait_for_end(mesh.nodes[0], "t", 300)).state == "succeeded"
        assert len(read_stored(mesh)) - len(first) <= COUNT / 10, "the next run starts at the cursor"


TARGETS: dict[str, dict[str, Any]] = {
    "target-jsonl": {"appends": True, "config": {"destination_path": "out"}},
    "target-csv": {"config": {"output_path": "out", "file_naming_scheme": "{part}.csv"}},
    "target-duckdb": {
        "appends": True,
        "key": ["id"],
        "config": {"path": "out.db", "default_target_schema": "main"},
    },
}


def read_target_ids(name: str, mesh: Mesh) -> list[int]:
    if name == "target-csv":
        tables = (csv.DictReader(file.read_text(errors="replace").splitlines()) for file in mesh.root.glob("out/*"))
        return [int(row["id"]) for table in tables for row in table if row["text"] == ITEMS[0]["text"]]
    if name == "target-duckdb":
        query = "SELECT list(id::INT) FROM records"
        code = f"import duckdb; print(duckdb.connect('out.db').sql('{query}').fetchall()[0][0])"
        return list(
            json.loads(subprocess.check_output([ensure_installed(name).with_name("python"), "-c", code], cwd=mesh.root))
        )
    return read_stored(mesh)


@pytest.mark.parametrize("name", TARGETS)
async def test_a_singer_target_loses_nothing_when_killed(tmp_path: Path, name: str) -> None:
    async with make_mesh(tmp_path, name) as mesh:
        (mesh.root / "in.jsonl").write_text("".join(json.dumps(item, ensure_ascii=False) + "\n" for item in ITEMS))
        sink = {"plugin": "singer", "program": name, **TARGETS[name]}
        await submit_task(mesh.nodes[0], {**TASK, "source": {"plugin": "jsonl", "path": "in.jsonl"}, "sink": sink})
        await kill_node_and_program(mesh, name)
        check_ids(name, read_target_ids(name, mesh))


def crawl_with_wget(url: str, folder: Path) -> list[str]:
    subprocess.run(
        [
            find_program("wget"),
            "-q",
            "--no-proxy",
            "--compression=gzip",
            "-r",
            "-l",
            "inf",
            "-nH",
            "-P",
            folder,
            url,
        ],
        check=False,
    )
    return sorted(str(file.relative_to(folder)) for file in folder.rglob("*.html"))


@pytest.mark.skipif(not DOCS.exists(), reason="needs the Debian package python3-doc")
async def test_a_crawl_finds_what_wget_finds(tmp_path: Path) -> None:
    app = web.Application()
    app.router.add_static("/", DOCS)
    mesh = Mesh(tmp_path)
    with mesh.config.open("a") as config:
        config.write('[network]\nallow = ["127.0.0.1"]\n')
    async with TestServer(app) as server, mesh:
        url = str(server.make_url("/index.html"))
        await submit_task(mesh.nodes[0], {**TASK, "limits": {"rate": 25}, "source": {"plugin": "crawl", "urls": [url]}})
        await wait_for_records(mesh.nodes[0], "t", 1)
        (holder,) = await list_executors(mesh.nodes[0], "t")
        await mesh.get_node(holder).kill()
        task = await wait_for_end(next(node for node in mesh.nodes if node.running), "t", 300)
        assert task.state == "succeeded", task
        pages = sorted(url.split("/", 3)[3] for url in read_stored(mesh, "url"))
        print(f"\npython3-doc: {len(pages)} pages")
        assert pages == await asyncio.to_thread(crawl_with_wget, url, tmp_path / "wget")


def test_the_documented_installations_work(tmp_path: Path) -> None:
    for line in (line for page in GUIDES for line in read_commands(page) if "connectors install" in line):
        words = line.split()
        assert app.run_command([*words[1:], "--data-dir", str(tmp_path)]) == 0, line
        subprocess.run([tmp_path / "connectors" / words[3] / "bin" / words[3], "--help"], check=True)


async def test_the_documented_tasks_work(tmp_path: Path, mariadb: str, api: str) -> None:
    base = ScratchDatabase(mariadb)
    shop.fill_mysql(base)
    base.run("CREATE TABLE customers LIKE orders")
    mesh = make_mesh(tmp_path, "tap-mysql")
    with mesh.config.open("a") as config:
        config.write(f'target-csv = ["{ensure_installed("target-csv")}"]\n')
        config.write(f'airbyte-cdk = ["{ensure_installed("source-declarative-manifest")}"]\n')
    (mesh.root / "connectors").mkdir()
    shutil.copy(Path(__file__).with_name("manifest.yaml"), mesh.root / "connectors" / "tickets.yaml")
    addresses = {
        '"db.example.org", port = 3306': f'"127.0.0.1", port = {mariadb.rpartition(":")[2]}',
        '"shop-': f'"{base.name}-',
        "config = { api_key =": f'check_config = false\nconfig = {{ url = "{api}", api_key =',
    }
    await run_tasks(mesh, WITH_CONNECTORS, addresses)


@pytest.mark.parametrize("victim", ["executor", "steward"])
async def test_a_queue_loses_no_dead_letter(tmp_path: Path, redis: str, victim: str) -> None:
    """The shard runs on another node than its steward. Every third message is bad."""
    mesh = Mesh(tmp_path)
    with mesh.config.open("a") as config:
        config.write('[network]\nallow = ["127.0.0.1"]\n')
    with Redis.from_url(redis) as server:
        server.rpush(victim, *(json.dumps({"id": n} if n % 3 else n) for n in sorted(IDS)))
    source = {"plugin": "redis-list", "url": redis, "key": victim}
    async with mesh:
        task = {**TASK, "mode": "incremental", "source": source, "placement": {"nodes": ["a"]}}
        for name in map("t{}".format, itertools.count()):
            submitted = await submit_task(mesh.nodes[0], {**task, "name": name, "schedule": "0 0 29 2 *"})
            if (steward := mesh.get_node(str(submitted.steward))) is not mesh.nodes[0]:
                break
        async with mesh.nodes[0].open_client() as client:
            await client.control_task(name, "run")
        await wait_for_records(mesh.nodes[0], name, 1)
        node = steward if victim == "steward" else mesh.nodes[0]
        await node.kill()
        await node.start()

        async with mesh.nodes[0].open_client() as client:

            async def ended() -> bool:
                with contextlib.suppress(ProblemError):  # the node has just started
                    return [run.state for run in await client.list_runs(name)] == ["partial"]
                return False

            await wait_until(ended, "the end of the run", 300)
            page = await client.list_dead_letters(name)
            letters = page.items
            while page.next:
                page = await client.list_dead_letters(name, cursor=page.next)
                letters += page.items
        check_ids(f"redis-list, {victim} killed", read_stored(mesh) + [int(letter.record) for letter in letters])
