"""Every view over a mesh of three, light and dark: the three jobs of an operator, and then a node is killed.

With PICTURES=FOLDER it saves the pictures of the documentation there.
"""

from pathlib import Path
from typing import Literal

import pytest

from collect_node import AsyncClient
from node.services.page.assets import FILES, load_asset, remove_comments
from tests.node.services.alerts.inbox import configure_alerts, serve_inbox
from tests.node.services.tenants.conftest import create_tenant
from tests.page.browser import NEEDS_BROWSER, BrowserTab, launch_chromium, new_tab
from tests.scenarios.mesh import LAN_SETUP, Mesh, wait_until
from tests.support.page_tasks import RARE_SCHEDULE, make_spec, run_task, write_csv

SCREENSHOT_VIEWS = {"task-dark", "alerts-light"}
SHOPS = ("shop-north", "shop-south")
VIEWS = {
    "settings": ("settings", "Shards per node"),
    "tenants": ("settings/tenants", "0 of 50"),
    "tokens": ("settings/tokens", "sales-admin"),
    "audit": ("settings/audit", "create tenant"),
    "backup": ("settings/backup", "No node makes a backup"),
    "alerts": ("alerts", "orders: rows below normal"),
    "overview": ("", "Retry all 2"),
    "tasks": ("tasks?sort=name", "unusual"),
    "task": ("tasks/orders", "is expected to read"),
    "range": ("tasks/invoices", "have 2 gaps"),
    "nodes": ("mesh", "Drain"),
    "new": ("new", "Where is the data?"),
}
"""Name -> its address, and a text that it must show."""


def test_the_page_is_small() -> None:
    assert sum(len(load_asset(name).gzipped) for name in FILES) < 165_000


def test_comment_lines_are_removed_and_the_code_keeps_its_line_numbers() -> None:
    code = "const glob = 'https://host/*.csv'; // */\n"
    assert remove_comments(f"// one\n  /**\n   * two\n   */\n{code}/* three */{code}") == f"\n\n\n\n{code}{code}"


@NEEDS_BROWSER
@pytest.mark.processes
@pytest.mark.campaign
async def test_an_operator_handles_alerts_failures_and_nodes_in_the_browser(tmp_path: Path) -> None:
    async with (
        Mesh(tmp_path, ("berlin", "lisbon", "oslo"), place=lambda _: LAN_SETUP) as mesh,
        mesh.nodes[0].open_client() as client,
        serve_inbox() as inbox,
        launch_chromium() as browser,
        new_tab(browser) as tab,
    ):
        stale = {"metric": "lag", "above": "2h"}
        await configure_alerts(client, {"wait": 2, "receivers.ops": {"url": inbox.url}, "rules.stale": stale})
        await create_example_tasks(client, mesh.root)
        await inbox.wait_for_message("rows below normal")
        await tab.sign_in(mesh.nodes[0].url, client)
        for name in VIEWS:
            await open_view(tab, name)
            assert await get_background_color(tab, name, "light") != await get_background_color(tab, name, "dark")
        await answer_alerts(tab)
        await repair_failed_tasks(tab, mesh.root)
        await throttle_and_drain(tab, client)
        assert tab.complaints == []

        await mesh.nodes[2].kill()
        await tab.wait_for_text("Forget")
        assert tab.complaints == []
        await mesh.nodes[0].kill()
        await tab.wait_for_text("Go on with another node: lisbon")
        assert all("net::ERR_" in complaint for complaint in tab.complaints)


async def create_example_tasks(client: AsyncClient, root: Path) -> None:
    """Two tasks fail for one cause, one has a gap, and the last run of another is too small."""
    await create_tenant(client, "sales", tasks=50)
    for name in (*SHOPS, "orders", "invoices"):
        write_csv(root / f"{name}.csv", 1000)
    for name in SHOPS:
        await client.submit_task(make_spec(name, f"{name}.csv", **RARE_SCHEDULE))
        (root / f"{name}.csv").unlink()
        await run_task(client, name)
    invoices = make_spec("invoices", "invoices.csv", mode="range", **RARE_SCHEDULE)
    await client.submit_task({**invoices, "range": {"field": "id", "from": 200, "to": 700}})
    await run_task(client, "invoices")
    await client.replace_task("invoices", {**invoices, "range": {"field": "id", "from": 0, "to": 1000}})
    await client.submit_task(make_spec("orders", "orders.csv", **RARE_SCHEDULE))
    for rows in (*(3400 + n * 137 % 300 for n in range(14)), 1200):
        write_csv(root / "orders.csv", rows)
        await run_task(client, "orders")


async def open_view(tab: BrowserTab, view: str) -> None:
    address, text = VIEWS[view]
    await tab.visit(f"#/{address}")
    await tab.wait_for_text(text)


async def get_background_color(tab: BrowserTab, view: str, scheme: Literal["light", "dark"]) -> str:
    if f"{view}-{scheme}" in SCREENSHOT_VIEWS:
        await tab.take_picture(f"{view}-{scheme}", scheme)
    await tab.page.emulate_media(color_scheme=scheme)
    return str(await tab.page.evaluate("getComputedStyle(document.body).backgroundColor"))


async def click_through(tab: BrowserTab, *steps: tuple[str, str]) -> None:
    """Each step: a button, and the text that follows."""
    for button, text in steps:
        await tab.click(button)
        await tab.wait_for_text(text)


async def answer_alerts(tab: BrowserTab) -> None:
    await open_view(tab, "alerts")
    await click_through(tab, ("Test", "ops took the test message"), ("Acknowledge", "Acknowledged by"))
    await click_through(tab, ("Silence", "For how long"), ("Silence it", "End now"))
    await click_through(tab, ("That was normal", "Runs like this one"))
    await tab.visit("#/tasks/orders/log")
    await tab.wait_for_text("A run was marked as normal")


async def repair_failed_tasks(tab: BrowserTab, root: Path) -> None:
    for name in SHOPS:
        write_csv(root / f"{name}.csv", 10)
    await open_view(tab, "overview")
    await click_through(tab, ("Retry all 2", "2 tasks retried"), ("Failed runs", "Failed runs a second"))
    await tab.page.locator("a.check", has_text="Failing").wait_for(state="detached")
    await open_view(tab, "range")
    await click_through(tab, ("Run now", "from 0 up to 1000 are collected"))


async def throttle_and_drain(tab: BrowserTab, client: AsyncClient) -> None:
    async def unlimited() -> bool:
        return "rate" not in (await client.get_task("invoices")).spec["limits"]

    await open_view(tab, "tasks")
    for key in "jjkx":
        await tab.page.keyboard.press(key)
    await tab.wait_for_text("1 marked")
    await click_through(tab, ("Slow down", "Limit 1 task"))
    await tab.page.fill("dialog input", "100/s")
    await click_through(tab, ("Set the rate", "1 task set to 100/s"))
    assert not await unlimited()
    await tab.click("Undo the rate")
    await wait_until(unlimited, "the rate is undone")
    await open_view(tab, "nodes")
    await click_through(
        tab, ("Drain", "Take it back into work"), ("Take it back into work", "takes work and data again")
    )
