"""A tenant's batch waits for its API on a real node, and every view says why."""

import asyncio
import re
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from tests.integration.batches import finish
from tests.node.services.tenants.conftest import create_tenant
from tests.support.command_line import Capture, run_cli
from tests.support.expired_tokens import COMMAND, expire_token, open_api
from tests.support.live_view import render_small
from tests.support.waiting import wait_until
from tui.model.ui import TaskBatchRef, UiState
from tui.watcher import MeshWatcher

pytestmark = pytest.mark.slow

CAUSE = "the source shop refuses the login"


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
            assert not re.search(r"\d (s|min|h|d) left", top)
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
