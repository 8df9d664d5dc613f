"""A tenant watches and steers its batches on the page."""

from pathlib import Path

import pytest

from tests.page.browser import NEEDS_BROWSER, launch_chromium, new_tab
from tests.support.expired_tokens import COMMAND, expire_token, open_api
from tests.support.live_batches import open_shop
from tests.support.paged_api_tenant import open_tenant


@NEEDS_BROWSER
@pytest.mark.costly
async def test_a_batch_is_watched_paused_and_retried_by_cause(tmp_path: Path) -> None:
    async with open_shop(tmp_path) as shop, launch_chromium() as browser, new_tab(browser) as tab:
        await tab.sign_in(shop.url, shop.client)
        for text in ("4 of 4", "2 failed (and 1 other cause)", "sales:shop", "of 0.01 requests/s"):
            await tab.wait_for_text(text)
        await tab.take_picture("batches")
        await tab.check_phone_width()

        await tab.click("Pause")
        await tab.wait_for_text("tasks paused.")
        assert (await shop.client.get_batch("slow")).tasks["paused"] >= 30

        await tab.click("All batches")
        await tab.wait_for_text("The unfinished ones first")
        await tab.click("items")
        await tab.wait_for_text("Failures by cause")
        await tab.wait_for_text("/good")
        await tab.take_picture("batch")
        await tab.check_accessibility()
        await tab.check_phone_width()

        await tab.click("List them")
        await tab.page.locator("a.name", has_text="/good").wait_for(state="detached")
        assert await tab.page.locator("td.col-name a").count() == 2

        shop.broken.clear()
        await tab.click("Retry 2")
        await tab.wait_for_text("2 tasks retried.")
        assert (await shop.client.wait_for_batch("items")).tasks == {"succeeded": 3, "failed": 1}
        assert tab.complaints == []


@NEEDS_BROWSER
async def test_a_batch_shows_rejected_rows_and_warnings(tmp_path: Path, postgresql: str) -> None:
    async with open_tenant(tmp_path, postgresql) as tenant, launch_chromium() as browser, new_tab(browser) as tab:
        await tenant.run_batch("items", [{"url": "bad/1"}, {"url": "plain?page=1"}])
        await tab.sign_in(tenant.apps[0].url, tenant.client)
        await tab.wait_for_text("2 rows rejected (and 2 other causes)")

        await tab.click("items")
        for text in ("Rejected rows and warnings by cause", "1 row rejected", "1 warning", "rows may be missing"):
            await tab.wait_for_text(text)
        await tab.check_accessibility()
        await tab.check_phone_width()
        assert tab.complaints == []


@NEEDS_BROWSER
@pytest.mark.slow
async def test_an_outage_is_shown_with_its_remedy(tmp_path: Path) -> None:
    async with open_api(tmp_path) as api, launch_chromium() as browser, new_tab(browser) as tab:
        await expire_token(api)
        await tab.sign_in(api.app.url, api.client)
        for text in ("waiting: The source shop refuses the login since", COMMAND):
            await tab.wait_for_text(text)
        await tab.take_picture("outage-overview")

        await tab.click("items")
        for text in ("Outages", COMMAND):
            await tab.wait_for_text(text)
        await tab.take_picture("outage")
        await tab.check_phone_width()
        assert tab.complaints == []
