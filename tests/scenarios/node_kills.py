"""Runs a task on three real nodes, and kills one of them while it works on that task."""

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from tests.scenarios.mesh import Mesh, Node, fetch_shards, submit_task, wait_for_end, wait_for_records, wait_until


@contextlib.asynccontextmanager
async def _run_mesh(folder: Path, names: str = "abc") -> AsyncIterator[Mesh]:
    """Nodes that may connect to servers on this machine."""
    mesh = Mesh(folder, names)
    with mesh.config.open("a") as config:
        config.write('[network]\nallow = ["127.0.0.0/8"]\n')
    async with mesh:
        yield mesh


async def _run_with_kill(mesh: Mesh, spec: dict[str, Any], records: int = 1) -> None:
    """Run the task on three nodes. After so many records are written, kill one that has a part of it."""
    for node in mesh.nodes:
        if not node.running:
            await wait_until(node.have_workers_ended, "the workers of the killed node end", 20)
            await node.start()
    await mesh.wait_until_ready()
    task = (await submit_task(mesh.nodes[0], spec)).id
    victim = await wait_until(lambda: _find_busy_node(mesh, task, records), "a node works, and records are written")
    await victim.kill()
    asked = next(node for node in mesh.nodes if node is not victim)
    done = await wait_for_end(asked, task)
    assert done.state == "succeeded", done


async def _find_busy_node(mesh: Mesh, task: str, records: int) -> Node | None:
    """A node that has a part of the task, once so many records are written. The first only if no other has one."""
    await wait_for_records(mesh.nodes[0], task, records)
    parts = await fetch_shards(mesh.nodes[0], task)
    node_ids = {part.node for part in parts if part.state in ("leased", "running")}
    return next((node for node in reversed(mesh.nodes) if node.id in node_ids), None)
