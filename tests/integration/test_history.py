"""Real nodes with archived tasks: what a return costs, what expires, and when a search ends."""

import asyncio
import contextlib
import itertools
from pathlib import Path
from typing import Any

import pytest

from collect_node import AsyncClient
from node.config.config import Config
from node.runtime.compaction import TaskBatchExpiry
from node.runtime.handoff import SlotTransfer
from node.services.tasks.queries.listing import SlotSearch
from node.services.tasks.service import TaskService
from node.services.verify.archives import RepairRow
from node.startup.app import NodeApp
from sharding.ids import parse_task_id
from sharding.slots import digest_to_slot, hash_name
from state.storage.archive_index import RowSearch
from tests.integration.batches import SPEC, archive_tasks, encode_lines, finish, make_failing
from tests.node.running import get_join_token, make_local_config, wait_until_ready
from tests.scenarios import mesh
from tests.support.node_apps import start_mesh
from tests.support.waiting import HANG_TIMEOUT, NEVER, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.core]


async def expire_history(app: NodeApp, *, retention: float) -> None:
    """Ask the mesh for its active batches, and make one pass over the archive."""
    compactor = app.driver.compactor
    await wait_until(lambda: not compactor.submissions.archive.has_staged_writes)
    compactor.policy = compactor.policy._replace(retention=retention)
    (service,) = (service for service in app.host.services if isinstance(service, TaskService))
    compactor.batch_expiry = TaskBatchExpiry()
    async with asyncio.timeout(HANG_TIMEOUT):
        while not compactor.batch_expiry.before_ms:  # a node may answer too late
            await asyncio.sleep(0.01)
            await service._batch_retention.update_expiry()
    compactor._next_expiry = 0.0
    list(compactor.run_round())


async def test_a_node_that_returns_gets_only_what_it_has_missed(tmp_path: Path) -> None:
    configs = [make_local_config(tmp_path, name) for name in "ab"]
    names = (f"t{number}" for number in itertools.count())
    of_one_slot = (name for name in names if digest_to_slot(hash_name("default", name)) == 0)
    specs = [{**SPEC, "name": name} for name in itertools.islice(of_one_slot, 44)]
    first = NodeApp(configs[0])
    await first.start()
    second = NodeApp(configs[1], join=get_join_token(first))
    await second.start()
    try:
        await wait_until_ready(first, second)
        async with AsyncClient(first.url) as client:
            old = [task for spec in specs[:40] for task in await client.submit(spec)]
            await archive_tasks(first, 40)
            await archive_tasks(second, 40)
            await second.stop(leave=False)

            await client.delete_task(old[0].id)
            new = [task for spec in specs[40:] for task in await client.submit(spec, durability=1)]
            await archive_tasks(first, 43)

        second = NodeApp(configs[1])
        await second.start()
        await archive_tasks(second, 43)
        assert list(second.driver.compactor.submissions.archive.counts) == [0]
        missed = [old[0], *new]
        assert len(missed) <= second.driver.compactor.received_rows < len(old) / 2
    finally:
        await second.stop(leave=False)
        await first.stop(leave=False)


@pytest.mark.parametrize("merged_by", ["transfer", "repair"])
async def test_tasks_that_two_nodes_deleted_while_apart_are_not_counted(
    merged_by: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each node has archived the submission with two tasks left, but only one is left of both copies."""
    configs = [make_local_config(tmp_path, name) for name in "ab"]
    async with contextlib.AsyncExitStack() as stack:

        async def start_node(config: Config, join: str | None = None) -> NodeApp:
            app = NodeApp(config, join=join)
            await app.start()
            stack.push_async_callback(app.stop, leave=False)
            return app

        first = await start_node(configs[0])
        second = await start_node(configs[1], get_join_token(first))
        await wait_until_ready(first, second)
        async with AsyncClient(first.url) as client:
            await client.submit_bulk(encode_lines(SPEC, SPEC, SPEC), batch="three")
            await finish(client, "three")
            tasks = (await client.list_tasks()).items
        await archive_tasks(first, 3)
        await archive_tasks(second, 3)
        await stack.aclose()

        for config, task in zip(configs, tasks, strict=False):
            alone = await start_node(config)
            async with AsyncClient(alone.url) as client:
                await client.delete_task(task.id)
            await archive_tasks(alone, 2)
            await stack.aclose()

        if merged_by == "repair":
            # Otherwise a transfer merges the copies when the nodes meet, and leaves nothing to repair.
            monkeypatch.setattr(SlotTransfer, "_import_rows", lambda *_: None)
        first = await start_node(configs[0])
        second = await start_node(configs[1], get_join_token(first))  # both have new ports
        if merged_by == "repair":
            await wait_until_ready(first, second)
            task_id = parse_task_id(tasks[0].id)
            assert task_id is not None
            for app in (first, second):
                assert await app.driver.rpc.call_local(RepairRow(task_id.slot, task_id.submission)) == {"mended": True}

        await archive_tasks(first, 1)
        await archive_tasks(second, 1)
        async with AsyncClient(first.url) as client:
            assert (await finish(client, "three")).tasks == {"succeeded": 1}


async def test_a_batch_keeps_its_ended_tasks_until_it_has_ended(tmp_path: Path) -> None:
    async with start_mesh(tmp_path, 2) as apps, AsyncClient(apps[0].url) as client:
        [last] = await client.submit({**SPEC, "name": "last", "batch": "long", "schedule": "2099-01-01T00:00:00Z"})
        for name in ("long", "short"):
            await client.submit_bulk(encode_lines(SPEC, SPEC, make_failing(0)), batch=name)
        await client.submit(SPEC)
        for app in apps:
            await archive_tasks(app, 7)
        for app in apps:
            await expire_history(app, retention=-1.0)

        async def has_only_the_open_batch() -> bool:
            return [task.batch for task in (await client.list_tasks()).items] == ["long"] * 4

        await mesh.wait_until(has_only_the_open_batch, "the expiry")
        await client.control_task(last.id, "cancel")
        status = await finish(client, "long")
        assert status.tasks == {"succeeded": 2, "failed": 1, "cancelled": 1}
        assert [failure.tasks for failure in status.failures] == [1]

        # The replicas delete the tasks one after the other, which must not make the batch look unfinished.
        for app in apps:
            await archive_tasks(app, 4)
        await expire_history(apps[0], retention=-1.0)
        await archive_tasks(apps[0], 1)
        await finish(client, "long")


async def test_an_ended_task_leaves_memory_although_its_slot_has_not_grown(tmp_path: Path) -> None:
    async with start_mesh(tmp_path, 1) as (app,), AsyncClient(app.url) as client:
        await client.submit(SPEC)
        await archive_tasks(app, 1)
        compactor = app.driver.compactor
        [(slot, row)] = compactor.submissions.search_rows(RowSearch())
        compactor.restore_submission(slot, row.submission)
        ledger = app.core.replicator.ledgers[slot]
        assert ledger.submissions

        compactor.policy = compactor.policy._replace(quiet=0.0)
        await wait_until(lambda: not ledger.submissions)


async def test_a_search_ends_on_all_nodes_when_its_client_leaves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    searching = set[SlotSearch]()

    async def search_without_end(search: SlotSearch, *_: Any) -> None:
        searching.add(search)
        try:
            await asyncio.sleep(NEVER)
        finally:
            searching.remove(search)

    monkeypatch.setattr(SlotSearch, "_describe_by_id", search_without_end)
    monkeypatch.setattr("node.services.tasks.queries.listing.CALL_TIMEOUT", NEVER)
    async with start_mesh(tmp_path, 2) as apps:
        await wait_until(lambda: len(set(apps[0].core.list_region_stewards("local")) - {None}) == 2)
        async with AsyncClient(apps[0].url) as client:
            request = asyncio.create_task(client.list_tasks(sort="priority"))
            await wait_until(lambda: len(searching) == 2)
            request.cancel()
        await wait_until(lambda: not searching)
