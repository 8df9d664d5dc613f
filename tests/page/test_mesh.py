"""Every view over a mesh of three, light and dark: the three jobs of an operator, and then a node is killed.

With PICTURES=FOLDER it saves the pictures of the documentation there.
"""

import gzip
import os
from pathlib import Path
from typing import Literal

import pytest

from collect_node import Client
from node.services.page.service import FILES
from tests.node.services.alerts.inbox import configure, listening
from tests.node.services.tenants.conftest import create
from tests.page.browser import BROWSER, Tab, chromium, new_tab
from tests.page.test_page import spec
from tests.scenarios.mesh import PATIENT, Mesh, until

PICTURED = {"overview-light", "tasks-light", "task-dark", "alerts-light"}
SELDOM = {"schedule": "0 6 29 2 *", "limits": {"shards": 1}}
SHOPS = ("shop-north", "shop-south")
VIEWS = {
    "settings": ("settings", "Change a setting"),
    "tenants": ("settings/tenants", "0 of 50"),
    "tokens": ("settings/tokens", "sales-admin"),
    "audit": ("settings/audit", "create_tenant"),
    "backup": ("settings/backup", "No node makes a backup"),
    "alerts": ("alerts", "orders: records below normal"),
    "overview": ("", "Retry all 2"),
    "tasks": ("tasks?sort=name", "unusual"),
    "task": ("tasks/orders", "expected records"),
    "range": ("tasks/invoices", "Collect the gaps"),
    "nodes": ("nodes", "Drain"),
    "new": ("new", "Write it as text instead"),
}
"""Name -> its address, and a text that it must show."""


def test_the_page_is_small() -> None:
    assert sum(len(gzip.compress(path.read_bytes())) for path in FILES.values()) < 60_000


@BROWSER
@pytest.mark.processes
async def test_an_operators_day(tmp_path: Path) -> None:
    async with (
        Mesh(tmp_path, ("berlin", "lisbon", "oslo"), place=lambda _: PATIENT) as mesh,
        mesh.nodes[0].client() as client,
        listening() as inbox,
        chromium() as browser,
        new_tab(browser) as tab,
    ):
        stale = {"metric": "lag", "above": "2h"}
        await configure(client, {"wait": 2, "receivers.ops": {"url": inbox.url}, "rules.stale": stale})
        await fill(client, mesh.root)
        await inbox.gets("records below normal")
        await tab.sign_in(mesh.nodes[0].url, client)
        for name in VIEWS:
            await visit(tab, name)
            assert await background(tab, name, "light") != await background(tab, name, "dark")
        await answer_alerts(tab)
        await repair(tab, mesh.root)
        await hold(tab, client)
        assert tab.complaints == []

        await mesh.nodes[2].kill()
        await tab.sees("Forget")
        assert tab.complaints == []
        await mesh.nodes[0].kill()
        await tab.sees("Go on with another node: lisbon")
        assert all("net::ERR_" in complaint for complaint in tab.complaints)


def write(file: Path, rows: int) -> None:
    file.write_text("id,total\n" + "".join(f"{n},9.50\n" for n in range(rows)))


async def run(client: Client, name: str) -> None:
    before = len(await client.list_runs(name))
    await client.control_task(name, "run")

    async def ended() -> bool:
        return sum(bool(each.finished_at) for each in await client.list_runs(name)) > before

    await until(ended, f"a run of {name}")


async def fill(client: Client, root: Path) -> None:
    """Two tasks fail for one cause, one has a gap, and the last run of another is too small."""
    await create(client, "sales", tasks=50)
    for name in (*SHOPS, "orders", "invoices"):
        write(root / f"{name}.csv", 1000)
    for name in SHOPS:
        await client.submit_task(spec(name, f"{name}.csv", **SELDOM))
        (root / f"{name}.csv").unlink()
        await run(client, name)
    invoices = spec("invoices", "invoices.csv", mode="range", **SELDOM)
    await client.submit_task({**invoices, "range": {"field": "id", "from": 200, "to": 700}})
    await run(client, "invoices")
    await client.replace_task("invoices", {**invoices, "range": {"field": "id", "from": 0, "to": 1000}})
    await client.submit_task(spec("orders", "orders.csv", **SELDOM))
    for rows in (*(3400 + n * 137 % 300 for n in range(14)), 1200):
        write(root / "orders.csv", rows)
        await run(client, "orders")


async def visit(tab: Tab, view: str) -> None:
    address, text = VIEWS[view]
    await tab.visit(f"#/{address}")
    await tab.sees(text)


async def background(tab: Tab, view: str, scheme: Literal["light", "dark"]) -> str:
    await tab.page.emulate_media(color_scheme=scheme)
    if (folder := os.environ.get("PICTURES")) and f"{view}-{scheme}" in PICTURED:
        await tab.page.locator("body").screenshot(path=Path(folder, f"{view}-{scheme}.png"), caret="initial")
    return str(await tab.page.evaluate("getComputedStyle(document.body).backgroundColor"))


async def press(tab: Tab, *steps: tuple[str, str]) -> None:
    """Each step: a button, and the text that follows."""
    for button, text in steps:
        await tab.click(button)
        await tab.sees(text)


async def answer_alerts(tab: Tab) -> None:
    await visit(tab, "alerts")
    await press(tab, ("Test", "ops took the test message"), ("Acknowledge", "Acknowledged by"))
    await press(tab, ("Silence", "For how long"), ("Silence it", "End now"))
    await press(tab, ("That was normal", "Runs like this one"))
    await tab.visit("#/tasks/orders/log")
    await tab.sees("a run was marked as normal")


async def repair(tab: Tab, root: Path) -> None:
    for name in SHOPS:
        write(root / f"{name}.csv", 10)
    await visit(tab, "overview")
    await press(tab, ("Retry all 2", "Nothing has failed"), ("Failed runs", "Failed runs a second"))
    await visit(tab, "range")
    await press(tab, ("Collect the gaps", "\t0\t1000"))


async def hold(tab: Tab, client: Client) -> None:
    async def unlimited() -> bool:
        return "rate" not in (await client.get_task("invoices")).spec["limits"]

    await visit(tab, "tasks")
    for key in "jjkx":
        await tab.page.keyboard.press(key)
    await tab.sees("1 marked")
    await press(tab, ("Slow down", "Limit 1 task"), ("Set the rate", "1 task set to 100/s"))
    assert not await unlimited()
    await tab.click("Undo the rate")
    await until(unlimited, "the rate is undone")
    await visit(tab, "nodes")
    await press(tab, ("Drain", "Take it back into work"), ("Take it back into work", "takes work and data again"))
