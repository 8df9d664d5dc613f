"""A backlog that has given up on its server fails together and is retried together, on a real node."""

import asyncio
import re
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from msgspec.json import Encoder

from collect_node import AsyncClient
from node.startup.app import NodeApp
from sharding.ids import TaskId, parse_task_id
from tests.node.execution.pipeline.real_jobs import query_sqlite
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.support.waiting import HANG_TIMEOUT

SETTINGS = {"network.allow": "127.0.0.0/8", "resources.concurrency": "8"}
TASKS = 200
GAVE_UP = "gave up waiting"


async def archive_submission(app: NodeApp, task: TaskId) -> None:
    compactor = app.driver.compactor
    compactor.policy = compactor.policy._replace(settled=-1.0)
    compactor.compact_slot(task.slot)
    assert compactor.find_archived_row(task.slot, task.submission) is not None


async def check_failures(client: AsyncClient) -> list[str]:
    """Check that all views show the failed tasks. Returns the ids of those that have never started."""
    batch = await client.wait_for_batch("items", timeout=HANG_TIMEOUT)
    assert batch.tasks == {"failed": TASKS}
    assert [(each.tasks, GAVE_UP in each.cause) for each in batch.failures] == [(TASKS, True)]
    (group,) = (await client.summarize_failures()).groups
    assert group.count == len(group.tasks) == TASKS

    async with asyncio.timeout(HANG_TIMEOUT):
        while ("failed", TASKS) not in [(alert.rule, alert.count) for alert in await client.list_alerts()]:
            await asyncio.sleep(0.05)

    assert not (await client.list_tasks(error="another error")).items
    tasks = (await client.list_tasks(state=["failed"], last_run="failed", error=group.cause, limit=TASKS)).items
    assert [task.reason_fault and task.reason_fault.code for task in tasks] == ["http-503"] * TASKS
    for task in tasks:
        assert set(re.findall(r"http://([^/]+/\d+)", str(task.reason))) <= {task.label}, "it quotes no other task's URL"
    return [task.id for task in tasks if task.run and not task.run.started_at]


@pytest.mark.costly
async def test_an_abandoned_backlog_is_shown_as_failed_and_one_call_retries_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.core.scheduling.outages.MIN_PROBES", 1)
    is_up = False
    served = Counter[str]()

    async def answer(request: web.BaseRequest) -> web.Response:
        if not is_up:
            return web.Response(status=503)
        served[request.path] += 1
        return web.json_response([{"path": request.path}])

    async with RawTestServer(answer) as server:
        sources = [{"plugin": "http", "url": str(server.make_url(f"/{number}"))} for number in range(TASKS)]
        sink = {"plugin": "sql", "url": "sqlite:copy.db", "table": "items", "mode": "append"}
        specs = [{"source": source, "sink": sink} for source in sources]
        with closing(RunningNode(tmp_path, settings=SETTINGS)) as node:
            await wait_until_ready(node.app)
            async with AsyncClient([node.url]) as client:
                await client.change_settings({"tasks.max_outage": 1, "alerts.wait": 0})
                await client.submit_bulk(Encoder().encode_lines(specs), batch="items")
                retried, deleted, *others = await check_failures(client)
            first = parse_task_id(retried)
            assert first is not None
            node.run(archive_submission(node.app, first))

        is_up = True
        with closing(RunningNode(tmp_path, settings=SETTINGS)) as node:
            await wait_until_ready(node.app)
            async with AsyncClient([node.url]) as client:
                assert await check_failures(client) == [retried, deleted, *others]
                assert GAVE_UP in str((await client.wait(retried, check=False)).error)
                await client.control_task(retried, "retry")
                assert (await wait_for_task(client, retried)).state == "succeeded"
                await client.delete_task(deleted)
                node.run(archive_submission(node.app, first))

                assert await client.control_tasks("retry", batch="items", error="another error") == 0
                assert await client.control_tasks("retry", batch="items", last_run="cancelled") == 0
                assert await client.control_tasks("retry", batch="items", error=GAVE_UP) == TASKS - 2
                batch = await client.wait_for_batch("items", timeout=HANG_TIMEOUT)
                run = (await client.get_task(others[-1])).run
    assert (batch.tasks, batch.failures) == ({"succeeded": TASKS - 1}, [])
    assert list(served.values()) == [1] * (TASKS - 1)
    assert Counter(path for (path,) in query_sqlite(tmp_path / "copy.db", "SELECT path FROM items")) == served
    assert run is not None
    assert run.id == "0-submit"
