"""Access tokens on three nodes: created through one, used on all, and refused by all once they are revoked."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from aiohttp import ClientError, ClientSession

from collect_node import Client, ProblemError
from node.api import access
from node.app import App
from node.membership.roster_sync import Spread
from tests.node.running import local_config, ready, token_of
from tests.node.transport.kit import until


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[list[App]]:
    async with AsyncExitStack() as stack:
        apps: list[App] = []
        for name in ("first", "second", "third"):
            token = token_of(apps[0]) if apps else None
            apps.append(App(local_config(tmp_path, name), join=token))
            await apps[-1].start()
            stack.push_async_callback(apps[-1].stop)
        await ready(*apps)
        yield apps


async def status(node: App, token: str, path: str = "/v1/cluster") -> int:
    headers = {"Authorization": f"Bearer {token}"}
    async with ClientSession(headers=headers) as http, http.get(f"{node.url}{path}") as response:
        return response.status


async def said(node: App, token: str) -> str:
    headers = {"Authorization": f"Bearer {token}"}
    async with ClientSession(headers=headers) as http, http.get(f"{node.url}/v1/cluster") as response:
        return str((await response.json())["detail"])


async def accepted(nodes: list[App], token: str, wanted: int = 200) -> None:
    """Wait until all of these nodes answer the token so."""
    async with asyncio.timeout(10):
        while [await status(node, token) for node in nodes] != [wanted] * len(nodes):
            await asyncio.sleep(0.01)


async def test_a_revoked_token_is_dead_on_all_nodes_within_a_second(
    nodes: list[App], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The news is sent at once. So only the check of open connections takes time."""
    assert access.EVERY <= 0.5
    first, second, third = nodes
    async with Client([first.url]) as client, Client([second.url]) as other:
        made = await client.create_access_token("ci", role="viewer", expires="30d")
        await accepted(nodes, made.token)
        with pytest.raises(ProblemError, match="there is an access token 'ci' already"):
            await other.create_access_token("ci", role="admin")

        async with (
            ClientSession(headers={"Authorization": f"Bearer {made.token}"}) as http,
            http.get(f"{third.url}/v1/events") as stream,
        ):
            assert stream.status == 200
            monkeypatch.setattr(Spread, "_offer_to", lambda *_: None)  # no periodic comparison helps
            (gone,) = await other.revoke_access_token("ci")
            with contextlib.suppress(ClientError):  # the node breaks the stream off
                await asyncio.wait_for(stream.read(), 10)
            await accepted(nodes, made.token, 401)
        assert "'ci' was revoked" in await said(third, made.token)
        assert "its checksum is wrong" in await said(third, made.token[:-1])
        assert (gone.state, gone.id) == ("revoked", made.id)
        with pytest.raises(ProblemError, match="no valid access token 'ci'"):
            await client.revoke_access_token("ci")


async def test_a_node_that_was_away_learns_of_it(nodes: list[App]) -> None:
    first, _, third = nodes
    async with Client([first.url]) as client:
        made = await client.create_access_token("ci", role="viewer")
        await accepted(nodes, made.token)
        await third.stop(leave=False)
        await client.revoke_access_token(made.id)
        later = await client.create_access_token("ci", role="operator")
        back = App(third.config)
        await back.start()
        try:
            await accepted([back], made.token, 401)
            await accepted([back], later.token)
        finally:
            await back.stop()


async def test_the_last_use_is_known_on_all_nodes(nodes: list[App]) -> None:
    first, second, _ = nodes
    async with Client([first.url]) as client:
        made = await client.create_access_token("grafana", role="viewer")
        assert [token.last_used_at for token in await client.list_access_tokens()] == [None]
        await accepted([second], made.token)
        await until(lambda: bool(first.access.all(time.time())[0].used), "the use is known")


async def test_an_expired_token_is_refused(nodes: list[App]) -> None:
    async with Client([nodes[0].url]) as client:
        made = await client.create_access_token("short", role="viewer", expires="1s")
        await accepted(nodes[:1], made.token, 401)
        assert "'short' has expired" in await said(nodes[0], made.token)
        assert [token.state for token in await client.list_access_tokens()] == ["expired"]
