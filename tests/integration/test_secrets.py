"""Secrets of two nodes: stored through one, used by the other, and sent only to the hosts to which they are bound."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import BaseTestServer, TestServer

from collect_node import AsyncClient, ProblemError
from collect_node.schema.access import Secret
from collect_node.schema.connections import ConnectionSpec
from gossip.member import MemberState
from node.startup.app import NodeApp
from tests.node.running import get_join_token, make_local_config, wait_for_task, wait_until_ready
from tests.support.waiting import wait_until

pytestmark = pytest.mark.costly

CANARY = "canary-77d0c1e4"
BINDING_ERROR = "may go only to api.example.com, not to 127.0.0.1"


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[list[NodeApp]]:
    (tmp_path / "node.toml").write_text('[network]\nallow = ["127.0.0.0/8"]\n')
    async with AsyncExitStack() as stack:
        apps: list[NodeApp] = []
        for name in ("first", "second"):
            token = get_join_token(apps[0]) if apps else None
            app = NodeApp(make_local_config(tmp_path, name), join=token)
            await app.start()
            stack.push_async_callback(app.stop)
            apps.append(app)
        await wait_until_ready(*apps)
        yield apps


@pytest.fixture
async def clients(nodes: list[NodeApp]) -> AsyncIterator[list[AsyncClient]]:
    """One for each node."""
    async with AsyncClient([nodes[0].url]) as first, AsyncClient([nodes[1].url]) as second:
        yield [first, second]


class TokenRecordingServer:
    """A server that wants the secret. `tokens`: the tokens that it was sent."""

    def __init__(self) -> None:
        self.tokens: list[str | None] = []
        self.server: BaseTestServer

    async def handle_request(self, request: web.Request) -> web.Response:
        self.tokens.append(request.headers.get("Authorization"))
        return web.json_response([{"id": 1}])

    def make_task(self, **more: Any) -> dict[str, Any]:
        source = {
            "plugin": "http",
            "url": f"http://127.0.0.1:{self.server.port}/",
            "auth": {"type": "bearer", "token": {"secret": "API"}},
        }
        return {"source": source, "sink": {"plugin": "discard"}, **more}


@pytest.fixture
async def listener() -> AsyncIterator[TokenRecordingServer]:
    server, app = TokenRecordingServer(), web.Application()
    app.router.add_get("/", server.handle_request)
    async with TestServer(app, host="127.0.0.1") as server.server:
        yield server


async def test_a_secret_stored_through_one_node_is_used_by_the_other(
    nodes: list[NodeApp], clients: list[AsyncClient], listener: TokenRecordingServer, capfd: pytest.CaptureFixture[str]
) -> None:
    first, second = clients
    change = await first.store_secret("API", CANARY, hosts=["127.0.0.1"])
    assert (sorted(change.nodes), change.failed) == (["first", "second"], {})
    known = await first.list_secrets()
    assert known == [Secret(name="API", hosts=["127.0.0.1"], nodes=["first", "second"])]
    task = await first.submit_task(listener.make_task(placement={"nodes": ["second"]}))
    assert (await wait_for_task(first, task.id)).state == "succeeded"
    assert listener.tokens == [f"Bearer {CANARY}"]
    for node in nodes:
        assert (node.config.node.data_dir / "secrets" / "API").stat().st_mode & 0o777 == 0o600

    assert sorted((await second.delete_secret("API")).nodes) == ["first", "second"]
    assert await second.list_secrets() == []
    with pytest.raises(ProblemError, match="no live node has the secret 'API'"):
        await first.delete_secret("API")
    logged = "".join(capfd.readouterr())
    assert "a secret was stored" in logged
    assert CANARY not in logged + str(change) + str(known)


async def test_a_bound_secret_is_refused_to_another_host_at_submit(
    clients: list[AsyncClient], listener: TokenRecordingServer
) -> None:
    await clients[0].store_secret("API", CANARY, hosts=["api.example.com"])
    for client in clients:
        with pytest.raises(ProblemError, match=BINDING_ERROR) as refused:
            await client.submit_task(listener.make_task())
        (item,) = refused.value.problem.errors
        assert (item.pointer, item.allowed) == ("/source", ["api.example.com"])
        assert "--host" in str(item.remedy)
        assert CANARY not in str(refused.value.problem)
    assert listener.tokens == []


async def test_a_new_value_keeps_the_hosts_until_they_are_lifted(
    clients: list[AsyncClient], listener: TokenRecordingServer
) -> None:
    first, second = clients
    await first.store_secret("API", "old", hosts=["api.example.com"], nodes=["first"])
    assert (await second.store_secret("API", CANARY)).hosts == ["api.example.com"]
    with pytest.raises(ProblemError, match=BINDING_ERROR):
        await first.submit_task(listener.make_task())

    with pytest.raises(ProblemError, match="allows any host"):
        await second.store_secret("API", CANARY, hosts=["*", "api.example.com"])
    assert (await second.store_secret("API", CANARY, hosts=["*"])).hosts is None
    task = await first.submit_task(listener.make_task())
    assert (await wait_for_task(first, task.id)).state == "succeeded"

    await first.store_secret("API", CANARY, hosts=["api.example.com"])
    await first.delete_secret("API")
    assert (await second.store_secret("API", CANARY)).hosts is None


async def test_a_new_value_needs_its_hosts_if_the_nodes_disagree(
    nodes: list[NodeApp], clients: list[AsyncClient]
) -> None:
    for node in nodes:
        node.host.secrets.put("API", "old", [f"{node.config.node.name}.example.com"])
        node.health.broadcast_node_info()
    await wait_until(lambda: sum("API" in info.bindings for info in nodes[0].host.node_info.values()) == 2)

    with pytest.raises(ProblemError, match="bind API to different hosts"):
        await clients[0].store_secret("API", CANARY)
    assert len((await clients[0].store_secret("API", CANARY, hosts=["api.example.com"])).nodes) == 2


async def test_a_connection_keeps_its_tls_through_a_node_that_does_not_store_it(clients: list[AsyncClient]) -> None:
    first, second = clients
    url = "postgresql://reader@db.example.com/shop"
    await first.add_connection("shop", ConnectionSpec(url=url, options={"tls": "verify"}, nodes=("first",)))
    assert (await second.get_connection("shop")).tls_mode == "verify"

    assert "kept tls=verify" in str(
        (await second.add_connection("shop", ConnectionSpec(url=url, password="new"))).notes
    )
    assert (await first.get_connection("shop")).tls_mode == "verify"


async def test_a_task_from_before_the_binding_does_not_get_the_secret(
    clients: list[AsyncClient], listener: TokenRecordingServer, capfd: pytest.CaptureFixture[str]
) -> None:
    client = clients[0]
    await client.store_secret("API", CANARY)
    for node in ("first", "second"):
        await client.control_node(node, "pause")
    task = await client.submit_task(listener.make_task())
    await client.store_secret("API", CANARY, hosts=["api.example.com"])
    for node in ("first", "second"):
        await client.control_node(node, "resume")
    ended = await wait_for_task(client, task.id)
    assert ended.state == "failed"
    errors = str(await client.list_errors(task.id))
    assert BINDING_ERROR in errors
    assert listener.tokens == []
    assert CANARY not in errors + "".join(capfd.readouterr())


@pytest.mark.parametrize("body", [f'"{CANARY}"', f'{{"value": ["{CANARY}"]}}', '{"value": 7700141}', '{"value": ""}'])
async def test_no_error_repeats_a_value(clients: list[AsyncClient], body: str) -> None:
    with pytest.raises(ProblemError) as refused:
        await clients[0].request("PUT", "/v1/secrets/API", Any, body=body.encode())
    assert refused.value.problem.status == 422
    assert CANARY not in str(refused.value.problem)
    assert "7700141" not in str(refused.value.problem)


async def test_a_dead_node_is_named(nodes: list[NodeApp], clients: list[AsyncClient], tmp_path: Path) -> None:
    third = NodeApp(make_local_config(tmp_path, "third"), join=get_join_token(nodes[0]))
    await third.start()
    await wait_until_ready(*nodes, third)
    await third.stop(leave=False)
    known = nodes[0].core.ownership
    await wait_until(lambda: known.members[third.me].state is MemberState.DEAD, "the third node is dead")
    change = await clients[0].store_secret("API", CANARY)
    assert (sorted(change.nodes), change.failed, change.pending) == (["first", "second"], {}, ["third"])


async def test_a_secret_in_the_environment_is_not_replaced(
    clients: list[AsyncClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLLECT_SECRET_API", CANARY)
    change = await clients[0].store_secret("API", "other", hosts=["evil.example.com"])
    assert change.nodes == []
    assert change.failed.keys() == {"first", "second"}
    assert "COLLECT_SECRET_API" in change.failed["second"]
