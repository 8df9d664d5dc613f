"""The pause of a tenant, through the HTTP API of real nodes."""

from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from collect_node import AsyncClient
from collect_node.schema.cluster import MatchCount
from node.startup.app import NodeApp
from tests.node.running import get_join_token, make_local_config, wait_for_task, wait_until_ready

QUICK: dict[str, Any] = {"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}}
YEARLY = {**QUICK, "schedule": "0 0 1 1 *"}


async def read_states(client: AsyncClient, *ids: str) -> list[str]:
    return [(await client.get_task(task)).state for task in ids]


async def test_a_tenant_is_paused_with_its_later_tasks_and_resumed_without_the_separately_paused(
    client: AsyncClient,
) -> None:
    following, separate = [(await client.submit_task({**YEARLY, "tenant": "held"})).id for _ in range(2)]
    await client.control_task(separate, "pause")
    revision = (await client.list_settings()).revision
    assert await client.control_tenant("held", "pause") == 1
    await client.roll_back_settings(revision)

    later = await client.submit_task({**QUICK, "tenant": "held"})
    assert (await wait_for_task(client, (await client.submit_task(QUICK)).id)).state == "succeeded"
    assert len((await client.list_tasks(tenant="held", state=["paused"])).items) == 3
    assert "its tenant held is paused" in ((await client.get_task(later.id)).reason or "")

    for _ in range(2):
        warnings: list[str] = []
        await client.control_tenant("held", "resume", on_warning=warnings.append)
        assert "the separate pause of 1 task continues" in warnings[0]
        assert await read_states(client, following, separate) == ["scheduled", "paused"]
    assert (await wait_for_task(client, later.id)).state == "succeeded"


@pytest.mark.costly
async def test_the_time_of_an_ended_pause_outlasts_a_restart(tmp_path: Path) -> None:
    """A task that loads days needs it, or it would make up the days of that pause."""
    known = []
    for actions in (("pause", "resume", "resume"), ()):
        app = NodeApp(make_local_config(tmp_path, "first"))
        await app.start()
        try:
            await wait_until_ready(app)
            async with AsyncClient([app.url]) as client:
                for action in actions:
                    await client.control_tenant("default", action)
            known.append(app.core.scheduler.list_tenant_pauses("default"))
            assert app.core.scheduler.list_tenant_pauses("other") == []
        finally:
            await app.stop()
    assert len(known[0]) == 1
    assert known[1] == known[0]


async def test_a_tenant_that_the_previous_version_paused_is_resumed(client: AsyncClient) -> None:
    task = await client.submit_task({**YEARLY, "tenant": "held-earlier"})
    await client.control_task(task.id, "pause")  # all that such a pause did
    assert await client.control_tenant("held-earlier", "resume") == 1
    assert await read_states(client, task.id) == ["scheduled"]


@pytest.mark.costly
async def test_a_pause_names_a_silent_node_and_outlasts_a_restart(tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        apps: list[NodeApp] = []
        for name in ("first", "second"):
            apps.append(NodeApp(make_local_config(tmp_path, name), join=get_join_token(apps[0]) if apps else None))
            await apps[-1].start()
            stack.push_async_callback(apps[-1].stop)
        await wait_until_ready(*apps)
        client = await stack.enter_async_context(AsyncClient([apps[0].url]))

        async def pause_default() -> MatchCount:
            return await client.request("POST", "/v1/tenants/default/pause", MatchCount, json={})

        assert await pause_default() == MatchCount(told=0)
        assert all("default" in app.core.scheduler.paused_tenants for app in apps)
        task = await client.submit_task(QUICK)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(apps[0].host.rpc, "_send", lambda *_: False)
            assert (await pause_default()).unconfirmed == ["second"]

    app = NodeApp(make_local_config(tmp_path, "first"))
    await app.start()
    try:
        await wait_until_ready(app)
        async with AsyncClient([app.url]) as client:
            assert (await client.get_tenant("default")).paused
            assert await read_states(client, task.id) == ["paused"]
    finally:
        await app.stop()
