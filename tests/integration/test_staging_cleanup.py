"""Real nodes: deleting or expiring a task removes what it has staged, and nothing else."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from collect_node import AsyncClient
from collect_node.schema.connections import ConnectionSpec
from node.core.counts import find_submission_end
from node.services.tasks.cleanup import staging_cleanup
from node.services.tasks.cleanup.staged_runs import StagedRun
from node.services.tasks.cleanup.staging_cleanup import ALERT, StagingCleanup
from node.startup.app import NodeApp
from tests.integration.batches import archive_everything, encode_lines, finish
from tests.integration.destinations import (
    DatabaseServerDestination,
    Destination,
    FolderDestination,
    MongoDestination,
    SqliteDestination,
)
from tests.node.running import wait_for_task
from tests.node.services.tenants.conftest import create_tenant
from tests.plugins.databases import query_sqlite
from tests.scenarios import mesh
from tests.support.node_apps import start_mesh
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.core, pytest.mark.processes]


class Shop:
    """A tenant with an API. `/N` has the row N, and a second page with the status `status`."""

    apps: list[NodeApp]
    owner: AsyncClient
    client: AsyncClient
    status = 404

    def __init__(self, destination: Destination) -> None:
        self.destination = destination
        self.sink = destination.sink | {"mode": "append"}

    async def answer_request(self, request: web.BaseRequest) -> web.Response:
        if request.path == "/last":
            return web.json_response({"results": [], "next": None}, status=self.status)
        return web.json_response({"results": [{"id": int(request.path[1:])}], "next": "/last"})

    def make_task(self, page: int | str, **more: Any) -> dict[str, Any]:
        return {"source": {"connection": "shop", "url": str(page)}, "sink": self.sink, **more}

    async def fail_task(self, page: int | str, **more: Any) -> str:
        [task] = await self.client.submit(self.make_task(page, **more), durability=len(self.apps))
        assert (await wait_for_task(self.client, task.id)).state == "failed"
        return task.id

    async def wait_for_staged(self, count: int) -> None:
        async def has_count() -> bool:
            return await asyncio.to_thread(self.destination.count_staged) == count

        await mesh.wait_until(has_count, f"{count} staging tables")


@asynccontextmanager
async def open_shop(folder: Path, destination: Destination, nodes: int = 1) -> AsyncIterator[Shop]:
    shop = Shop(destination)
    async with (
        RawTestServer(shop.answer_request) as api,
        start_mesh(folder, nodes) as shop.apps,
        AsyncClient(shop.apps[0].url) as owner,
    ):
        shop.owner = owner
        token = await create_tenant(owner, "sales")
        await owner.add_connection("shop", ConnectionSpec(url=str(api.make_url("/"))), tenant="sales")
        if "url" in shop.sink:
            await owner.add_connection("dwh", ConnectionSpec(url=shop.sink.pop("url")), tenant="sales")
            shop.sink["connection"] = "dwh"
        async with AsyncClient(shop.apps[0].url, token) as shop.client:
            yield shop


@pytest.fixture(autouse=True)
def attempts(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The tasks for which a sink was asked."""
    tasks = []
    discard_run = StagingCleanup._discard_run

    async def record_attempt(cleanup: StagingCleanup, run: StagedRun) -> None:
        await discard_run(cleanup, run)
        tasks.append(str(run.task))

    monkeypatch.setattr(StagingCleanup, "_discard_run", record_attempt)
    monkeypatch.setattr(staging_cleanup, "ROUND_INTERVAL", 0.02)
    monkeypatch.setattr(staging_cleanup, "MAX_RETRY_DELAY", 0.2)
    return tasks


async def expire_everything(app: NodeApp) -> None:
    def have_all_ended() -> bool:
        ledgers = app.core.replicator.ledgers.items()
        return all(find_submission_end(app.core, slot, name) for slot, ledger in ledgers for name in ledger.submissions)

    await wait_until(have_all_ended)
    archive_everything(app)
    compactor = app.driver.compactor
    await wait_until(lambda: not compactor.submissions.archive.has_staged_writes)
    compactor.policy = compactor.policy._replace(retention=-1.0)
    compactor._next_expiry = 0.0


async def test_deleted_tasks_leave_no_staging_tables(tmp_path: Path, postgresql: str, attempts: list[str]) -> None:
    async with open_shop(tmp_path, DatabaseServerDestination(postgresql)) as shop:
        await shop.client.submit_bulk(encode_lines(*map(shop.make_task, [*["last"] * 5, *range(20)])), batch="many")
        await finish(shop.client, "many")
        single, moved, retried = [await shop.fail_task(page) for page in (20, 21, 22)]
        assert shop.destination.count_staged() == 23

        await shop.client.delete_task(moved, keep_slot=True)
        await shop.client.control_tasks("delete", batch="many", yes=True)
        await shop.client.delete_task(single)
        await wait_until(lambda: single in attempts)
        assert (len(attempts), shop.destination.count_staged()) == (21, 2)

        shop.status = 200
        await shop.client.control_task(retried, "retry")
        assert (await wait_for_task(shop.client, retried)).state == "succeeded"
        assert shop.destination.read_ids() == [22]


async def test_the_last_replica_cleans_up_an_expired_task(
    tmp_path: Path, postgresql: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    verdicts = []
    is_task_gone = StagingCleanup._is_task_gone

    async def record_verdict(*arguments: Any) -> bool:
        verdicts.append(await is_task_gone(*arguments))
        return verdicts[-1]

    monkeypatch.setattr(StagingCleanup, "_is_task_gone", record_verdict)
    async with open_shop(tmp_path, DatabaseServerDestination(postgresql), nodes=2) as shop:
        await shop.fail_task(1)
        await shop.fail_task(2, name="lasting")
        await expire_everything(shop.apps[0])
        await wait_until(lambda: verdicts)
        assert (verdicts, shop.destination.count_staged()) == ([False], 2)
        await expire_everything(shop.apps[1])
        await shop.wait_for_staged(1)


@pytest.mark.parametrize("kind", ["folder", "mongodb"])
async def test_an_open_run_is_cleaned_up_and_its_name_is_free(
    tmp_path: Path, kind: str, request: pytest.FixtureRequest
) -> None:
    folder = FolderDestination(tmp_path / "tenants/sales")
    destination = folder if kind == "folder" else MongoDestination(request.getfixturevalue(kind))
    async with open_shop(tmp_path, destination) as shop:
        shop.status = 503
        await shop.client.submit(shop.make_task(1, name="orders", retry={"delay": "1h", "max_delay": "1h"}))
        await shop.wait_for_staged(1)
        await shop.client.delete_task("orders")
        await shop.wait_for_staged(0)

        shop.status = 200
        await shop.client.submit(shop.make_task(2, name="orders"), yes=True)
        assert (await wait_for_task(shop.client, "orders")).state == "succeeded"
        assert destination.read_ids() == [2]


async def test_an_unavailable_sink_is_reported_and_tried_again(tmp_path: Path, attempts: list[str]) -> None:
    destination = SqliteDestination(tmp_path / "tenants/sales")
    async with open_shop(tmp_path, destination) as shop:

        async def has_alert(state: str) -> bool:
            return any(alert.state == state and ALERT in str(alert) for alert in await shop.client.list_alerts())

        await shop.owner.change_settings({"alerts.wait": 0, "alerts.resolve_after": 0})
        own, foreign = [await shop.fail_task(page) for page in (1, 2)]
        forge = "UPDATE _collect_identities SET identity = json_set(identity, '$.created_ms', 1)"
        query_sqlite(destination.path, f"{forge} WHERE task = '{foreign}'")
        refuse = "CREATE TRIGGER down BEFORE DELETE ON _collect_positions BEGIN SELECT RAISE(ABORT, 'down'); END"
        destination._run_statement(refuse)

        for task in (own, foreign):
            await shop.client.delete_task(task)
        await mesh.wait_until(lambda: has_alert("firing"), "the alert")
        await wait_until(lambda: foreign in attempts)
        query_sqlite(destination.path, "DROP TRIGGER down")
        await mesh.wait_until(lambda: has_alert("resolved"), "its end")
        assert query_sqlite(destination.path, "SELECT task FROM _collect_tables") == [(foreign,)]


async def test_each_table_is_cleaned_up_in_the_sink_that_its_run_had(tmp_path: Path) -> None:
    destination = SqliteDestination(tmp_path)
    for table in "ab":
        query_sqlite(
            tmp_path / "in.db", f"CREATE TABLE {table} (id INTEGER PRIMARY KEY); INSERT INTO {table} VALUES (1)"
        )
        refuse = f"CREATE TRIGGER no_{table} BEFORE INSERT ON {table} BEGIN SELECT RAISE(ABORT, 'no'); END"
        destination._run_statement(f"CREATE TABLE {table} (id INTEGER)")
        destination._run_statement(refuse)
    sink = destination.sink | {"table": "{stream}"}
    spec = {"name": "all", "source": {"plugin": "sql", "path": "in.db"}, "sink": sink, "retry": {"attempts": 1}}
    async with start_mesh(tmp_path, 1) as (app,), AsyncClient(app.url) as client:
        await client.submit(spec)
        await wait_for_task(client, "all")
        assert destination.count_staged() == 2
        await client.replace_task("all", spec | {"sink": sink | {"path": "other.db"}, "schedule": "manual"}, yes=True)
        await client.delete_task("all", yes=True)
        await wait_until(lambda: destination.count_staged() == 0)
