"""An application submits its tasks one at a time to three nodes, while nodes fail and the table changes.

The tasks append without a key, so the table itself shows a row that was stored twice. `make chaos` runs 3,000 of them.
"""

import asyncio
import dataclasses
import signal
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from aiohttp import web

from collect_node import AsyncClient
from tests.plugins.databases import ScratchDatabase, base
from tests.plugins.http_server import serve_api
from tests.scenarios.mesh import Mesh, Node, fetch_cluster, wait_until
from tests.support.group_commits import TRIGGERS
from tests.support.repetitions import IS_CAMPAIGN

__all__ = ["base"]

pytestmark = [pytest.mark.processes, pytest.mark.core("postgresql")]

TASKS = 3000 if IS_CAMPAIGN else 300
CLIENTS = 8


async def answer_item(request: web.Request) -> web.Response:
    number = int(request.path[1:])
    return web.json_response({"id": number, "square": number * number, "note": f"item {number}"})


async def wait_until_given_up(observer: Node, failed: Node) -> None:
    async def is_dead() -> bool:
        nodes = (await fetch_cluster(observer)).nodes
        return all(node.state == "dead" for node in nodes if node.name == failed.name)

    await wait_until(is_dead, f"{failed.name} counts as dead")


@dataclasses.dataclass
class Deployment:
    """A mesh of the nodes a, b and c, whose tasks copy items from `api` into the table `items`."""

    mesh: Mesh
    base: ScratchDatabase
    api: str

    async def kill_node(self) -> None:
        a, _, c = self.mesh.nodes
        c.send_signal(signal.SIGKILL, workers=True)
        await c.wait_for_exit()
        await wait_until_given_up(a, c)
        await c.start()

    async def freeze_node(self) -> None:
        a, b, _ = self.mesh.nodes
        b.send_signal(signal.SIGSTOP, workers=True)
        await wait_until_given_up(a, b)
        b.send_signal(signal.SIGCONT, workers=True)

    async def drop_column(self) -> None:
        await asyncio.to_thread(self.base.run, "ALTER TABLE items DROP COLUMN note")

    async def add_trigger(self) -> None:
        triggers = TRIGGERS[self.base.url.partition(":")[0]]
        await asyncio.to_thread(self.base.run, "CREATE TABLE writes (id bigint)", *triggers)

    async def submit_tasks(self, numbers: range, fault: Callable[[], Awaitable[None]] | None = None) -> None:
        """Let the fault begin after a third of the submits, while the nodes commit."""
        waiting = iter(numbers)
        is_time_for_fault = asyncio.Event()
        urls = [node.url for node in self.mesh.nodes]
        sink = {"plugin": "sql", "url": self.base.url, "table": "items", "mode": "append"}

        async def run_client(first: int) -> None:
            async with AsyncClient([*urls[first:], *urls[:first]], timeout=120) as client:
                for number in waiting:
                    task = {"source": {"plugin": "http", "url": f"{self.api}{number}"}, "sink": sink}
                    await client.submit_task(task, key=f"item-{number}")
                    if number == numbers[len(numbers) // 3]:
                        is_time_for_fault.set()

        async with asyncio.TaskGroup() as group:
            for client in range(CLIENTS):
                group.create_task(run_client(client % len(urls)))
            await is_time_for_fault.wait()
            if fault is not None:
                await fault()

    async def wait_for_success(self, count: int) -> None:
        async def have_succeeded() -> bool:
            states = (await fetch_cluster(self.mesh.nodes[0])).tasks
            assert not states.get("failed")
            return states.get("succeeded", 0) == sum(states.values()) == count

        await wait_until(have_succeeded, f"{count} tasks succeed", 600)


async def test_each_row_is_appended_once_through_faults_and_changes(base: ScratchDatabase, tmp_path: Path) -> None:
    mesh = Mesh(tmp_path)
    mesh.config.write_text(mesh.config.read_text() + '[network]\nallow = ["127.0.0.0/8"]\n')
    async with serve_api() as api, mesh:
        api.handler = answer_item
        deployment = Deployment(mesh, base, api.build_url("/"))
        await deployment.submit_tasks(range(1))
        await deployment.wait_for_success(1)

        faults = (deployment.kill_node, deployment.drop_column, deployment.freeze_node, deployment.add_trigger)
        step = TASKS // len(faults)
        for turn, fault in enumerate(faults):
            await deployment.submit_tasks(range(1 + turn * step, 1 + (turn + 1) * step), fault)
            await mesh.wait_until_ready()
        await deployment.wait_for_success(1 + TASKS)

    expected = [{"id": number, "square": number * number} for number in range(1 + TASKS)]
    assert base.fetch_rows("SELECT id, square FROM items ORDER BY id") == expected
    assert base.fetch_rows(f"SELECT note FROM items WHERE id = {TASKS}") == [{"note": f"item {TASKS}"}]
    assert not base.fetch_rows("SELECT id FROM writes GROUP BY id HAVING count(*) > 1")
