"""Every host of a mesh is replaced, with nothing but SIGTERM."""

import signal
from functools import partial
from pathlib import Path

import pytest

from tests.scenarios.locks import hold_lock, wait_until_voting
from tests.scenarios.mesh import Node, fetch_cluster, fetch_task, submit_task, wait_until
from tests.scenarios.net import NetMesh
from tests.scenarios.rights import needs_networks
from tests.scenarios.yearly_task import YEARLY_TASK

pytestmark = [pytest.mark.processes, pytest.mark.root, needs_networks]


async def stop_nodes(*nodes: Node) -> None:
    for node in nodes:
        node.send_signal(signal.SIGTERM)
    for node in nodes:
        assert await node.wait_for_exit() == 0


async def has_no_absent_voter(node: Node) -> bool:
    return "has left" not in str((await fetch_cluster(node)).warnings)


async def test_tasks_and_locks_outlive_all_hosts(tmp_path: Path) -> None:
    """The first host stops before its successor starts. The other two stop together, after theirs have started."""
    async with NetMesh(tmp_path, "abc", profile="lan", outsiders="def") as mesh:
        a, b, c = mesh.nodes
        await wait_until_voting(a, b, c)
        tasks = [await wait_until(partial(submit_task, a, YEARLY_TASK), "a task is stored") for _ in range(30)]
        lock = await wait_until(partial(hold_lock, a, "import", "alice", ttl=3600), "alice has the lock")

        await stop_nodes(a)
        new = [mesh.add(name) for name in "def"]
        for node in new:
            await mesh.start_node(node)
        await mesh.wait_until_ready([b, c, *new])
        await stop_nodes(b, c)

        for task in tasks:
            await wait_until(partial(fetch_task, new[0], task.id), f"the new hosts have task {task.id}")
        for node in new:
            await wait_until(partial(hold_lock, node, "import", "alice", lock.token, 3600), "alice renews the lock")
            await wait_until(partial(has_no_absent_voter, node), "no old host counts as a voter")
        await stop_nodes(*new)
        assert not [node.name for node in mesh.nodes if "before its hand-over" in node.log.read_text()]
