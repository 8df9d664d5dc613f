"""What users are told if one host of a mesh differs from the other."""

import asyncio
from pathlib import Path

import asyncpg
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from collect_node import AsyncClient
from node.commands.cli.app import run_command
from node.commands.terminal.failures import FAILED, OK
from tests.node.services.tenants.conftest import create_tenant
from tests.scenarios.mesh import LAN_SETUP, Node, submit_task, wait_for_end, wait_until
from tests.support.unlike_hosts import DISCARD, Firewall, build_mesh, list_alerts

Capture = pytest.CaptureFixture[str]


async def run_collect(node: Node, capsys: Capture, command: str, code: int = OK) -> str:
    """Run a command through this node, and return all that it prints."""
    result = await asyncio.to_thread(run_command, [*command.split(), "--url", node.url])
    output = "".join(capsys.readouterr())
    assert result == code, output
    return output


@pytest.mark.core
async def test_a_node_without_an_extra_shows_the_task(tmp_path: Path, capsys: Capture) -> None:
    mesh = build_mesh(tmp_path)
    good, odd = mesh.nodes
    (tmp_path / "sitecustomize.py").write_text("import sys\nsys.modules['selectolax'] = None\n")
    odd.use_setup(LAN_SETUP._replace(wrap=("env", f"PYTHONPATH={tmp_path}")))
    async with mesh:
        source = {"plugin": "crawl", "urls": ["http://127.0.0.1:9/"]}
        await submit_task(good, {"name": "site", "source": source, "sink": DISCARD, "retry": {"attempts": 1}})
        await wait_for_end(odd, "site")

        for command in ("show site", "list", "why site", "task report site"):
            assert await run_collect(odd, capsys, command)
        async with odd.open_client() as client:
            for path in ("streams", "tasks/site/streams", "tasks/site/coverage", "tasks/site/log?full=true"):
                assert await client.request("GET", f"/v1/{path}", object)
            assert "odd lacks web (selectolax)" in str(await client.request("GET", "/v1/doctor", object))


async def test_errors_name_the_blocked_host(tmp_path: Path, capsys: Capture, postgresql: str) -> None:
    firewall = Firewall(f"{postgresql}/postgres")
    async with firewall.serve() as url, build_mesh(tmp_path) as mesh, mesh.nodes[0].open_client() as client:
        good, odd = mesh.nodes
        await client.change_settings({"alerts.wait": 0})
        await client.add_connection("shop", url)

        async def is_stored_on_both() -> bool:
            return len((await client.list_connections())[0].nodes) == 2

        await wait_until(is_stored_on_both, "both nodes have the connection")
        assert "shop works from good, odd" in await run_collect(good, capsys, "connections test shop")
        firewall.blocked = [good, odd]
        output = await run_collect(good, capsys, "connections test shop", FAILED)
        assert "on good" in output
        assert "odd: " in output
        firewall.blocked = [odd]
        output = await run_collect(good, capsys, "connections test shop", FAILED)
        assert "shop works from good" in output
        assert "shop fails from odd: " in output
        await run_collect(odd, capsys, "connections streams shop")

        spec = {"source": {"connection": "shop", "table": "any"}, "sink": DISCARD, "placement": {"nodes": ["odd"]}}
        await submit_task(good, spec | {"name": "stuck", "retry": {"attempts": 1}})
        await wait_for_end(good, "stuck")
        [alert] = await wait_until(lambda: list_alerts(client, "failed"), "the task has an alert")
        for command in ("show stuck", "show stuck --runs", "why stuck", "task errors stuck", f"alert show {alert.id}"):
            assert "on odd: " in await run_collect(good, capsys, command)
        assert not await list_alerts(client, "host")  # no other host has succeeded


@pytest.mark.parametrize("user", ["connection", "source", "sink"])
async def test_a_blocked_host_has_one_alert_until_it_is_repaired(tmp_path: Path, postgresql: str, user: str) -> None:
    database = await asyncpg.connect(postgresql)
    await database.execute(f"CREATE DATABASE blocked_{user}")
    await database.close()

    firewall = Firewall(f"{postgresql}/blocked_{user}")
    async with firewall.serve() as url, build_mesh(tmp_path) as mesh, mesh.nodes[0].open_client() as client:
        good, odd = mesh.nodes
        await client.change_settings({"alerts.wait": 0, "alerts.resolve_after": 0})
        await client.add_connection("shop", url)
        firewall.blocked = [odd]

        def build_spec(name: str) -> dict[str, object]:
            if user == "sink":
                return {
                    "source": {"plugin": "bench", "records": 1},
                    "sink": {"plugin": "sql", "url": url, "table": name},
                }
            server = {"connection": "shop"} if user == "connection" else {"plugin": "sql", "url": url}
            return {"source": server | {"query": "SELECT 1 AS id"}, "sink": DISCARD}

        names = [f"t{number}" for number in range(20)]  # so that some begin on each node
        await asyncio.gather(*(submit_task(good, build_spec(name) | {"name": name}) for name in names))
        assert {(await wait_for_end(good, name)).state for name in names} == {"succeeded"}

        [alert] = await wait_until(lambda: list_alerts(client, "host"), "the host has an alert")
        assert alert.cause == "host odd fails where others succeed"
        assert [each.id for each in await client.list_alerts() if "odd" in each.summary] == [alert.id]
        assert "but works on good" in str((await client.explain_task(alert.examples[0].name)).reasons)
        async with AsyncClient([good.url], token=await create_tenant(client, "other")) as tenant:
            assert not await tenant.list_alerts()
            assert alert.cause not in str(await tenant.request("GET", "/v1/cluster", object))

        firewall.blocked = []
        await wait_until(lambda: list_alerts(client, "host", "resolved"), "the alert has ended without another run")


async def test_a_host_is_blamed_only_while_it_cannot_reach_a_web_server(tmp_path: Path) -> None:
    requests = set()

    async def answer(request: web.BaseRequest) -> web.Response:
        requests.add((request.method, request.path_qs, request.headers.get("X-Team")))
        return web.json_response([{"id": 1}], status=200 if request.path == "/items" else 403)

    async with RawTestServer(answer) as server, build_mesh(tmp_path) as mesh, mesh.nodes[0].open_client() as client:
        good, odd = mesh.nodes
        await client.change_settings({"alerts.wait": 0, "alerts.resolve_after": 0})
        firewall = Firewall(str(server.make_url("/items")))
        firewall.blocked = [odd]
        async with firewall.serve() as url:
            spec = {"source": {"plugin": "http", "url": url, "headers": {"X-Team": "a"}}, "sink": DISCARD}
            names = [f"t{number}" for number in range(20)]  # so that some begin on each node
            await asyncio.gather(*(submit_task(good, spec | {"name": name}) for name in names))
            assert {(await wait_for_end(good, name)).state for name in names} == {"succeeded"}
            await wait_until(lambda: list_alerts(client, "host"), "the host has an alert")

            requests.clear()
            firewall.blocked = []
            await wait_until(lambda: list_alerts(client, "host", "resolved"), "the alert has ended without a run")
            assert requests == {("HEAD", "/", None)}
            await server.close()  # the firewall waits for the idle connections
