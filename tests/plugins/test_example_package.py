"""The example package is installed as a wheel by pip, and a real node reads a real FTP server with it."""

import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from collect_node.schema.tasks import TERMINAL, Run
from tests.plugins.packages import install_package, run_python
from tests.scenarios.mesh import Mesh, Node, NodeSetup, fetch_task, set_rate, submit_task, wait_for_records, wait_until
from tests.support.ftp_example import (
    ALLOW_LOOPBACK,
    PACKAGE,
    WITH_SECRET,
    FtpFolder,
    list_rows,
    read_stored_records,
    serve_ftp,
)

pytestmark = [pytest.mark.costly, pytest.mark.processes]

TASK = "deliveries"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return install_package(PACKAGE, tmp_path_factory.mktemp("example"))


@pytest.fixture
def ftp(tmp_path: Path) -> Iterator[FtpFolder]:
    with serve_ftp(tmp_path) as folder:
        yield folder


def build_mesh(folder: Path, site: Path, network: str = ALLOW_LOOPBACK) -> Mesh:
    mesh = Mesh(folder, "a", place=lambda _: NodeSetup(wrap=WITH_SECRET))
    mesh.config.write_text(mesh.config.read_text() + network)
    mesh.nodes[0].tree = site
    return mesh


async def submit_example(node: Node, ftp: FtpFolder, **changes: Any) -> None:
    """Submit the example's task with a schedule that leaves all runs to the test."""
    await submit_task(node, ftp.build_task() | {"schedule": "every 365d"} | changes)


async def run_task(node: Node) -> Run:
    async with node.open_client() as client:
        await client.wait(await client.start_run(TASK), check=False)
        return (await client.list_runs(TASK))[-1]


def test_its_own_tests_pass(site: Path) -> None:
    output = run_python(site, "-m", "pytest", "-q", "-p", "no:cacheprovider", str(PACKAGE / "tests"), "-c", os.devnull)
    assert "14 passed" in output


async def test_each_run_adds_the_rows_of_the_new_files(tmp_path: Path, site: Path, ftp: FtpFolder) -> None:
    async with build_mesh(tmp_path, site) as mesh:
        [node] = mesh.nodes
        await submit_example(node, ftp)

        async def check_run(shards: int) -> None:
            run = await run_task(node)
            assert (run.state, run.warnings, sum(run.shards.values())) == ("succeeded", [], shards)
            assert list_rows(read_stored_records(mesh.root)) == ftp.read_rows()

        for name in ("top.csv", "Köln/märz.csv", "Köln/april.csv", "東京/2024/五月.csv"):
            ftp.upload(name, 2500)
        await check_run(shards=3)
        await check_run(shards=0)
        ftp.upload("Köln/a same time.csv", 10)
        ftp.upload("new/older.csv", 10, modified=1_000_000_000)
        await check_run(shards=2)

        # A failed run must not move the cursor, and its other shards must not be stored twice.
        ftp.upload("good/a.csv", 10)
        ftp.upload("mended/a.csv", 10)
        ftp.upload("mended/b.csv", 10).write_bytes(b"id,text\n1,\xff\n")
        os.utime(ftp.home / "outbox/mended/b.csv", (0, 0))
        assert "/outbox/mended/b.csv is not CSV in UTF-8" in str((await run_task(node)).error)
        ftp.upload("mended/b.csv", 10)
        ftp.upload("earlier/a.csv", 10)
        await check_run(shards=3)

        replaced = [row for row in ftp.read_rows() if row[0] == "/outbox/top.csv"]
        ftp.upload("top.csv", 5)
        [warning] = (await run_task(node)).warnings
        assert "/outbox/top.csv has changed" in warning
        assert list_rows(read_stored_records(mesh.root)) == sorted(ftp.read_rows() + replaced)


async def test_a_sink_with_a_key_updates_the_rows_of_a_changed_file(tmp_path: Path, site: Path, ftp: FtpFolder) -> None:
    async with build_mesh(tmp_path, site) as mesh:
        [node] = mesh.nodes
        await submit_example(node, ftp, sink={"plugin": "sql", "path": "a.db", "table": "t", "key": ["_file", "_row"]})
        ftp.upload("kept.csv", 10)
        for rows in (10, 20):
            ftp.upload("changed.csv", rows)
            run = await run_task(node)
            assert (run.state, run.warnings) == ("succeeded", [])
            with closing(sqlite3.connect(mesh.root / "a.db")) as db:
                assert sorted(db.execute("SELECT _file, id, text FROM t")) == ftp.read_rows()


@pytest.mark.slow
@pytest.mark.core
async def test_a_killed_node_continues_within_a_file(tmp_path: Path, site: Path, ftp: FtpFolder) -> None:
    async with build_mesh(tmp_path, site) as mesh:
        [node] = mesh.nodes
        for name in ("a/1.csv", "a/2.csv", "b/1.csv"):
            ftp.upload(name, 5000)
        planned = ftp.read_rows()
        await submit_example(node, ftp, limits={"rate": 100, "batch_records": 7})
        async with node.open_client() as client:
            await client.start_run(TASK)
        await wait_for_records(node, TASK, 1)

        await node.kill()
        ftp.upload("a/0.csv", 10)  # it would shift the positions if a shard listed its folder again
        await node.start()
        await set_rate(node, TASK, 1_000_000)

        async def has_ended() -> bool:
            run = (await fetch_task(node, TASK)).run
            return run is not None and run.state in TERMINAL

        await wait_until(has_ended, "the interrupted run has ended")
        assert list_rows(read_stored_records(mesh.root)) == planned
        assert (await run_task(node)).warnings == []
        assert list_rows(read_stored_records(mesh.root)) == ftp.read_rows()


async def test_the_network_rules_keep_it_from_a_private_server(tmp_path: Path, site: Path, ftp: FtpFolder) -> None:
    async with build_mesh(tmp_path, site, network="") as mesh:
        [node] = mesh.nodes
        await submit_example(node, ftp)
        run = await run_task(node)
        assert (run.state, run.error_code) == ("failed", "network")
