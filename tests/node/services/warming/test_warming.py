"""What a real node does before a scheduled run."""

from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from collect_node import AsyncClient
from collect_node.schema.access import TenantPolicy
from node.core.scheduling.task import LiveTask
from node.services import warming as service
from node.startup.app import NodeApp
from tests.node.core.harness import make_spec
from tests.node.host import open_host
from tests.node.running import make_local_config, wait_until_ready
from tests.node.services.tasks.serving import make_node_in_mesh
from tests.plugins.http_server import FakeApi, serve_api
from tests.support.waiting import wait_until


async def handle_request(request: web.Request) -> web.Response:
    if request.path == "/login":
        return web.json_response({"token": "t"})
    if request.path == "/items":
        return web.json_response([{"id": 1}])
    return web.Response(text="", content_type="text/html")


@pytest.mark.costly
async def test_worker_token_robots_and_connection_are_ready_before_a_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The runs never fall due. The search is made to see them as near."""
    monkeypatch.setattr(service, "SEARCH_INTERVAL", 0.05)
    monkeypatch.setattr(LiveTask, "seconds_until_check", lambda *_: service.LEAD_SECONDS)
    app = NodeApp(make_local_config(tmp_path, "a", {"network.allow": "127.0.0.1"}))
    await app.start()
    try:
        await wait_until_ready(app)
        async with serve_api() as login, serve_api() as api, serve_api() as site, AsyncClient([app.url]) as client:
            login.handler = api.handler = site.handler = handle_request
            auth = {"type": "login", "url": login.build_url("/login"), "token_path": "token"}
            sources = {
                "api": {"plugin": "http", "url": api.build_url(), "auth": auth},
                "site": {"plugin": "crawl", "urls": [site.build_url("/")]},
            }
            for name, source in sources.items():
                task = {"name": name, "source": source, "sink": {"plugin": "discard"}}
                await client.submit_task({**task, "schedule": "0 0 29 2 *"})
            await wait_until(
                lambda: bool(login.requests and site.requests and list_connections(api)), "all is warm", 120
            )
            assert (list_requested_paths(api), list_requested_paths(site)) == ([], ["/robots.txt"])

            await client.control_task("api", "run")
            await wait_until(lambda: bool(api.requests), "the run asks", 120)
            assert list_requested_paths(login) == ["/login"]
    finally:
        await app.stop(leave=False)


@pytest.mark.parametrize("hindrance", [None, "pause", "cancel", "quota"])
async def test_only_a_task_that_may_run_is_warmed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hindrance: str | None
) -> None:
    monkeypatch.setattr(LiveTask, "seconds_until_check", lambda *_: service.LEAD_SECONDS)
    harness = make_node_in_mesh("a")
    monkeypatch.setattr(service, "read_boottime", lambda: harness.now)
    (task,) = harness.submit(make_spec(schedule="0 0 29 2 *"))
    async with open_host(harness, tmp_path) as host:
        if hindrance == "quota":
            tenant = harness.get_reader(task).live_task.tenant
            host.quotas.set_policies({tenant: TenantPolicy(records_per_day=1)})
            host.quotas.used[tenant]["records_per_day"] = 1
        elif hindrance:
            harness.send_command(task, hindrance)
        harness.advance()
        assert bool(list(service.WarmingService(host)._find_upcoming_runs())) == (hindrance is None)


async def test_the_first_request_takes_the_open_connection() -> None:
    async with serve_api() as api:
        api.handler = handle_request
        source = await api.make_source()
        await source.warm_up()
        await wait_until(lambda: bool(list_connections(api)), "the server has a connection")
        await source.check_connection()
        assert list_connections(api) == [api.requests[0].protocol]


def list_connections(server: FakeApi) -> list[Any]:
    return list(server.server.handler.connections)


def list_requested_paths(server: FakeApi) -> list[str]:
    return [request.path for request in server.requests]
