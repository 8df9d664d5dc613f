"""A task that always fails, and a function that runs a task and returns its error."""

from typing import Any

from collect_node import AsyncClient
from tests.node.running import wait_for_task

FAILING = {
    "source": {"plugin": "bench", "records": 1},
    "sink": {"plugin": "discard"},
    "expect": {"records": 2},
}


async def run_and_get_error(client: AsyncClient, spec: dict[str, Any]) -> str | None:
    task = await wait_for_task(client, (await client.submit_task(spec)).id)
    assert task.run is not None
    return task.run.error
