"""In a real browser: sign in at a provider, change a setting, and roll it back."""

from contextlib import closing
from pathlib import Path

import pytest

from tests.node.provider import provider_of
from tests.node.running import RunningNode, ready
from tests.node.transport.kit import until
from tests.page.browser import COMMAND, browser


@pytest.mark.skipif(COMMAND is None, reason="needs Chromium")
async def test_an_admin_signs_in_and_changes_a_setting(tmp_path: Path) -> None:
    with closing(RunningNode(tmp_path)) as node:
        await ready(node.app)
        async with provider_of(node) as provider, browser(tmp_path / "browser") as tab:
            provider.claims["email"] = "boss@example.com"
            await tab.do("Page.navigate", url=f"{node.url}/#/settings")
            await tab.sees("Sign in with your account", 60)
            await tab.click("Sign in with your account")
            await until(lambda: bool(node.app.access.uses), "the browser is back")
            await tab.sees("Revision 1 is in use on 1 of 1 node")
            for name, text in (("key", "limits.concurrency"), ("value", "3")):
                await tab.evaluate(f"document.querySelector('#setting [name={name}]').value = {text!r}")
            await tab.click("Save")
            await tab.sees("oidc.boss@example.com")
            assert node.app.core.executor.concurrency == 3
            await tab.click("Roll back to this")
            await tab.sees("limits.concurrency: 3 → not set")
            await tab.click("Go back")
            await tab.sees("Revision 3 is in use")
            assert node.app.core.executor.concurrency == 64
            assert [each for each in tab.complaints if "status of 401" not in each] == []
