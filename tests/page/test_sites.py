"""A real site in every view: the page, `collect top`, metrics and alerts. With PICTURES=FOLDER it saves pictures."""

import time
from pathlib import Path

import pytest

from collect_node import AsyncClient
from collect_node.schema.connections import ConnectionSpec
from collect_node.schema.sites import Backlog, SiteReport, TaskReport
from tests.node.features.sites.main.caller import build_task, join_site
from tests.node.services.alerts.inbox import configure_alerts, wait_for_alert
from tests.page.browser import NEEDS_BROWSER, BrowserTab, launch_chromium, new_tab
from tests.scenarios.sites import SiteMesh, SiteNode, run_sql, start_site_mesh
from tests.support.hostile_text import HOSTILE
from tests.support.live_view import press_keys, render_text
from tui.model.ui import UiState
from tui.watcher import MeshWatcher


@NEEDS_BROWSER
@pytest.mark.processes
async def test_an_operator_adds_watches_and_controls_sites(tmp_path: Path) -> None:
    async with start_site_mesh(tmp_path) as mesh:
        client = mesh.client
        await configure_alerts(client, {"wait": 1})
        await client.change_settings({"sites.offline_after": 3600})
        async with launch_chromium() as browser, new_tab(browser) as tab:
            await tab.sign_in(mesh.node.url, client)
            await add_first_site(tab)
            berlin = await start_shops(mesh)
            await use_page(tab, mesh)
            await use_top(client, mesh)
            berlin.cut_link()
            await client.change_settings({"sites.offline_after": 1})
            await wait_for_alert(client, "2 sites: offline")
            await tab.visit("#/")
            await tab.wait_for_text("Offline: berlin, rogue")
            await tab.take_picture("sites-overview")
            await tab.visit("#/tasks")
            await tab.wait_for_text("2 sites: offline")
            assert [(row.status, row.tone) for row in (await client.list_streams()).items] == [("offline", "warning")]
            await show_stopped_tables(tab, mesh)
            assert tab.complaints == []


async def add_first_site(tab: BrowserTab) -> None:
    await tab.visit("#/mesh")
    assert await tab.page.locator("nav a[href='#/sites']").count() == 0
    await tab.click("Add a site")
    await tab.page.fill("[name=name]", "oslo")
    await tab.page.fill("[name=labels]", "kind=shop, country=no")
    await tab.click("Add it")
    assert (await tab.page.input_value("textarea")).startswith("collect-node --upstream cs1-")
    await tab.check_accessibility()
    await tab.take_picture("sites-token")
    await tab.click("Close")
    await tab.wait_for_text("No task is assigned to this site.")
    await tab.page.wait_for_selector("nav a[href='#/sites']")


async def start_shops(mesh: SiteMesh) -> SiteNode:
    """Berlin is real and delivers three rows. Another site reports hostile text."""
    till = mesh.main.folder / "berlin-root" / "till.db"
    till.parent.mkdir()
    run_sql(till, "CREATE TABLE sales (id INTEGER PRIMARY KEY)")
    run_sql(till, "INSERT INTO sales VALUES (1), (2), (3)")
    await mesh.client.add_connection("warehouse", ConnectionSpec(url="sqlite:warehouse.db"))
    sink = {"plugin": "sql", "connection": "warehouse", "table": "sales"}
    await mesh.client.submit_task(build_task("sales", {"kind": "shop"}, sink=sink))
    berlin = await mesh.start_site("berlin", {"kind": "shop"}, {"till": "sqlite:till.db"})
    rogue = await join_site(mesh.client, "rogue", kind="shop")
    backlog = Backlog(records=48_200, bytes=900_000, current_at=time.time() - 7200, error=HOSTILE, blocked=True)
    task = TaskReport(task=(await rogue.wait_for_assignment("sales")).task, state=HOSTILE[:14], backlog=backlog)
    await rogue.sync(SiteReport(at=time.time(), buffer_bytes=900_000, buffer_limit=1_000_000, tasks=[task]))
    await mesh.wait_for_report("berlin", "sales", lambda at: at.delivered_records == 3)
    return berlin


async def use_page(tab: BrowserTab, mesh: SiteMesh) -> None:
    for name, address in {"all": "sites", "one": "sites/rogue", "task": "tasks/sales"}.items():
        await tab.visit(f"#/{address}")
        await tab.wait_for_text("<img src=x")
        assert await tab.page.locator("main img").count() == 0
        await tab.check_accessibility()
        await tab.check_phone_width()
        await tab.take_picture(f"sites-{name}")
    await tab.wait_for_text("Check your data")
    row = tab.page.locator("tr[data-key=berlin]")
    await row.get_by_role("button", name="Pause").click()
    await mesh.wait_for_report("berlin", "sales", lambda at: at.state == "paused")
    assert not (await mesh.client.get_site("rogue")).tasks[0].paused
    await row.get_by_role("button", name="Resume").click()
    await mesh.wait_for_report("berlin", "sales", lambda at: at.state != "paused")


async def show_stopped_tables(tab: BrowserTab, mesh: SiteMesh) -> None:
    site = await join_site(mesh.client, "turin", kind="shop")
    task = TaskReport(task=(await site.wait_for_assignment("sales")).task, state="running")
    task.stopped = [f"table t{number} is stopped: its column changed" for number in range(7)]
    await site.sync(SiteReport(at=time.time(), tasks=[task]))
    await tab.visit("#/tasks/sales")
    await tab.wait_for_text("table t3 is stopped: its column changed")
    await tab.wait_for_text("3 more tables are stopped")


async def use_top(client: AsyncClient, mesh: SiteMesh) -> None:
    watcher, ui = MeshWatcher(client, lambda: 100.0), UiState()

    async def press(*keys: str) -> str:
        nonlocal ui
        ui = await press_keys(watcher, ui, *keys)
        return render_text(watcher.snapshot, ui, width=130, height=30)

    assert " Sites " in (await press()).splitlines()[0]
    assert "3 sites: 1 blocked, 1 invited, 1 " in await press(":", "s", "enter")
    assert "[bold red]<img" in await press("enter")
    assert "48,200" in await press("esc", "esc", "enter")
    assert "pause sales at rogue?" in await press("tab", "p")
    await press("y")
    await mesh.wait_for_report("rogue", "sales", lambda at: at.paused)
    assert not (await client.get_site("berlin")).tasks[0].paused
