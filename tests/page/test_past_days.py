"""How the page shows descriptions and due times, and runs past days."""

from pathlib import Path

import pytest

from tests.page.browser import NEEDS_BROWSER, launch_chromium, new_tab
from tests.plugins.databases import query_sqlite
from tests.scenarios.mesh import Mesh

pytestmark = [pytest.mark.slow, NEEDS_BROWSER]

DISCARD = {"plugin": "discard"}
ORDERS = {
    "name": "orders",
    "description": "每日订单",
    "schedule": "manual",
    "timezone": "Asia/Shanghai",
    "source": {"plugin": "csv", "path": "orders-{due:%F}.csv"},
    "sink": {"plugin": "sqlite", "path": "out.db", "table": "orders", "replace_by": "day"},
    "retry": {"attempts": 1},
}


async def test_a_period_is_run_and_its_failed_day_stays_visible(tmp_path: Path) -> None:
    days = ["2026-01-01", "2026-01-03"]
    async with Mesh(tmp_path, ["a"]) as mesh, mesh.nodes[0].open_client() as client:
        for day in days:
            (mesh.root / f"orders-{day}.csv").write_text(f"day\n{day}\n")
        await client.submit(ORDERS)
        await client.submit({"name": "other", "schedule": "manual", "source": {"plugin": "bench"}, "sink": DISCARD})

        async with launch_chromium() as browser, new_tab(browser) as tab:
            await tab.sign_in(mesh.nodes[0].url, client)
            await tab.visit("#/tasks?description=订单")
            await tab.wait_for_text("每日订单")
            assert "other" not in await tab.read_text()

            await tab.visit("#/tasks/orders/runs")
            await tab.click("Run past days")
            await tab.page.fill("dialog input[name=due]", "2026-01-01..2026-01-03")
            await tab.page.keyboard.press("Enter")
            await tab.wait_for_text("2026-01-03 00:00")
            await client.wait("orders", check=False)

            await tab.visit("#/tasks/orders")
            await tab.wait_for_text("collect run orders --due 2026-01-02")
            await tab.visit("#/tasks")
            await tab.wait_for_text("past runs failed")
            assert "healthy" not in await tab.page.inner_text("table")

            days.insert(1, "2026-01-02")
            (mesh.root / "orders-2026-01-02.csv").write_text("day\n2026-01-02\n")
            await tab.visit("#/tasks/orders")
            await tab.click("Retry")
            await tab.wait_for_text("1 task retried.")
            await client.wait("orders")
            await tab.page.locator(".task-head .state", has_text="healthy").wait_for()
            assert tab.complaints == []
        assert query_sqlite(mesh.root / "out.db", "SELECT day FROM orders ORDER BY day") == [(day,) for day in days]
