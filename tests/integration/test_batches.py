"""Batches on real nodes: who joins one, what is counted, and when it is finished."""

import asyncio
import sqlite3
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, closing
from pathlib import Path
from typing import Any

import aiohttp
import asyncpg
import pytest

from collect_node import AsyncClient, ProblemError
from collect_node.client.connection import NDJSON
from collect_node.schema.backup import ImportRequest, ImportResult, TaskHistory
from collect_node.schema.batches import BatchStatus
from collect_node.schema.connections import ConnectionSpec
from collect_node.schema.tasks import BulkSubmitResult
from node.base.clock import read_wall_ms
from node.services.tasks.batches import progress
from node.services.tasks.batches.progress import ReadTaskBatch
from node.services.tasks.create.bulk_sinks import MANY_TASKS
from node.startup.app import NodeApp
from sharding.ids import parse_task_id
from state.replication.replicator import Replicator
from tests.integration.batches import SPEC, archive_everything, encode_lines, finish, hold_back_jobs, make_failing
from tests.node.running import get_join_token, make_local_config, wait_for_task
from tests.plugins.databases import ScratchDatabase
from tests.support.node_apps import start_mesh
from tests.support.waiting import HANG_TIMEOUT, NEVER, wait_until

pytestmark = pytest.mark.slow

YEARLY = {**SPEC, "schedule": "0 0 1 1 *"}


@pytest.fixture
async def app(tmp_path: Path) -> AsyncIterator[NodeApp]:
    async with start_mesh(tmp_path, 1) as (app,):
        yield app


@pytest.fixture
async def client(app: NodeApp) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(app.url) as client:
        yield client


async def test_counts_equal_the_tasks_in_memory_in_the_archive_and_after_a_restart(tmp_path: Path) -> None:
    async with start_mesh(tmp_path, 1) as (app,), AsyncClient(app.url) as client:
        answer = await client.submit_bulk(encode_lines(*[SPEC] * 520, *map(make_failing, range(3))), batch="one")
        assert (answer.batch, answer.rejected) == ("one", [])
        singles = [{**SPEC, "batch": name} for name in ("one", "two") * 4]
        await asyncio.gather(*(client.submit_task(spec) for spec in [*singles, SPEC]))
        status = await finish(client, "one")
        await finish(client, "two")

        tasks = [task async for task in client.iter_tasks() if task.batch == "one"]
        assert status.tasks == Counter(task.state for task in tasks) == {"succeeded": 524, "failed": 3}
        assert status.records == sum(task.run.records.written for task in tasks if task.run) >= 524 * 3
        (failure,) = status.failures
        assert (failure.tasks, failure.summary) == (3, (await client.get_task(failure.example)).reason)

        await client.wait([task async for task in client.iter_tasks() if task.batch is None])
        archive_everything(app)
        assert (await client.get_batch("one")).tasks == status.tasks

    async with start_mesh(tmp_path, 1) as (app,), AsyncClient(app.url) as client:
        archived = await client.get_batch("one")
        assert (archived.tasks, archived.records, archived.failures) == (status.tasks, status.records, status.failures)
        assert archived.created_at == status.created_at
        assert [each.name for each in (await client.list_batches()).items] == ["two", "one"]

        await client.delete_task(failure.example)  # its submission returns to memory
        assert (await client.get_batch("one")).tasks == {"succeeded": 524, "failed": 2}
        archive_everything(app)
        app.driver.compactor.policy = app.driver.compactor.policy._replace(retention=-10.0)
        assert (await client.list_batches()).items == []


@pytest.mark.core
async def test_a_generated_batch_leaves_out_what_a_stated_one_refuses(client: AsyncClient) -> None:
    body = encode_lines(SPEC, YEARLY, {**SPEC, "name": "nightly"}, {**SPEC, "batch": "own"})
    first = await client.request("POST", "/v1/tasks/bulk", BulkSubmitResult, body=body, media=NDJSON, key="k")
    generated, own = first.batches["default"]
    assert (first.accepted, own, list(first.unbatched)) == (4, "own", [first.ids[1]])
    assert await client.submit_bulk(body, key="k") == first
    assert (await finish(client, generated)).total == 2

    second = await client.submit_bulk(body)
    assert second.accepted == 4
    assert second.unbatched[first.ids[2] or ""], "the named task stays in its batch, and the answer names its new run"

    stated = await client.submit_bulk(body, batch="stated")
    assert [(line.line, line.problem.status) for line in stated.rejected] == [(2, 422), (3, 409), (4, 422)]
    assert (await finish(client, stated.batch)).total == 1


async def test_a_task_of_a_batch_cannot_recur_or_move(client: AsyncClient) -> None:
    for recurring in ({"schedule": "manual"}, {"name": "next", "after": ["member"]}):
        with pytest.raises(ProblemError, match="would never end"):
            await client.submit_task({**SPEC, **recurring, "batch": "one"})

    member = {**SPEC, "name": "member"}
    task = await client.submit_task({**member, "batch": "one"})
    with pytest.raises(ProblemError, match="belongs to the batch one"):
        await client.replace_task(task.id, {**member, "batch": "two"})
    with pytest.raises(ProblemError, match="would never end"):
        await client.replace_task(task.id, {**member, "schedule": "manual"})
    assert (await client.submit_task(member)).batch == "one"


async def test_an_imported_task_keeps_its_batch(tmp_path: Path, client: AsyncClient) -> None:
    """A backup and a move both restore a task by this import."""
    task = await client.submit_task({**SPEC, "batch": "one"})
    status = await finish(client, "one")
    history = await client.request("GET", f"/v1/tasks/{task.id}/history", TaskHistory)

    (tmp_path / "other").mkdir()
    async with start_mesh(tmp_path / "other", 1) as (other,), AsyncClient(other.url) as target:
        await target.request("POST", "/v1/imports", list[ImportResult], json=ImportRequest(histories=[history]))
        assert await finish(target, "one") == status


async def test_a_tenant_sees_only_its_own_batches(app: NodeApp, client: AsyncClient) -> None:
    await client.create_tenant("sales", {})
    token = (await client.create_access_token("app", role="operator", tenant="sales")).token
    await client.submit_bulk(encode_lines(SPEC, SPEC), batch="same")
    await client.submit_bulk(encode_lines(SPEC), batch="private")

    async with AsyncClient(app.url, token=token) as sales:
        await sales.submit_bulk(encode_lines(SPEC), batch="same")
        assert (await finish(sales, "same")).total == 1
        assert [(each.tenant, each.name) for each in (await sales.list_batches()).items] == [("sales", "same")]
        for tenant in (None, "default"):
            with pytest.raises(ProblemError) as refused:
                await sales.get_batch("private", tenant=tenant)
            assert refused.value.problem.status in (403, 404)
    assert len((await client.list_batches()).items) == 3


async def test_a_wait_ends_by_an_event_and_later_submits_can_be_left_out(
    app: NodeApp, client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(progress, "REREAD_INTERVAL", NEVER)
    await client.submit_bulk(encode_lines(SPEC), batch="one")
    await finish(client, "one")
    archive_everything(app)
    before_ms = read_wall_ms()
    await wait_until(lambda: read_wall_ms() > before_ms, "the clock advances")

    gate = hold_back_jobs([app], monkeypatch)
    await client.submit_bulk(encode_lines(SPEC, SPEC), batch="one")
    earlier = (await app.driver.rpc.call_local(ReadTaskBatch("default", "one", before_ms))).status
    assert earlier is not None
    assert (earlier.state, earlier.total) == ("finished", 1)
    assert (await app.driver.rpc.call_local(ReadTaskBatch("default", "one", 0))).status is None

    async with aiohttp.ClientSession(app.url, headers=client._headers) as http:
        async with http.get("/v1/batches/one/wait?timeout=0") as response:
            assert (response.status, (await response.json())["total"]) == (202, 3)
        waiting = asyncio.ensure_future(http.get(f"/v1/batches/one/wait?timeout={int(NEVER)}"))
        await asyncio.wait([waiting], timeout=0.2)
        assert not waiting.done()
        gate.set_result(None)
        async with asyncio.timeout(HANG_TIMEOUT), await waiting as response:
            assert (response.status, (await response.json())["tasks"]) == (200, {"succeeded": 3})


async def test_a_request_that_the_steward_lacks_keeps_the_batch_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with start_mesh(tmp_path, 3) as apps, AsyncClient(apps[0].url) as client:
        task = await client.submit_task({**SPEC, "name": "member", "batch": "one"})
        await finish(client, "one")
        task_id = parse_task_id(task.id)
        assert task_id is not None
        steward = next(app for app in apps if app.core.me == app.core.find_steward(task_id.slot))
        other = next(app for app in apps if app is not steward)

        # Another replica accepts a second run, and no fact travels.
        with monkeypatch.context() as patch:
            patch.setattr(Replicator, "_apply_envelopes", lambda *_: None)
            async with AsyncClient(other.url) as through_other, AsyncClient(steward.url) as through_steward:
                await through_other.submit_task({**SPEC, "name": "member"}, durability=1)
                status = await through_steward.get_batch("one")
            assert (status.state, status.complete, status.tasks) == ("running", False, {"succeeded": 1})
        await finish(client, "one")
        assert len(await client.list_runs(task.id)) == 2

        # A node is too busy to answer.
        with monkeypatch.context() as patch:
            patch.setattr(progress, "CALL_TIMEOUT", 0.2)
            patch.setattr(apps[1].driver.rpc, "handle_message", lambda *_: None)
            patch.setattr(apps[1].driver.rpc, "_send", lambda *_: False)
            assert (await client.get_batch("one")).state == "running"
            assert not (await client.get_batch("unknown")).complete
            assert not (await client.list_batches()).complete


async def test_a_node_that_joins_in_an_outage_finishes_no_batch(tmp_path: Path) -> None:
    """The new node sees one other node. Until a voter answers, only the roster tells it of the three that are down."""
    async with start_mesh(tmp_path, 4) as apps, AsyncClient(apps[0].url) as client:
        await client.submit_bulk(encode_lines(SPEC, SPEC), batch="one")
        await finish(client, "one")
        await wait_until(lambda: len(apps[0].core.leases.electorates.members) == len(apps), "all nodes vote")

    async with AsyncExitStack() as stack:
        survivor = NodeApp(apps[0].config)
        await survivor.start()
        stack.push_async_callback(survivor.stop, leave=False)
        joiner = NodeApp(make_local_config(tmp_path, "joiner"), join=get_join_token(survivor))
        await joiner.start()
        stack.push_async_callback(joiner.stop, leave=False)
        await wait_until(lambda: survivor.core.me in joiner.core.ownership.members, "the nodes have met")

        async with AsyncClient(joiner.url) as client, asyncio.timeout(HANG_TIMEOUT):
            while not joiner.core.leases.electorates.for_requests:
                assert not (await client.get_batch("one")).complete
                await asyncio.sleep(0.01)
            assert not (await client.get_batch("one")).complete


async def test_counts_follow_commands_for_many_tasks(
    app: NodeApp, client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.submit_bulk(encode_lines(SPEC, SPEC), batch="one")
    await finish(client, "one")
    await client.control_tenant("default", "pause")
    await client.submit_bulk(encode_lines(*[SPEC] * 600), batch="one")
    status = await client.get_batch("one")
    assert (status.state, status.tasks) == ("paused", {"paused": 600, "succeeded": 2})

    gate = hold_back_jobs([app], monkeypatch)
    await client.control_tenant("default", "resume")
    status = await client.get_batch("one")
    assert (status.state, "paused" in status.tasks) == ("running", False)

    await client.control_tenant("default", "pause")
    gate.set_result(None)
    await client.control_tasks("cancel", batch="one", yes=True)
    status = await finish(client, "one")
    assert status.tasks == Counter([task.state async for task in client.iter_tasks()])
    assert status.tasks["cancelled"] > 0

    await client.control_tasks("delete", batch="one", state=["succeeded"], yes=True)
    left = await finish(client, "one")
    assert (left.tasks, left.records) == ({"cancelled": status.tasks["cancelled"]}, 0)
    archive_everything(app)
    archived = await client.get_batch("one")
    assert (archived.tasks, archived.records) == (left.tasks, 0)


async def test_the_filter_batch_leaves_other_tasks_alone(client: AsyncClient) -> None:
    await client.create_tenant("sales", {})
    held = {**SPEC, "schedule": "2999-01-01T00:00"}
    own = await client.submit_bulk(encode_lines(held, held, {**held, "name": "member"}), batch="one")
    single = await client.submit_task({**held, "batch": "one"})
    members = {*own.ids, single.id}
    await client.submit_bulk(encode_lines(held, held), batch="one-more")
    await client.submit_bulk(encode_lines({**held, "tenant": "sales"}), batch="one")
    await client.submit_task(held)
    await client.submit_task(YEARLY)
    others = {task.id: task.state async for task in client.iter_tasks() if task.id not in members}
    assert len(others) == 5

    assert {task.id async for task in client.iter_tasks(batch="one", tenant="default")} == members
    assert await client.control_tasks("cancel", batch="one", tenant="default", yes=True) == len(members)
    await finish(client, "one")
    assert {task.id: task.state async for task in client.iter_tasks()} == others | dict.fromkeys(members, "cancelled")


@pytest.mark.parametrize("remedy", [{"key": ["id"]}, {"mode": "append"}], ids=["key", "append"])
async def test_many_tasks_for_one_table_are_told_how_to_share_it(
    remedy: dict[str, Any], client: AsyncClient, tmp_path: Path
) -> None:
    numbers = range(8)
    for number in numbers:
        (tmp_path / f"{number}.csv").write_text(f"id\n{number}\n")

    async def fill_table(batch: str, table: str, options: dict[str, Any]) -> BatchStatus:
        sink = {"plugin": "sql", "path": "out.db", "table": table, **options}
        specs = [{"source": {"plugin": "csv", "path": f"{number}.csv"}, "sink": sink} for number in numbers]
        await client.submit_bulk(encode_lines(*specs), batch=batch)
        return await finish(client, batch)

    refused = await fill_table("refused", "taken", {})
    assert refused.tasks == {"succeeded": 1, "failed": len(numbers) - 1}
    reasons = [task.reason or "" async for task in client.iter_tasks(state=["failed"])]
    assert len(reasons) == len(numbers) - 1
    for reason in reasons:
        assert 'a key or mode = "append"' in reason
        assert "another sink" not in reason

    assert (await fill_table("shared", "shared", remedy)).tasks == {"succeeded": len(numbers)}
    with closing(sqlite3.connect(tmp_path / "out.db")) as db:
        assert [int(number) for (number,) in db.execute("SELECT id FROM shared ORDER BY id")] == list(numbers)


async def test_the_counts_of_the_mesh_are_incomplete_while_a_node_is_silent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with start_mesh(tmp_path, 2) as (asked, silent), AsyncClient(asked.url) as admin:
        await admin.create_tenant("sales", {})
        token = (await admin.create_access_token("app", role="viewer", tenant="sales")).token

        async def wait_until_complete(client: AsyncClient) -> None:
            async with asyncio.timeout(HANG_TIMEOUT):
                while not (await client.get_cluster()).complete:
                    await asyncio.sleep(0.05)

        async with AsyncClient(asked.url, token=token) as sales:
            for client in (admin, sales):
                await wait_until_complete(client)
                with monkeypatch.context() as patch:
                    patch.setattr(silent.driver.rpc, "_send", lambda *_: False)
                    assert not (await client.get_cluster()).complete
                await wait_until_complete(client)


async def test_a_cancelled_batch_waits_for_commits_behind_a_lock(client: AsyncClient, postgresql: str) -> None:
    database = ScratchDatabase(postgresql)
    await client.add_connection("dwh", ConnectionSpec(url=database.url))
    spec = {**SPEC, "sink": {"plugin": "sql", "connection": "dwh", "table": "pages", "mode": "append"}}
    await client.submit_bulk(encode_lines(spec), batch="first")
    before = (await finish(client, "first")).records
    waiting = "SELECT 1 FROM pg_locks WHERE NOT granted AND relation = 'pages'::regclass"

    async with AsyncExitStack() as stack:
        locker = await asyncpg.connect(database.url)
        stack.push_async_callback(locker.close)
        await locker.execute("BEGIN; LOCK TABLE pages")
        await client.submit_bulk(encode_lines(*[spec] * 20), batch="one")
        await wait_until(lambda: database.fetch_rows(waiting), "a commit waits for the lock")

        # With a state, the cancel is not for the whole batch, so the next step still runs.
        next_step = await client.submit_task({**SPEC, "after_batch": "one"})
        await client.control_tasks("cancel", batch="one", state=["pending", "running"], yes=True)
        assert (await client.wait_for_batch("one", timeout=1)).state == "running"
        assert (await client.get_task(next_step.id)).state == "pending"

    status = await finish(client, "one")
    assert status.records == len(database.read_table("pages")) - before > 0
    assert (await wait_for_task(client, next_step.id)).state == "succeeded"
    assert status.records == len(database.read_table("pages")) - before


async def test_a_submit_to_a_paused_batch_says_that_its_tasks_run(client: AsyncClient) -> None:
    held = encode_lines({**SPEC, "schedule": "2999-01-01T00:00"})

    async def list_warnings(batch: str) -> list[str]:
        single = await client.submit_task({**SPEC, "batch": batch})
        bulk = await client.submit_bulk(encode_lines(SPEC, SPEC), batch=batch)
        assert [warning for warning in single.warnings if "pause" in warning] == bulk.warnings
        return bulk.warnings

    await client.submit_bulk(held, batch="one")
    await client.control_tasks("pause", batch="one")
    (warning,) = await list_warnings("one")
    assert "`collect task pause --batch one --tenant default` pauses the new ones too" in warning
    assert await list_warnings("two") == []

    await client.control_tasks("resume", batch="one")
    assert await list_warnings("one") == []
    await client.control_tenant("default", "pause")
    assert await list_warnings("one") == []


@pytest.mark.core
async def test_many_tasks_for_a_sink_without_shared_commits_get_advice(client: AsyncClient) -> None:
    await client.control_tenant("default", "pause")

    async def count_warnings(sinks: list[dict[str, Any]]) -> int:
        answer = await client.submit_bulk(encode_lines(*(SPEC | {"sink": sink} for sink in sinks)))
        assert not answer.rejected
        return sum("commits each task separately" in warning for warning in answer.warnings)

    lake = {"plugin": "delta", "path": "lake", "mode": "append"}
    assert await count_warnings([lake] * MANY_TASKS) == 1
    assert await count_warnings([lake] * (MANY_TASKS - 1) + [lake | {"path": "other"}]) == 0
    for sink in (
        {"plugin": "sql", "path": "out.db", "table": "rows", "mode": "append"},
        {"plugin": "http", "url": "https://example.org/"},
        {"plugin": "discard"},
    ):
        assert await count_warnings([sink] * MANY_TASKS) == 0
