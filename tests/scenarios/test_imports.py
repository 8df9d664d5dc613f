"""Only workers load pyarrow and the SQL drivers. The node's own process and the client stay small.

`collect try` is the exception: it needs no node, so it runs the plugins itself.
"""

import asyncio
import json
import os
import sys
from pathlib import Path
from typing import Any

import psutil
import pytest
from aiohttp import ClientSession

from tests.plugins.databases import ScratchDatabase, mysql, postgres
from tests.scenarios.mesh import COMMAND, Mesh, Node

__all__ = ["mysql", "postgres"]

pytestmark = [
    pytest.mark.real_start,
    pytest.mark.processes,
    pytest.mark.skipif(sys.platform != "linux", reason="reads /proc"),
]

HEAVY_PACKAGES = {"asyncmy", "asyncpg", "pgpq", "pyarrow"}


def list_heavy_packages(process: psutil.Process) -> set[str]:
    """List the heavy packages that a process has imported. Each of them maps a shared library."""
    return {part for mapping in process.memory_maps() for part in Path(mapping.path).parts} & HEAVY_PACKAGES


async def run_client(node: Node, *arguments: str) -> None:
    """Run the command `collect`, and check that it succeeds without importing a heavy package."""
    process = await asyncio.create_subprocess_exec(
        COMMAND.with_name("collect"),
        *(*arguments, "--url", node.url),
        env={**os.environ, "PYTHONPROFILEIMPORTTIME": "1"},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    lines = (await process.communicate())[0].decode().splitlines()
    imported = {line.rpartition("|")[2].strip() for line in lines if line.startswith("import time:")}
    assert process.returncode == 0, "\n".join(line for line in lines if not line.startswith("import time:"))
    assert "msgspec" in imported
    assert not imported & HEAVY_PACKAGES


async def test_only_workers_import_pyarrow_and_the_drivers(
    tmp_path: Path, postgres: ScratchDatabase, mysql: ScratchDatabase
) -> None:
    route: list[dict[str, Any]] = [
        {"plugin": "csv", "path": "in.csv"},
        {"plugin": "sql", "url": postgres.url, "table": "copied", "key": ["id"]},
        {"plugin": "parquet", "path": "copied.parquet"},
        {"plugin": "sql", "url": mysql.url, "table": "copied", "key": ["id"]},
        {"plugin": "csv", "path": "out"},
    ]
    transform = [{"plugin": "fields", "types": {"id": "integer"}, "mask": {"word": "redact"}}]
    mesh = Mesh(tmp_path, "a")
    with mesh.config.open("a") as config:
        config.write('[network]\nallow = ["127.0.0.0/8"]\n')
    (mesh.root / "in.csv").write_text("id,word\n" + "".join(f"{number},w{number}\n" for number in range(3000)))
    async with mesh:
        (node,), task_file = mesh.nodes, tmp_path / "task.json"
        headers = {"Authorization": f"Bearer {(node.data / 'api.token').read_text().strip()}"}
        for step in range(len(route) - 1):
            spec = {"name": f"step-{step}", "source": route[step], "transform": transform, "sink": route[step + 1]}
            task_file.write_text(json.dumps(spec))
            async with ClientSession() as session:
                answer = await session.post(f"{node.url}/v1/tasks/try", json=spec, headers=headers)
                assert answer.status == 200, await answer.text()
            await run_client(node, "submit", "--wait", str(task_file))
        await run_client(node, "show", "step-1")
        process = psutil.Process(node.pid)
        assert list_heavy_packages(process) == set()
        assert "pyarrow" in set().union(*map(list_heavy_packages, process.children()))
