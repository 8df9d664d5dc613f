"""In a real browser: sign in at a provider, change a setting, roll it back, drill, and revoke the own token."""

import re
from contextlib import closing
from pathlib import Path

from pyrage import x25519

from tests.node.provider import serve_provider
from tests.node.running import RunningNode, wait_until_ready
from tests.page.browser import NEEDS_BROWSER, BrowserTab, launch_chromium, new_tab
from tests.support.waiting import wait_until


@NEEDS_BROWSER
async def test_an_admin_signs_in_and_changes_a_setting(tmp_path: Path) -> None:
    key = str(x25519.Identity.generate().to_public())
    (tmp_path / "node.toml").write_text(f'[backup]\nurl = "{tmp_path}/backup"\nrecipients = ["{key}"]\n')
    with closing(RunningNode(tmp_path)) as node:
        await wait_until_ready(node.app)
        async with serve_provider(node) as provider, launch_chromium() as browser, new_tab(browser) as tab:
            provider.claims["email"] = "boss@example.com"
            await tab.page.goto(f"{node.url}/#/settings")
            await tab.wait_for_text("Sign in with your account")
            await tab.click("Sign in with your account")
            await wait_until(lambda: bool(node.app.access.uses), "the browser is back", 120)
            await tab.wait_for_text("Revision 1 is in use on 1 of 1 node")
            await tab.wait_for_text("5 minutes")
            await tab.wait_for_text("Client secret: ***")
            await tab.page.locator('[data-key="access.oidc"]').get_by_text("Edit").click()
            assert await tab.page.get_by_label("Client secret").input_value() == "***"
            await tab.click("Save")
            await tab.wait_for_text("Nothing was changed.")
            await tab.page.locator('[data-key="limits.concurrency"]').get_by_text("Edit").click()
            await tab.page.get_by_label("Value").fill("3")
            await tab.page.get_by_label("Undo after").fill("1h")
            await tab.take_picture("setting-light")
            await tab.check_accessibility()
            await tab.click("Save")
            await tab.wait_for_text("Shards per node: Not set → 3, until")
            await tab.page.locator('[data-key="limits.concurrency"]').get_by_text("oidc.boss@example.com").wait_for()
            assert node.app.core.executor.concurrency == 3
            await tab.visit("#/")
            await tab.wait_for_text("has set Shards per node to 3. That ends in")
            await tab.visit("#/settings/history")
            await tab.click("Roll back to this")
            await tab.wait_for_text("Shards per node: 3 → Not set")
            await tab.click("Roll back")
            await tab.visit("#/settings")
            await tab.wait_for_text("Revision 3 is in use")
            assert node.app.core.executor.concurrency == node.app.config.resources.concurrency
            await add_rule(tab)
            await tab.visit("#/settings/backup")
            await tab.click("Drill now")
            await tab.page.locator("td time").wait_for()
            await tab.visit("#/settings/tokens")
            await tab.click("Revoke")
            await tab.click("Revoke it")
            await tab.wait_for_text("Sign in with your account")
            assert [each for each in tab.complaints if not re.search("status of 4(01|22)", each)] == []


async def add_rule(tab: BrowserTab) -> None:
    """A refused value keeps the form open."""
    await tab.page.locator('[data-key="alerts.rules.*"]').get_by_text("Add").click()
    await tab.page.get_by_label("Name", exact=True).fill("stale")
    await tab.page.get_by_label("Metric").select_option(label="lag")
    await tab.click("Save")
    await tab.wait_for_text("The setting was not changed")
    assert await tab.page.get_attribute("[aria-invalid]", "data-pointer") == "/value/above"
    await tab.page.get_by_label("Above").fill("2h")
    await tab.click("Save")
    await tab.wait_for_text("Alert rule “stale”")
