"""What a node finds after a restart."""

from contextlib import closing
from pathlib import Path

from node.client.client import Client
from tests.node.running import RunningNode, over, ready
from tests.node.services.alerts.inbox import configure, firing
from tests.scenarios.mesh import until
from tests.scenarios.test_alerts import FAILING


async def test_a_failed_task_is_found_in_the_archive(tmp_path: Path) -> None:
    """No steward claims a slot whose tasks are all archived."""

    async def archived() -> bool:
        archive = node.app.driver.storage.batches.archive
        return bool(archive.counts) and not archive.staged

    with closing(RunningNode(tmp_path)) as node:
        node.run(ready(node.app))
        async with Client([node.url]) as client:
            await configure(client, {"wait": "1h"})
            await over(client, (await client.submit(FAILING)).id)
        await until(archived, "the task is archived")
    with closing(RunningNode(tmp_path)) as node:
        async with Client([node.url]) as client:
            await configure(client, {"wait": 0})
            await firing(client, "failed")
