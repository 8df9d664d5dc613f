"""The targets of a task on the page. With PICTURES=FOLDER it saves pictures."""

import contextlib
from pathlib import Path

import pytest

from collect_node import AsyncClient
from tests.node.running import RunningNode, wait_until_ready
from tests.page.browser import NEEDS_BROWSER, launch_chromium, new_tab
from tests.scenarios.sites import run_sql

HOSTILE = "<img src=x onerror=alert(1)>"
TASK = {
    "name": "orders",
    "mode": "incremental",
    "schedule": "every 365d",
    "retry": {"attempts": 1},
    "incremental": {"field": "id"},
    "targets": {"source": {"plugin": "csv", "path": "list.csv"}},
    "source": {"plugin": "sql", "path": "{target.db}.db", "table": "orders"},
    "sink": {"plugin": "sql", "path": "copy.db", "table": "orders"},
}


@NEEDS_BROWSER
@pytest.mark.slow
async def test_an_operator_finds_runs_and_erases_targets(tmp_path: Path) -> None:
    run_sql(tmp_path / "shop.db", "CREATE TABLE orders (id INTEGER PRIMARY KEY)")
    run_sql(tmp_path / "shop.db", "INSERT INTO orders VALUES (1), (2), (3)")
    listed = f"id,db\nacme,shop\n{HOSTILE},gone\nzed,late\n"
    with contextlib.closing(RunningNode(tmp_path)) as node:
        node.run(wait_until_ready(node.app))
        async with AsyncClient(node.url) as client, launch_chromium() as browser, new_tab(browser) as tab:
            for text in (f"{listed}birch,shop\n", listed):
                (tmp_path / "list.csv").write_text(text)
                await client.run(TASK, check=False)
            first = await client.list_targets("orders", limit=3)
            assert [target.id for target in (await client.list_targets("orders", cursor=first.next)).items] == ["acme"]
            await tab.sign_in(node.url, client)
            for name, address in {"list": "tasks", "summary": "tasks/orders", "all": "tasks/orders/targets"}.items():
                await tab.visit(f"#/{address}")
                await tab.wait_for_text(HOSTILE)
                assert await tab.page.locator("main img").count() == 0
                await tab.check_accessibility()
                await tab.check_phone_width()
                await tab.take_picture(f"targets-{name}")
            await tab.click("Erase")
            await tab.wait_for_text("(orders: 3 rows)")
            await tab.click("Continue")
            await tab.wait_for_text("birch was erased, with 3 rows")
            await tab.click("Failed 2")
            await tab.page.locator("tr[data-key=acme]").wait_for(state="detached")
            (tmp_path / "late.db").write_bytes((tmp_path / "shop.db").read_bytes())
            await tab.page.locator("tr[data-key=zed]").get_by_role("button", name="Run").click()
            await tab.wait_for_text("1 target failed")
            await tab.click("All")
            await tab.page.locator("tr[data-key=acme]").get_by_role("button", name="Compare").click()
            await tab.wait_for_text("Target acme: The copy equals the source")
            await tab.visit("#/tasks/orders/edit")
            await tab.take_picture("targets-edit")
            assert tab.complaints == []
