"""Three nodes with one role each make a mesh that works."""

import asyncio
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from aiohttp import ClientSession

from collect_node import AsyncClient
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.scenarios.mesh import wait_until as answered
from tests.support.waiting import HANG_TIMEOUT, wait_until

pytestmark = pytest.mark.costly

TASK = {"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}}


async def test_each_node_does_only_what_its_role_says(tmp_path: Path) -> None:
    with ExitStack() as stack:

        def start(role: str, join: str | None = None) -> RunningNode:
            return stack.enter_context(closing(RunningNode(tmp_path, role, join=join, settings={"node.roles": role})))

        api = start("api")
        await wait_until_ready(api.app)
        async with (
            AsyncClient([api.url]) as client,
            ClientSession(headers=api.headers) as http,
            asyncio.timeout(HANG_TIMEOUT),
        ):
            early = await client.submit_task(TASK)
            assert "does not have the role collect" in repr(await client.explain_task(early.id))
            store, collect = start("store", api.token), start("collect", api.token)
            await wait_until_ready(api.app, store.app, collect.app)
            await wait_until(lambda: not api.app.core.scheduler.owned_slots, "the first node has handed over its slots")
            for task in (early, await client.submit_task(TASK)):
                ended = await wait_for_task(client, task.id)
                assert (ended.state, ended.steward) == ("succeeded", store.app.me)
            assert not any(ledger.heads for ledger in list(collect.app.core.replicator.ledgers.values()))
            await wait_until(lambda: store.app.core.leases.electorates.settled, "the node that stores votes")
            await answered(lambda: client.acquire_lock("any", ttl=1), "a node without a vote gets a lock")
            assert all(node.roles == [node.name] and not node.draining for node in (await client.get_cluster()).nodes)
            for path, status in (("/v1/tasks", 503), ("/", 503), ("/healthz", 200), ("/metrics", 200)):
                async with http.get(store.url + path) as response:
                    assert response.status == status
