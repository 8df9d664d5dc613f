"""A submit says when a replica has not confirmed the task."""

from pathlib import Path

import pytest

from collect_node import AsyncClient
from node.startup.app import NodeApp
from tests.node.running import get_join_token, make_local_config, wait_until_ready

pytestmark = pytest.mark.costly

TASK = {"source": {"plugin": "bench", "records": 1}, "sink": {"plugin": "discard"}}


async def is_warned(client: AsyncClient, durability: int | None = None) -> bool:
    task = await client.submit_task(TASK, durability=durability)
    return any("only one node has the task" in warning for warning in task.warnings)


async def test_a_task_that_only_one_of_two_nodes_has_is_warned_of(tmp_path: Path) -> None:
    first = NodeApp(make_local_config(tmp_path, "a"))
    await first.start()
    try:
        await wait_until_ready(first)
        async with AsyncClient(first.url, token=first.api_token.path.read_text().strip()) as client:
            assert not await is_warned(client)
            second = NodeApp(make_local_config(tmp_path, "b"), join=get_join_token(first))
            await second.start()
            try:
                await wait_until_ready(first, second)
            finally:
                await second.stop(leave=False)
            assert await is_warned(client)
            assert not await is_warned(client, durability=1)
    finally:
        await first.stop(leave=False)
