"""A folder is deployed to nodes that share no files. It is deleted before any of its tasks runs."""

import asyncio
import json
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.scenarios.mesh import COMMAND, Mesh, Node, NodeSetup, wait_until
from tests.support.psql import run_psql
from tests.support.servers import run_postgresql

pytestmark = [pytest.mark.processes, pytest.mark.slow]

METERS = """
from tariff import RATE
def read():
    for number in (1, 2, 3):
        yield {"id": number, "cost": number * RATE}
"""
TOTAL = "UPDATE total SET value = (SELECT sum(cost) FROM meters) + (SELECT count(*) FROM orders)"
PATIENCE = 120


@pytest.fixture
def server() -> Iterator[str]:
    with tempfile.TemporaryDirectory() as folder, run_postgresql(Path(folder)) as url:
        for database in ("shop", "dwh"):
            run_psql(f"{url}/postgres", f"CREATE DATABASE {database}")
        run_psql(f"{url}/shop", "CREATE TABLE orders (id int PRIMARY KEY); INSERT INTO orders VALUES (1), (2)")
        run_psql(f"{url}/dwh", "CREATE TABLE total AS SELECT 0 AS value")
        yield url


def add_host(mesh: Mesh, name: str, *, accepts_code: bool = True) -> Node:
    home = mesh.folder / f"host-{name}"
    (home / "files").mkdir(parents=True)
    (home / "node.toml").write_text('[roots.default]\npath = "files"\n[network]\nallow = ["127.0.0.1/32"]\n')
    flags = ("--accept-code",) if accepts_code else ()
    mesh.nodes.append(Node(name, home, home / "node.toml", NodeSetup(flags=flags)))
    return mesh.nodes[-1]


async def run_collect(node: Node, *arguments: str | Path) -> None:
    command = [COMMAND.with_name("collect"), *arguments, "--url", node.url]
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=PATIENCE)
    assert done.returncode == 0, done.stdout + done.stderr


async def deploy(node: Node, folder: Path, tasks: dict[str, dict[str, Any]], files: dict[str, str]) -> None:
    """Apply a folder, and delete it, so that no node can read it."""

    def write_folder() -> None:
        folder.mkdir()
        for name, text in files.items():
            (folder / name).write_text(text)
        for name, task in tasks.items():
            (folder / f"{name}.json").write_text(json.dumps({"name": name, **task}))

    write_folder()
    await run_collect(node, "task", "apply", folder, "--project", "shop", "--prune", "--yes")
    shutil.rmtree(folder)


async def run_loads(node: Node, server: str, names: list[str], total: int) -> None:
    async with node.open_client() as client:
        for name in names:
            await client.run(name, timeout=PATIENCE)

    def has_total() -> bool:
        return run_psql(f"{server}/dwh", "SELECT value FROM total") == [str(total)]

    await wait_until(lambda: asyncio.to_thread(has_total), "the step", PATIENCE, every=1)


async def test_a_folder_outlives_the_host_that_took_it(tmp_path: Path, server: str) -> None:
    def build_load(source: dict[str, str], table: str) -> dict[str, Any]:
        return {"schedule": "manual", "source": source, "sink": {"connection": "dwh", "table": table}}

    meters = build_load({"plugin": "python", "function": "meters.py:read"}, "meters")
    orders = build_load({"plugin": "sql", "url": f"{server}/shop", "table": "orders"}, "orders")
    total = {"after": ["meters", "orders"], "steps": [{"connection": "dwh", "sql": TOTAL}]}
    folder = tmp_path / "project"

    mesh = Mesh(tmp_path, ())
    first, second, third = (add_host(mesh, name) for name in "abc")
    async with mesh:
        await run_collect(first, "connections", "add", "dwh", f"{server}/dwh", "--allow-sql")
        tasks = {"meters": meters, "orders": orders, "total": total, "old": build_load(orders["source"], "old")}
        await deploy(first, folder, tasks, {"meters.py": METERS, "tariff.py": "RATE = 10"})
        await run_loads(first, server, ["meters", "orders", "old"], 62)

        # Edit the code, rename one task and remove another.
        tasks = {"meters": meters, "sales": orders, "total": total | {"after": ["meters", "sales"]}}
        await deploy(first, folder, tasks, {"meters.py": METERS, "tariff.py": "RATE = 100"})
        run_psql(f"{server}/shop", "INSERT INTO orders VALUES (3)")

        # The first host is lost before the fourth joins, so the code can only come from the others.
        await first.kill()
        fourth = add_host(mesh, "d")
        await fourth.start("--join", second.token)
        await mesh.wait_until_ready([second, third, fourth], PATIENCE)
        async with fourth.open_client() as client:
            task = await client.get_task("meters")
            await client.replace_task(task.id, task.spec | {"placement": {"nodes": ["d"]}})
            assert {task.name for task in (await client.list_tasks()).items} == set(tasks)
        # The rename has run `sales` already, so the step starts as soon as `meters` has succeeded.
        await run_loads(fourth, server, ["sales", "meters"], 603)

    assert run_psql(f"{server}/dwh", "SELECT cost FROM meters ORDER BY id") == ["100", "200", "300"]
    assert run_psql(f"{server}/dwh", "SELECT id FROM orders ORDER BY id") == ["1", "2", "3"]
    assert run_psql(f"{server}/dwh", "SELECT id FROM old ORDER BY id") == ["1", "2"]


async def test_code_avoids_hosts_without_the_flag_or_the_library(tmp_path: Path) -> None:
    mesh = Mesh(tmp_path, ())
    closed = add_host(mesh, "closed", accepts_code=False)
    add_host(mesh, "bare")
    add_host(mesh, "ready").tree = libraries = tmp_path / "libraries"
    libraries.mkdir()
    (libraries / "tariff.py").write_text("RATE = 1")

    task = {"source": {"plugin": "python", "function": "meters.py:read"}, "sink": {"plugin": "discard"}}
    tasks = {f"t{number}": task | {"schedule": "manual"} for number in range(10)}
    async with mesh, closed.open_client() as client:

        async def run_all_tasks() -> set[str]:
            await asyncio.gather(*(client.run(name, timeout=PATIENCE) for name in tasks))
            return {avoided.host for name in tasks for avoided in (await client.get_task(name)).avoided_hosts}

        warmup = task | {"placement": {"nodes": ["ready"]}}  # a node gets no work until its first heartbeat
        await deploy(closed, tmp_path / "project", tasks | {"warmup": warmup}, {"meters.py": METERS})
        await client.run("warmup", timeout=PATIENCE)
        assert await wait_until(run_all_tasks, "a run on the bare host", PATIENCE) == {"bare"}
    assert not (closed.data / "code").exists()
