"""An overloaded node throttles submits, and each of our clients waits for it. The node is real; its lag is not."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientSession

from collect_node import AsyncClient, Client, ProblemError
from node.commands.cli.app import run_command
from tests.node.running import RunningNode, module_node
from tests.node.services.tasks.overload import Overload
from tests.node.services.tenants.conftest import YEARLY_TASK
from tests.support.waiting import wait_until

__all__ = ["module_node"]

pytestmark = pytest.mark.costly


@pytest.fixture
async def client(node: RunningNode) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([node.url]) as made:
        yield made


@pytest.fixture
async def overload(node: RunningNode, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Overload]:
    made = Overload(node.app, monkeypatch)
    yield made
    await made.end()


async def count_tasks(client: AsyncClient) -> int:
    return len([task async for task in client.iter_tasks()])


def encode_lines(task: dict[str, Any], count: int) -> bytes:
    return (json.dumps(task) + "\n").encode() * count


async def test_only_submits_are_refused(node: RunningNode, client: AsyncClient, overload: Overload) -> None:
    task = await client.submit_task(YEARLY_TASK)
    before = await count_tasks(client)
    await overload.begin()
    submits = [("/v1/tasks", "application/json", 1), ("/v1/tasks/bulk", "application/x-ndjson", 9000)]
    async with ClientSession(node.url, headers=node.headers) as http:
        for path, media, count in submits:
            async with http.post(
                path, data=encode_lines(YEARLY_TASK, count), headers={"Content-Type": media}
            ) as answer:
                assert (answer.status, answer.headers["Retry-After"]) == (429, "1")
                assert "node first is overloaded" in (await answer.json())["detail"]

    assert await count_tasks(client) == before
    await client.control_task(task.id, "pause")
    assert (await client.get_task(task.id)).state == "paused"
    await client.control_task(task.id, "cancel")
    health = (await client.get_cluster()).health
    assert health is not None
    assert "node first is overloaded" in [concern.what for concern in health.concerns]


async def test_our_clients_wait_and_create_each_task_once(
    node: RunningNode, client: AsyncClient, overload: Overload, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = await count_tasks(client)
    (tmp_path / "tasks.jsonl").write_bytes(encode_lines(YEARLY_TASK, 100))
    command = ["submit", "--bulk", str(tmp_path / "tasks.jsonl"), "--url", node.url]
    await overload.begin()

    submits = asyncio.gather(
        asyncio.to_thread(run_command, command),
        asyncio.to_thread(Client([node.url]).submit_task, YEARLY_TASK),
        client.submit_bulk(encode_lines(YEARLY_TASK, 10)),
    )
    await wait_until(lambda: "the mesh is overloaded" in capsys.readouterr().err, "the command says why it waits")
    await overload.end(after_refusals=3)
    assert (await submits)[0] == 0
    assert await count_tasks(client) == before + 111


async def test_a_client_gives_up_in_the_end(
    client: AsyncClient, overload: Overload, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("collect_node.client.connection.OVERLOAD_PATIENCE", 0)
    await overload.begin()
    with pytest.raises(ProblemError, match=r"is overloaded.*in a few seconds$") as caught:
        await client.submit_task(YEARLY_TASK)
    assert (caught.value.retry_after, overload.refusals) == (1, 1)
