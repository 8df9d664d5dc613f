"""What a real node does before a scheduled run."""

from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from collect_node import Client
from collect_node.schema.access import TenantPolicy
from node.app import App
from node.core.scheduling.task import LiveTask
from node.services import warming as service
from tests.node.core.harness import spec
from tests.node.host import host_of
from tests.node.running import local_config, ready
from tests.node.services.tasks.test_replicas import node_of
from tests.node.transport.kit import until
from tests.plugins.http_server import Api, serving


async def answer(request: web.Request) -> web.Response:
    if request.path == "/login":
        return web.json_response({"token": "t"})
    if request.path == "/items":
        return web.json_response([{"id": 1}])
    return web.Response(text="", content_type="text/html")


async def test_a_run_finds_worker_token_robots_and_connection(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The runs never fall due. The search is made to see them as near."""
    monkeypatch.setattr(service, "EVERY", 0.05)
    monkeypatch.setattr(LiveTask, "until_next", lambda *_: service.AHEAD)
    app = App(local_config(tmp_path, "a", {"network.allow": "127.0.0.1"}))
    await app.start()
    try:
        await ready(app)
        async with serving() as login, serving() as api, serving() as site, Client([app.url]) as client:
            login.handler = api.handler = site.handler = answer
            auth = {"type": "login", "url": login.url("/login"), "take": "token"}
            sources = {
                "api": {"plugin": "http", "url": api.url(), "auth": auth},
                "site": {"plugin": "crawl", "urls": [site.url("/")]},
            }
            for name, source in sources.items():
                task = {"name": name, "source": source, "sink": {"plugin": "discard"}}
                await client.submit_task({**task, "schedule": "0 0 29 2 *"})
            await until(lambda: bool(login.asked and site.asked and connections(api)), "all is warm", 120)
            assert (paths(api), paths(site)) == ([], ["/robots.txt"])

            await client.control_task("api", "run")
            await until(lambda: bool(api.asked), "the run asks", 120)
            assert paths(login) == ["/login"]
    finally:
        await app.stop(leave=False)


@pytest.mark.parametrize("hindrance", [None, "pause", "cancel", "quota"])
async def test_only_a_task_that_may_run_is_warmed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hindrance: str | None
) -> None:
    monkeypatch.setattr(LiveTask, "until_next", lambda *_: service.AHEAD)
    desk = node_of("a")
    monkeypatch.setattr(service, "boottime", lambda: desk.now)
    (task,) = desk.submit(spec(schedule="0 0 29 2 *"))
    async with host_of(desk, tmp_path) as host:
        if hindrance == "quota":
            tenant = desk.reader(task).work.tenant
            host.quotas.apply({tenant: TenantPolicy(records_per_day=1)})
            host.quotas.used[tenant]["records_per_day"] = 1
        elif hindrance:
            desk.wish(task, hindrance)
        desk.step()
        assert bool(list(service.Warming(host)._near())) == (hindrance is None)


async def test_the_first_request_takes_the_open_connection() -> None:
    async with serving() as api:
        api.handler = answer
        source = await api.collector()
        await source.warm_up()
        await until(lambda: bool(connections(api)), "the server has a connection")
        await source.check_connection()
        assert connections(api) == [api.asked[0].protocol]


def connections(server: Api) -> list[Any]:
    return list(server.server.handler.connections)


def paths(server: Api) -> list[str]:
    return [request.path for request in server.asked]
