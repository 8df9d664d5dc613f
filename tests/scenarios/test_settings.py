"""Three real nodes are cut apart while settings, tenants and tokens change on both sides."""

import asyncio
from pathlib import Path

import pytest

from collect_node import AsyncClient, ProblemError
from collect_node.schema.cluster import SettingList, SettingRevision
from tests.scenarios.mesh import wait_until
from tests.scenarios.net import NetMesh
from tests.scenarios.rights import needs_networks
from tests.support.mesh_settings import change_settings

pytestmark = [pytest.mark.processes, pytest.mark.root, needs_networks]


@pytest.mark.campaign
async def test_settings_from_both_sides_of_a_cut_merge(tmp_path: Path) -> None:
    async with (
        NetMesh(tmp_path, "abc") as mesh,
        mesh.get_node("a").open_client() as a,
        mesh.get_node("b").open_client() as b,
    ):
        token = (await a.create_access_token("leaked", role="viewer")).token
        await wait_until(b.list_access_tokens, "b knows the token")
        events = aiter(b.stream_events(after="unknown"))
        assert (await anext(events)).kind == "reset"

        mesh.net.cut("a", "bc")
        await change_settings(a, {"limits.concurrency": 1, "tenants.left": {"weight": 3}})
        await a.revoke_access_token("leaked")
        await change_settings(b, {"tenants.right": {"tasks": 5}})
        await change_settings(b, {"limits.concurrency": 2})
        async with AsyncClient([b.url], token) as thief:
            await thief.list_plugins()
        await mesh.get_node("a").kill()  # so only its disk has the changes, and no socket that waits for the heal
        mesh.net.heal()
        await mesh.start_node(mesh.get_node("a"))

        async with asyncio.timeout(120):
            while (event := await anext(events)).kind != "settings-conflict":
                pass
        assert [(event.data[side]["node"], event.data[side]["value"]) for side in ("lost", "won")] == [
            ("a", 1),
            ("b", 2),
        ]
        for node in mesh.nodes:
            async with node.open_client() as client, AsyncClient([client.url], token) as thief:
                await assert_healed(client)
                with pytest.raises(ProblemError, match="was revoked"):
                    await thief.list_plugins()


async def assert_healed(client: AsyncClient) -> None:
    async def in_step() -> SettingList | None:
        listing = await client.request("GET", "/v1/config", SettingList)
        revoked = (await client.list_access_tokens())[0].state == "revoked"
        return listing if revoked and sum(node.in_step for node in listing.nodes) == 3 else None

    values = {
        each.key: each.value for each in (await wait_until(in_step, "all agree", 120, 0.5)).settings if each.revision
    }
    assert values == {"limits.concurrency": 2, "tenants.left": {"weight": 3}, "tenants.right": {"tasks": 5}}
    history = await client.request("GET", "/v1/config/history", list[SettingRevision])
    lost = [(each.after, each.lost_to) for revision in history for each in revision.changes if each.lost_to]
    assert lost == [(1, "revision 2 of b")]
