"""Secrets of two nodes: stored through one, used by the other, and sent only to the hosts to which they are bound."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import BaseTestServer, TestServer

from collect_node import Client, ProblemError
from collect_node.schema.access import Secret
from gossip.member import State
from node.app import App
from tests.node.running import local_config, over, ready, token_of
from tests.node.transport.kit import until

CANARY = "canary-77d0c1e4"
BOUND = "may go only to api.example.com, not to 127.0.0.1"


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[list[App]]:
    (tmp_path / "node.toml").write_text('[network]\nallow = ["127.0.0.0/8"]\n')
    async with AsyncExitStack() as stack:
        apps: list[App] = []
        for name in ("first", "second"):
            token = token_of(apps[0]) if apps else None
            app = App(local_config(tmp_path, name), join=token)
            await app.start()
            stack.push_async_callback(app.stop)
            apps.append(app)
        await ready(*apps)
        yield apps


@pytest.fixture
async def clients(nodes: list[App]) -> AsyncIterator[list[Client]]:
    """One for each node."""
    async with Client([nodes[0].url]) as first, Client([nodes[1].url]) as second:
        yield [first, second]


class Listener:
    """A server that wants the secret. `heard`: the tokens that it was sent."""

    def __init__(self) -> None:
        self.heard: list[str | None] = []
        self.server: BaseTestServer

    async def answer(self, request: web.Request) -> web.Response:
        self.heard.append(request.headers.get("Authorization"))
        return web.json_response([{"id": 1}])

    def task(self, **more: Any) -> dict[str, Any]:
        source = {
            "plugin": "http",
            "url": f"http://127.0.0.1:{self.server.port}/",
            "auth": {"type": "bearer", "token": {"secret": "API"}},
        }
        return {"source": source, "sink": {"plugin": "discard"}, **more}


@pytest.fixture
async def listener() -> AsyncIterator[Listener]:
    made, app = Listener(), web.Application()
    app.router.add_get("/", made.answer)
    async with TestServer(app, host="127.0.0.1") as made.server:
        yield made


async def test_a_secret_stored_through_one_node_is_used_by_the_other(
    nodes: list[App], clients: list[Client], listener: Listener, capfd: pytest.CaptureFixture[str]
) -> None:
    first, second = clients
    change = await first.store_secret("API", CANARY, hosts=["127.0.0.1"])
    assert (sorted(change.nodes), change.failed) == (["first", "second"], {})
    known = await first.list_secrets()
    assert known == [Secret(name="API", hosts=["127.0.0.1"], nodes=["first", "second"])]
    task = await first.submit_task(listener.task(placement={"nodes": ["second"]}))
    assert (await over(first, task.id)).state == "succeeded"
    assert listener.heard == [f"Bearer {CANARY}"]
    for node in nodes:
        assert (node.config.node.data_dir / "secrets" / "API").stat().st_mode & 0o777 == 0o600

    assert sorted((await second.delete_secret("API")).nodes) == ["first", "second"]
    assert await second.list_secrets() == []
    with pytest.raises(ProblemError, match="no live node has the secret 'API'"):
        await first.delete_secret("API")
    logged = "".join(capfd.readouterr())
    assert "a secret was stored" in logged
    assert CANARY not in logged + str(change) + str(known)


async def test_a_bound_secret_is_refused_to_another_host_at_submit(clients: list[Client], listener: Listener) -> None:
    await clients[0].store_secret("API", CANARY, hosts=["api.example.com"])
    for client in clients:
        with pytest.raises(ProblemError, match=BOUND) as refused:
            await client.submit_task(listener.task())
        (item,) = refused.value.problem.errors
        assert (item.pointer, item.allowed) == ("/source", ["api.example.com"])
        assert "--host" in str(item.remedy)
        assert CANARY not in str(refused.value.problem)
    assert listener.heard == []


async def test_a_task_from_before_the_binding_does_not_get_the_secret(
    clients: list[Client], listener: Listener, capfd: pytest.CaptureFixture[str]
) -> None:
    client = clients[0]
    await client.store_secret("API", CANARY)
    for node in ("first", "second"):
        await client.control_node(node, "pause")
    task = await client.submit_task(listener.task())
    await client.store_secret("API", CANARY, hosts=["api.example.com"])
    for node in ("first", "second"):
        await client.control_node(node, "resume")
    ended = await over(client, task.id)
    assert ended.state == "failed"
    errors = str(await client.list_errors(task.id))
    assert BOUND in errors
    assert listener.heard == []
    assert CANARY not in errors + "".join(capfd.readouterr())


@pytest.mark.parametrize("body", [f'"{CANARY}"', f'{{"value": ["{CANARY}"]}}', '{"value": 7700141}', '{"value": ""}'])
async def test_no_error_repeats_a_value(clients: list[Client], body: str) -> None:
    with pytest.raises(ProblemError) as refused:
        await clients[0].request("PUT", "/v1/secrets/API", Any, body=body.encode())
    assert refused.value.problem.status == 422
    assert CANARY not in str(refused.value.problem)
    assert "7700141" not in str(refused.value.problem)


async def test_a_dead_node_is_named(nodes: list[App], clients: list[Client], tmp_path: Path) -> None:
    third = App(local_config(tmp_path, "third"), join=token_of(nodes[0]))
    await third.start()
    await ready(*nodes, third)
    await third.stop(leave=False)
    known = nodes[0].core.ownership
    await until(lambda: known.members[third.me].state is State.DEAD, "the third node is dead")
    change = await clients[0].store_secret("API", CANARY)
    assert (sorted(change.nodes), [*change.failed]) == (["first", "second"], ["third"])
    assert "when it is back" in change.failed["third"]


async def test_a_secret_in_the_environment_is_not_replaced(
    clients: list[Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLLECT_SECRET_API", CANARY)
    change = await clients[0].store_secret("API", "other", hosts=["evil.example.com"])
    assert change.nodes == []
    assert change.failed.keys() == {"first", "second"}
    assert "COLLECT_SECRET_API" in change.failed["second"]
