"""A copy imports and starts only what its job needs."""

import asyncio
import contextlib
import functools
import os
import re
import sqlite3
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import psutil
import pyarrow.parquet as pq
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from tests.node.commands.copy.conftest import COMMAND, read_result
from tests.support.waiting import block_until

MAX_MODULES = 985
"""Imported by all processes of a tiny copy together, without numpy and pandas. It includes those of Python 3.14."""
UNUSED_PACKAGES = {
    "aiohttp", "cryptography", "cyclopts", "dns", "duckdb", "prometheus_client", "rich", "structlog", "yaml",
    "zeroconf",
}  # fmt: skip
UNUSED_PARTS = ("node.api", "node.startup.app", "node.mesh.membership.membership", "node.services.catalog")
UNUSED_FEATURES = re.compile(r"(collect_node|node|plugins)\b.*[._](site|migrat|structure)")

pytestmark = [
    pytest.mark.costly,
    pytest.mark.real_start,
    pytest.mark.skipif(sys.platform != "linux", reason="workers are forked only on Linux"),
]


def test_a_tiny_copy_imports_few_modules_and_each_once(tmp_path: Path) -> None:
    Path("tiny.csv").write_text("id,name\n1,a\n")
    for optional in ("numpy", "pandas"):  # pyarrow loads them if they are installed
        (tmp_path / f"{optional}.py").write_text("raise ImportError")
    environment = {**os.environ, "PYTHONPROFILEIMPORTTIME": "1", "PYTHONPATH": str(tmp_path)}
    done = subprocess.run([*COMMAND, "tiny.csv", "out.parquet"], env=environment, capture_output=True, check=True)
    lines = done.stderr.decode().splitlines()
    imports = Counter(line.rpartition("|")[2].strip() for line in lines if line.startswith("import time:"))
    assert pq.read_table("out.parquet").to_pylist() == [{"id": 1, "name": "a"}]
    assert imports["msgspec"] == imports["pyarrow.lib"] == imports["node.execution.jobs.job"] == 1
    assert not {name.partition(".")[0] for name in imports} & UNUSED_PACKAGES
    assert not [name for name in imports if name.startswith(UNUSED_PARTS) or UNUSED_FEATURES.match(name)]
    assert imports.total() <= MAX_MODULES


@pytest.mark.slow
@pytest.mark.core
def test_a_copy_of_a_database_imports_nothing_of_sites_or_migrations() -> None:
    with contextlib.closing(sqlite3.connect("in.db")) as database:
        database.executescript("CREATE TABLE t (id INTEGER PRIMARY KEY); INSERT INTO t VALUES (1)")
    environment = {**os.environ, "PYTHONVERBOSE": "1"}  # unlike the profile, it also shows `import_module`
    done = subprocess.run([*COMMAND, "in.db", "out.db"], env=environment, capture_output=True, check=True)
    imports = re.findall(r"import '([\w.]+)'", done.stderr.decode())
    assert {"node.execution.jobs.job", "plugins.sql.writing.sink"} <= {*imports}
    assert not [*filter(UNUSED_FEATURES.match, imports)]


def test_a_forked_worker_holds_nothing_of_the_command_and_dies_with_it() -> None:
    """With the command's lock or its standard output, it would hold up the next copy or a pipe."""
    Path("in.csv").write_text("id\n1\n")
    function = "import time\ndef wait(row):\n    open('waiting', 'w').close()\n    time.sleep(600)\n    return row\n"
    Path("wait.py").write_text(function)
    arguments = [*COMMAND, "in.csv", "out.parquet", "--transform", "wait.py:wait"]
    with subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as command:
        try:
            while not Path("waiting").exists():
                assert command.poll() is None
                time.sleep(0.02)
            parent = psutil.Process(command.pid)
            (worker,) = parent.children()
            assert worker.cmdline() == parent.cmdline()
            assert [file for file in parent.open_files() if "/locks/" in file.path]
            assert not [file for file in worker.open_files() if "/collect/" in file.path.partition("/.local/")[2]]
            assert {Path(f"/proc/{worker.pid}/fd/{number}").readlink() for number in (0, 1)} == {Path(os.devnull)}
        finally:
            command.kill()
    block_until(lambda: not (worker.is_running() and Path(f"/proc/{worker.pid}/exe").exists()))  # a zombie has none


@pytest.mark.slow
async def test_the_services_of_a_mesh_start_when_a_plugin_needs_them() -> None:
    async def list_items(_: web.Request) -> web.Response:
        return web.json_response([{"id": 1}])

    app = web.Application()
    app.router.add_get("/", list_items)
    async with TestServer(app) as server:
        copy = functools.partial(asyncio.to_thread, read_result, str(server.make_url("/")), "out.jsonl", "--yes")
        for settings in (["source.cache=60"], ["limits.rate_key=api", "limits.rate=100"]):
            result = await copy(*(f"--set={setting}" for setting in settings))
            assert (result.state, result.warnings) == ("succeeded", [])
        refused = await copy("--set=limits.rate_key=api", code=1)
    assert "api" in str(refused.error)
