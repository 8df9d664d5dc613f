"""Access tokens on three nodes: created through one, used on all, and refused by all once they are revoked."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from aiohttp import ClientError, ClientSession

from collect_node import AsyncClient, ProblemError
from node.api import access
from node.mesh.membership.roster_sync import RosterSync
from node.startup.app import NodeApp
from tests.node.running import get_join_token, make_local_config, wait_until_ready
from tests.support.waiting import HANG_TIMEOUT, wait_until

pytestmark = pytest.mark.costly


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[list[NodeApp]]:
    async with AsyncExitStack() as stack:
        apps: list[NodeApp] = []
        for name in ("first", "second", "third"):
            token = get_join_token(apps[0]) if apps else None
            apps.append(NodeApp(make_local_config(tmp_path, name), join=token))
            await apps[-1].start()
            stack.push_async_callback(apps[-1].stop)
        await wait_until_ready(*apps)
        yield apps


async def fetch_status(node: NodeApp, token: str, path: str = "/v1/cluster") -> int:
    headers = {"Authorization": f"Bearer {token}"}
    async with ClientSession(headers=headers) as http, http.get(f"{node.url}{path}") as response:
        return response.status


async def fetch_error_detail(node: NodeApp, token: str) -> str:
    headers = {"Authorization": f"Bearer {token}"}
    async with ClientSession(headers=headers) as http, http.get(f"{node.url}/v1/cluster") as response:
        return str((await response.json())["detail"])


async def wait_for_status(nodes: list[NodeApp], token: str, wanted: int = 200) -> None:
    """Wait until all of these nodes answer the token so."""
    async with asyncio.timeout(HANG_TIMEOUT):
        while [await fetch_status(node, token) for node in nodes] != [wanted] * len(nodes):
            await asyncio.sleep(0.01)


async def test_a_revoked_token_is_refused_on_all_nodes_within_a_second(
    nodes: list[NodeApp], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The news is sent at once. So only the check of open connections takes time."""
    assert access.CHECK_INTERVAL <= 0.5
    first, second, third = nodes
    async with AsyncClient([first.url]) as client, AsyncClient([second.url]) as other:
        issued = await client.create_access_token("ci", role="viewer", expires="30d")
        await wait_for_status(nodes, issued.token)
        with pytest.raises(ProblemError, match="there is an access token 'ci' already"):
            await other.create_access_token("ci", role="admin")

        async with (
            ClientSession(headers={"Authorization": f"Bearer {issued.token}"}) as http,
            http.get(f"{third.url}/v1/events") as stream,
        ):
            assert stream.status == 200
            monkeypatch.setattr(RosterSync, "_send_digests", lambda *_: None)  # no periodic comparison helps
            (revoked,) = await other.revoke_access_token("ci")
            with contextlib.suppress(ClientError):  # the node breaks the stream off
                await asyncio.wait_for(stream.read(), HANG_TIMEOUT)
            await wait_for_status(nodes, issued.token, 401)
        assert "'ci' was revoked" in await fetch_error_detail(third, issued.token)
        assert "its checksum is wrong" in await fetch_error_detail(third, issued.token[:-1])
        assert (revoked.state, revoked.id) == ("revoked", issued.id)
        with pytest.raises(ProblemError, match="no valid access token 'ci'"):
            await client.revoke_access_token("ci")


async def test_a_node_that_was_down_learns_of_a_revocation(nodes: list[NodeApp]) -> None:
    first, _, third = nodes
    async with AsyncClient([first.url]) as client:
        issued = await client.create_access_token("ci", role="viewer")
        await wait_for_status(nodes, issued.token)
        await third.stop(leave=False)
        await client.revoke_access_token(issued.id)
        later = await client.create_access_token("ci", role="operator")
        back = NodeApp(third.config)
        await back.start()
        try:
            await wait_for_status([back], issued.token, 401)
            await wait_for_status([back], later.token)
        finally:
            await back.stop()


async def test_the_last_use_is_known_on_all_nodes(nodes: list[NodeApp]) -> None:
    first, second, _ = nodes
    async with AsyncClient([first.url]) as client:
        issued = await client.create_access_token("grafana", role="viewer")
        assert [token.last_used_at for token in await client.list_access_tokens()] == [None]
        await wait_for_status([second], issued.token)
        await wait_until(lambda: bool(first.access.list_records(time.time())[0].used), "the use is known")


async def test_an_expired_token_is_refused(nodes: list[NodeApp]) -> None:
    async with AsyncClient([nodes[0].url]) as client:
        issued = await client.create_access_token("short", role="viewer", expires="1s")
        await wait_for_status(nodes[:1], issued.token, 401)
        assert "'short' has expired" in await fetch_error_detail(nodes[0], issued.token)
        assert [token.state for token in await client.list_access_tokens()] == ["expired"]
