"""A tenant watches and steers its batches on the page."""

from pathlib import Path

import pytest

from tests.node.running import wait_for_task
from tests.page.browser import NEEDS_BROWSER, launch_chromium, new_tab
from tests.support.expired_tokens import COMMAND, expire_token, open_api
from tests.support.live_batches import open_shop
from tests.support.page_tasks import RARE_SCHEDULE
from tests.support.paged_api_tenant import MISLABELLED, open_tenant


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


@pytest.mark.costly
async def test_the_list_of_tables_leaves_out_the_tasks_of_batches(tmp_path: Path) -> None:
    async with open_shop(tmp_path) as shop:
        task = await shop.client.submit_task({"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}})
        page = await shop.client.list_streams()
        assert [(stream.task, stream.task_label) for stream in page.items] == [(task.id, "bench")]
        assert sum(page.tones.values()) == 1


@pytest.mark.costly
async def test_a_group_of_failures_quotes_the_error_of_its_first_task(tmp_path: Path) -> None:
    async with open_shop(tmp_path) as shop:
        for task in (await shop.client.list_tasks(batch="items", error="404")).items:
            await shop.client.control_task(task.id, "retry")
            await wait_for_task(shop.client, task.id)
            group = (await shop.client.summarize_failures()).groups[0]
            assert f"{task.label}:" in group.summary
            assert next(iter(group.tasks)) == task.id
            assert group.labels[task.id] == task.label


@NEEDS_BROWSER
@pytest.mark.costly
async def test_a_task_without_a_name_is_shown_by_what_it_fetches(tmp_path: Path) -> None:
    async with open_shop(tmp_path) as shop, launch_chromium() as browser, new_tab(browser) as tab:
        await shop.owner.change_settings({"alerts.wait": 0})
        failed = (await shop.client.list_tasks(batch="items", state=["failed"])).items[0]
        source = {"plugin": "http", "url": failed.spec["source"]["url"] + "/scheduled"}
        task = await shop.client.submit_task({"source": source, "sink": {"plugin": "discard"}, **RARE_SCHEDULE})

        await tab.sign_in(shop.url, shop.client)
        await tab.page.locator(".problem a.name", has_text=failed.label).wait_for()
        for view, shown in (("alerts", failed), ("tables", task), ("mesh", task), (f"tasks/{task.id}/log", task)):
            await tab.visit(f"#/{view}")
            await tab.wait_for_text(shown.label)
            assert shown.id not in await tab.read_text(), view
        assert tab.complaints == []


@NEEDS_BROWSER
async def test_a_batch_shows_rejected_rows_and_warnings(tmp_path: Path, postgresql: str) -> None:
    async with open_tenant(tmp_path, postgresql) as tenant, launch_chromium() as browser, new_tab(browser) as tab:
        await tenant.run_batch("items", [{"url": "bad/1"}, {"url": MISLABELLED}])
        await tab.sign_in(tenant.apps[0].url, tenant.client)
        await tab.wait_for_text("2 rows rejected (and 2 other causes)")

        await tab.click("items")
        for text in ("Rejected rows and warnings by cause", "1 row rejected", "1 warning", "as it declares"):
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
