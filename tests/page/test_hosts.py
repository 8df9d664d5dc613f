"""What the page says about a host that cannot reach a database."""

import asyncio
from pathlib import Path

import pytest

from tests.page.browser import NEEDS_BROWSER, launch_chromium, new_tab
from tests.scenarios.mesh import submit_task, wait_for_end, wait_until
from tests.support.unlike_hosts import DISCARD, Firewall, build_mesh, list_alerts

pytestmark = [pytest.mark.slow, NEEDS_BROWSER]


async def test_each_view_names_the_blocked_host(tmp_path: Path, postgresql: str) -> None:
    firewall = Firewall(f"{postgresql}/postgres")
    async with firewall.serve() as url, build_mesh(tmp_path) as mesh, mesh.nodes[0].open_client() as client:
        good, odd = mesh.nodes
        await client.change_settings({"alerts.wait": 0})
        await client.add_connection("shop", url)
        firewall.blocked = [odd]

        spec = {"source": {"connection": "shop", "query": "SELECT 1 AS id"}, "sink": DISCARD}
        await asyncio.gather(*(submit_task(good, spec | {"name": f"t{number}"}) for number in range(20)))
        [alert] = await wait_until(lambda: list_alerts(client, "host"), "the host has an alert")
        await submit_task(good, spec | {"name": "stuck", "retry": {"attempts": 1}, "placement": {"nodes": ["odd"]}})
        await wait_for_end(good, "stuck")

        async with launch_chromium() as browser, new_tab(browser) as tab:
            await tab.sign_in(good.url, client)
            for view in ("tasks", "tables", "tasks/stuck", "tasks/stuck/runs", "alerts", ""):
                await tab.visit(f"#/{view}")
                await tab.wait_for_text("On odd: source")
            await tab.visit(f"#/tasks/{alert.examples[0].task}")
            await tab.wait_for_text("but works on good")

            await tab.visit("#/connections/shop")
            await tab.click("Test")
            await tab.wait_for_text("The connection works only from good")
