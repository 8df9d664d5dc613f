"""A tenant's batch waits for its API on a real node, and every view says why."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

import pytest
from aiohttp import ClientSession, web
from aiohttp.test_utils import RawTestServer
from structlog.testing import capture_logs

from collect_node import AsyncClient
from collect_node.schema.connections import ConnectionSpec
from node.app import NodeApp
from tests.integration.test_batches import encode_lines, finish, start_mesh
from tests.node.cli.test_commands import Capture, run_cli
from tests.node.services.tenants.conftest import create_tenant
from tests.scenarios.mesh import wait_until as wait_for_answer
from tests.support.waiting import wait_until
from tests.tui.test_batches import render_small
from tui.view import TaskBatchRef, UiState
from tui.watcher import MeshWatcher

pytestmark = pytest.mark.slow

CAUSE = "the source shop refuses the login"
COMMAND = "collect connections add shop URL --password-stdin --tenant sales"


class Api(NamedTuple):
    """`passwords`: those that the server at `url` accepts. `client`, `token`: of the tenant."""

    app: NodeApp
    owner: AsyncClient
    client: AsyncClient
    token: str
    url: str
    passwords: set[str]

    async def set_password(self, password: str) -> None:
        self.passwords.add(password)
        await self.owner.add_connection("shop", ConnectionSpec(url=self.url, password=password), tenant="sales")

    async def submit(self, count: int) -> None:
        tasks = ({"source": {"connection": "shop", "url": str(n)}, "sink": {"plugin": "discard"}} for n in range(count))
        await self.client.submit_bulk(encode_lines(*tasks), batch="items")

    async def fetch(self, path: str, token: str) -> str:
        headers = {"Authorization": f"Bearer {token}"}
        async with ClientSession(headers=headers) as session, session.get(self.app.url + path) as response:
            return await response.text()


@asynccontextmanager
async def open_api(folder: Path) -> AsyncIterator[Api]:
    passwords: set[str] = set()

    async def answer(request: web.BaseRequest) -> web.Response:
        is_valid = request.headers["Authorization"].removeprefix("Bearer ") in passwords
        return web.json_response([{"id": 1}]) if is_valid else web.Response(status=401)

    async with RawTestServer(answer) as server, start_mesh(folder, 1) as (app,), AsyncClient(app.url) as owner:
        await owner.change_settings({"alerts.wait": 0, "alerts.resolve_after": 0})
        token = await create_tenant(owner, "sales")
        async with AsyncClient(app.url, token) as client:
            api = Api(app, owner, client, token, str(server.make_url("/")), passwords)
            await api.set_password("canary-token")
            await api.submit(1)
            await finish(client, "items")
            yield api


async def expire_token(api: Api) -> None:
    """Submit a backlog whose login is refused, and wait for the alert."""
    api.passwords.clear()
    await api.submit(100)
    await wait_for_answer(api.client.list_alerts, "the alert")


@pytest.mark.core
async def test_an_expired_token_is_reported_until_it_is_replaced(
    tmp_path: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_api(tmp_path) as api:
        stranger = await create_tenant(api.owner, "other")
        with capture_logs() as log:
            await expire_token(api)
            await api.owner.change_settings({"alerts.stalled_after": 0})

            status = await api.client.get_batch("items")
            (outage,) = status.outages
            assert (outage.cause, status.eta_s) == (CAUSE, None)
            assert outage.tasks in (99, 100)  # one may be probing
            assert (outage.gives_up_at - outage.since).total_seconds() == 6 * 3600

            async def run_command(*words: str, code: int = 0) -> str:
                return "".join(await asyncio.to_thread(run_cli, capsys, *words, "--url", api.app.url, code=code))

            monkeypatch.setenv("COLLECT_TOKEN", api.token)
            followed = await run_command("task", "batch", "items", "--wait", "--timeout", "2s", code=1)
            assert followed.count(COMMAND) == 1
            (alert,) = await api.client.list_alerts()
            assert (alert.rule, alert.cause, alert.severity) == ("outage", CAUSE, "critical")
            await api.owner.change_settings({"alerts.stalled_after": 180})

            ui = UiState(screen="batch", batch=TaskBatchRef("sales", "items"))
            watcher = MeshWatcher(api.client, lambda: 100.0)
            await watcher.refresh_snapshot(ui, rows=24)
            top = " ".join(render_small(watcher.snapshot, ui).replace("│", "").split())
            assert "eta 0:" not in top
            tasks = await api.fetch("/v1/tasks?state=pending", api.token)
            health = await api.fetch("/v1/health", api.token)
            assert '"state":"failing"' in health
            for text in (followed, await run_command("task", "batch", "items"), top, tasks, health):
                for part in (f"{CAUSE} since {outage.since:%F %T}", "401", COMMAND, "tasks.max_outage"):
                    assert part in text
                assert "canary" not in text

            assert 'collect_outage_waiting_tasks{side="source"' in await api.fetch("/metrics", api.token)
            for path in ("/metrics", "/v1/alerts", "/v1/batches", "/v1/health", "/v1/cluster"):
                assert "outage" not in await api.fetch(path, stranger)

            await api.set_password("another-token")
            status = await finish(api.client, "items")
            assert (status.tasks, status.outages) == ({"succeeded": 101}, [])
            await wait_until(lambda: "resolved" in str(log) and "is over" in str(log))

        assert '"state":"good"' in await api.fetch("/v1/health", api.token)
        events = [line["event"] for line in log if line["log_level"] != "debug" and "shop" in str(line.get("cause"))]
        assert events == ["tasks wait for an outage", "an outage is over, and its tasks go on"]


async def test_the_log_says_when_the_tasks_give_up(tmp_path: Path) -> None:
    async with open_api(tmp_path) as api:
        await api.owner.change_settings({"tasks.max_outage": 1})
        with capture_logs() as log:
            await expire_token(api)
            status = await finish(api.client, "items")
            await wait_until(lambda: "too long" in str(log))

    assert (status.tasks["failed"], status.outages) == (100, [])
    usual = ("alert", "run failed")
    events = [line["event"] for line in log if line["log_level"] != "debug" and line["event"] not in usual]
    assert events == ["tasks wait for an outage", "an outage has lasted too long, so its tasks fail"]
