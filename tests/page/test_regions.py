"""The page, `collect cluster` and `collect top` over two regions, during a cut and after it.

With PICTURES=FOLDER it saves the picture of the guide there.
"""

import asyncio
import json
import os
import re
import sys
from pathlib import Path

import pytest

from collect_node import AsyncClient
from tests.node.services.tenants.conftest import change_tenant, create_tenant
from tests.page.browser import NEEDS_BROWSER, BrowserTab, launch_chromium, new_tab
from tests.scenarios.mesh import Node, fetch_cluster, wait_until
from tests.scenarios.rights import needs_networks
from tests.support.hostile_text import XSS_PAYLOAD
from tests.support.live_view import list_page_texts
from tests.support.regions import RegionMesh, make_slow_spec, write_source
from tui.model.ui import Page, UiState
from tui.watcher import MeshWatcher

REGIONS = {"berlin": "eu", "paris": "eu", "boston": "us", "denver": "us"}
COMMAND = Path(sys.executable).with_name("collect")
HOSTILE_VALUE = f"{XSS_PAYLOAD} 数据 \x9b2J"
"""It has markup for the page, and a control character for the terminal."""

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.root, needs_networks, NEEDS_BROWSER]


async def test_a_cut_and_its_conflicts_are_shown_everywhere(tmp_path: Path) -> None:
    mesh = RegionMesh(tmp_path, REGIONS, profile="lan")
    mesh.config.write_text(mesh.config.read_text().replace('region_takeover = "5s"', 'region_takeover = "1m"'))
    berlin, boston = mesh.get_node("berlin"), mesh.get_node("boston")
    async with (
        mesh,
        berlin.open_client() as eu,
        boston.open_client() as us,
        launch_chromium() as browser,
        new_tab(browser) as tab,
        new_tab(browser) as tenant_tab,
    ):
        write_source(mesh.root)
        tenant_token = await create_tenant(eu, "sales")
        await eu.store_secret("sales.CRM", "made-up-first-value")
        for client, name in ((eu, "orders"), (eu, "invoices"), (us, "clicks")):
            await client.submit_task(make_slow_spec(name, rate=None, schedule="0 6 29 2 *"))
        deploy_token = (await eu.create_access_token("deploy", role="admin")).token
        await tab.sign_in(berlin.url, eu)
        async with AsyncClient([berlin.url], tenant_token) as tenant:
            await tenant_tab.sign_in(berlin.url, tenant)
        await check_connected_regions(tab, berlin)

        mesh.isolate_region("us")
        await mesh.wait_for_view(berlin, mesh.nodes_in("eu"))
        await mesh.wait_for_view(boston, mesh.nodes_in("us"))
        await check_unreachable_region(tab, berlin)
        await check_takeover(tab, tenant_tab)

        await revoke_token(tab, "deploy")
        async with AsyncClient([boston.url], deploy_token) as deploy:
            await deploy.create_access_token("spare", role="admin")
        for client, side, weight in ((eu, "eu", 2), (us, "us", 3)):
            await client.change_settings({"plugins.shop.motto": f"{side} {HOSTILE_VALUE}"})
            await client.change_settings({"rates.shop": f"{weight}0/s"})
            await change_tenant(client, "sales", weight=weight)
            await client.store_secret("sales.CRM", f"made-up-{side}-value")

        mesh.net.heal()
        await mesh.wait_until_ready()
        await wait_for_conflicts(berlin, 5)
        await check_conflicts_on_page(tab)
        await check_conflicts_in_terminal(berlin)
        await check_tenant_view(tenant_tab)
        await dismiss_conflicts(tab, berlin, boston)

        # Chromium ignores this header on plain HTTP, unless the host is local.
        assert [text for text in tab.complaints + tenant_tab.complaints if "Cross-Origin-Opener" not in text] == []


async def run_collect(node: Node, *arguments: str) -> str:
    """Run a command against a node on a terminal of 80 columns. Returns its output and its warnings."""
    environ = {"HOME": str(node.data.parent), "COLLECT_URL": node.url, "COLLECT_TOKEN": node.place.bearer or ""}
    process = await asyncio.create_subprocess_exec(
        COMMAND,
        *arguments,
        env={**os.environ, **environ, "COLUMNS": "80", "LINES": "24"},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output = (await process.communicate())[0].decode()
    assert process.returncode == 0, output
    return output


async def wait_for_conflicts(node: Node, number: int) -> None:
    async def has_number() -> bool:
        return (await fetch_cluster(node)).conflict_count == number

    await wait_until(has_number, f"node {node.name} lists {number} conflicts")


async def check_layout(tab: BrowserTab) -> None:
    await tab.check_accessibility()
    await tab.check_phone_width()


async def check_connected_regions(tab: BrowserTab, node: Node) -> None:
    await tab.visit("#/mesh")
    await tab.page.locator(".card", has_text="Region us").get_by_text(re.compile(r"^lag \d")).wait_for()
    assert await tab.page.locator("[data-state=reachable]").count() == 2
    assert "Conflicts" not in await tab.read_text()

    output = await run_collect(node, "cluster")
    assert re.search(r"^us +reachable +2 of 2 answer", output, re.MULTILINE)
    assert "conflict" not in output


async def check_unreachable_region(tab: BrowserTab, node: Node) -> None:
    await tab.wait_for_text("Region us cannot be reached from region eu: it is down or cut off")
    assert await tab.page.locator(".node [data-state=unreachable]").count() == 2
    await check_layout(tab)
    await tab.take_picture("regions-light")
    texts = [await tab.read_text()]
    assert texts[0].count("cannot be reached") == 1
    await tab.visit("#/")
    await check_layout(tab)
    texts.append(await tab.read_text())

    cluster = await run_collect(node, "cluster")
    assert re.search(r"^us +unreachable +0 of 2 answer .* its tasks ", cluster, re.MULTILINE)
    top = await run_collect(node, "top", "--once")
    assert re.search(r"us (is )?unreachable", top)
    for output in (cluster, top):
        assert re.search(r"boston +unreachable", output)

    for text in (*texts, cluster, top):
        assert not re.search(r"(?i)\bdead\b(?! letters)|\bdied\b|forget|nodes down|cannot run without", text), text


async def check_takeover(tab: BrowserTab, tenant_tab: BrowserTab) -> None:
    for each in (tab, tenant_tab):
        await each.visit("#/mesh")
        await each.wait_for_text("This side has taken over its tasks")
        await each.wait_for_text("These nodes run its tasks until it can be reached")
        await check_layout(each)
        assert "cannot run without" not in await each.read_text()


async def revoke_token(tab: BrowserTab, name: str) -> None:
    """The page must pass on that the other region still accepts the token."""
    await tab.visit("#/settings/tokens")
    await tab.page.locator("tr", has_text=name).get_by_role("button", name="Revoke").click()
    await tab.click("Revoke it")
    await tab.page.locator(".message", has_text="region us").get_by_role("button").click()


def check_conflict_list(text: str) -> None:
    places = ("on berlin in region eu", "on boston in region us")
    for wanted in ("20/s", "30/s", XSS_PAYLOAD, "sales.CRM", "collect access revoke", *places):
        assert wanted in text
    assert "made-up" not in text


async def check_conflicts_on_page(tab: BrowserTab) -> None:
    await tab.visit("#/")
    await tab.wait_for_text("5 conflicts")
    await tab.wait_for_text("The new token is still valid")
    await check_layout(tab)
    await tab.click("All conflicts")
    await tab.wait_for_text("newest first")
    await check_layout(tab)
    check_conflict_list(await tab.read_text())
    assert await tab.page.title() != "hacked"


async def check_conflicts_in_terminal(node: Node) -> None:
    listed = await run_collect(node, "cluster", "--conflicts")
    check_conflict_list(listed)
    assert "\x9b" not in listed

    cluster = await run_collect(node, "cluster")
    assert "collect access revoke" in cluster
    assert "and 2 more; `collect cluster --conflicts` lists all" in cluster
    assert len((await run_collect(node, "cluster", "--conflicts", "-o", "csv")).splitlines()) == 1 + 5
    assert re.search("5 changes lost in a merge|5 conflicts", await run_collect(node, "top", "--once"))
    async with node.open_client() as client:
        watcher = MeshWatcher(client, lambda: 100.0)
        await watcher.refresh_snapshot(UiState(page=Page("conflicts")))
        check_conflict_list("\n".join(list_page_texts(watcher.snapshot)))


async def check_tenant_view(tab: BrowserTab) -> None:
    """A tenant's admin sees only its own conflicts. It may change its secret, but not its own weight."""
    await tab.visit("#/")
    await tab.wait_for_text("sales.CRM")
    assert "rates.shop" not in await tab.read_text()
    dismissible = tab.page.locator(".conflict", has=tab.page.get_by_role("button", name="Dismiss"))
    assert await dismissible.locator("h3").all_inner_texts() == ["sales.CRM"]


async def dismiss_conflicts(tab: BrowserTab, node: Node, far_node: Node) -> None:
    await tab.page.locator(".conflict", has_text="rates.shop").get_by_role("button", name="Dismiss").click()
    await tab.wait_for_text("4 conflicts")

    listed = json.loads(await run_collect(node, "cluster", "--conflicts", "-o", "json"))
    [secret] = [conflict for conflict in listed if conflict["kind"] == "secret"]
    assert json.loads(await run_collect(node, "cluster", "--dismiss", secret["id"], "-o", "json")) == [secret]
    output = await run_collect(node, "cluster", "--dismiss", "all")
    assert "dismissed 3 conflicts" in output
    assert "warning: the token spare is still valid; to revoke it: collect access revoke" in output

    await tab.wait_for_text("No conflicts")
    await wait_for_conflicts(far_node, 0)
    assert await run_collect(far_node, "cluster", "--conflicts") == "no conflicts\n"
