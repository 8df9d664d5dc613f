"""In a real browser: the controls for many tasks do what they say, and the page admits what it does not know."""

import signal
import time
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from msgspec.json import encode

from tests.page.browser import NEEDS_BROWSER, launch_chromium, new_tab
from tests.scenarios.mesh import LAN_SETUP, Mesh
from tests.support.live_batches import open_shop

pytestmark = [NEEDS_BROWSER, pytest.mark.costly]

IDLE_TASK = {"schedule": "0 6 29 2 *", "source": {"plugin": "bench"}, "sink": {"plugin": "discard"}}


async def test_an_undo_resumes_only_what_the_pause_has_paused(tmp_path: Path) -> None:
    async with open_shop(tmp_path) as shop, launch_chromium() as browser, new_tab(browser) as tab:
        for name in ("idle-a", "idle-b"):
            await shop.client.submit_task({**IDLE_TASK, "name": name})
        await shop.client.control_task("idle-a", "pause")
        await tab.sign_in(shop.url, shop.client)
        await tab.visit("#/tasks?name=idle-*")

        for is_marked in (False, True):
            await tab.page.get_by_label("Mark all").set_checked(is_marked)
            await tab.wait_for_text("2 marked:" if is_marked else "All 2:")
            await tab.click("Pause")
            if not is_marked:
                await tab.click("Pause all matching tasks")
            await tab.wait_for_text("1 task paused.")
            await tab.click("Undo: resume")
            await tab.page.locator(".message", has_text="1 task resumed.").get_by_label("Close this message").click()
            states = [(await shop.client.get_task(name)).state for name in ("idle-a", "idle-b")]
            assert states == ["paused", "scheduled"]

        await tab.visit("#/tasks/idle-b")
        await tab.click("Slow down")
        await tab.page.fill("dialog input", "3/s")
        await tab.click("Set the rate")
        await tab.wait_for_text("1 task set to 3/s.")
        await shop.client.update_task("idle-b", {"limits": {"rate": 1}})
        await tab.click("Undo the rate")
        await tab.wait_for_text("The rate has been changed meanwhile.")
        assert (await shop.client.get_task("idle-b")).spec["limits"]["rate"] == 1

        await tab.page.evaluate("import('/page/act.js').then(({ control }) => control('run', ['idle-a']))")
        await tab.wait_for_text("1 task is paused, so the run waits until you resume.")
        assert tab.complaints == []


async def test_a_cancelled_batch_says_so_and_is_not_retried_unasked(tmp_path: Path) -> None:
    async with open_shop(tmp_path) as shop, launch_chromium() as browser, new_tab(browser) as tab:
        await tab.sign_in(shop.url, shop.client)
        await tab.visit("#/batches/slow?tenant=sales")
        await tab.click("Slow down")
        await tab.wait_for_text("Ask an admin of the mesh to set rates.sales:shop")
        await tab.click("Close")
        await tab.click("Cancel")
        await tab.click("Cancel the batch")
        batch = await shop.client.wait_for_batch("slow")
        assert (batch.state, batch.outcome) == ("finished", "cancelled")
        await tab.page.locator("dl .state", has_text="cancelled").wait_for()
        assert "100 %" not in await tab.read_text()

        shop.broken.clear()
        await tab.visit("#/tasks")
        await tab.click("Retry")
        await tab.wait_for_text(f"Also restart {batch.tasks['cancelled']} cancelled tasks")
        await tab.check_accessibility()
        await tab.click("Retry all tasks")
        await tab.wait_for_text("3 tasks retried.")
        assert (await shop.client.get_batch("slow")).tasks == batch.tasks

        await tab.page.get_by_label("Search by name").fill("/gone/2")
        await tab.page.keyboard.press("Enter")
        await tab.click("Search URLs and descriptions")
        await tab.wait_for_text("Mark the tasks that you want to change.")
        assert [name[-7:] for name in await tab.page.locator("a.name").all_inner_texts()] == ["/gone/2"]
        assert await tab.page.get_by_label("URL or description").input_value() == "/gone/2"
        assert tab.complaints == []


async def test_a_batch_without_a_rate_key_is_slowed_down(tmp_path: Path) -> None:
    arrivals: list[float] = []

    async def answer(_: web.BaseRequest) -> web.Response:
        arrivals.append(time.monotonic())
        return web.json_response([{"id": 1}])

    async with (
        open_shop(tmp_path) as shop,
        RawTestServer(answer) as api,
        launch_chromium() as browser,
        new_tab(browser) as tab,
    ):
        task = {"source": {"plugin": "http", "url": str(api.make_url("/"))}, "sink": {"plugin": "discard"}}
        await shop.owner.control_tenant("sales", "pause")
        await shop.client.submit_bulk(b"\n".join([encode(task)] * 6), batch="fast")
        await tab.sign_in(shop.url, shop.client)
        await tab.visit("#/batches/fast?tenant=sales")
        await tab.click("Slow down")
        await tab.page.fill("dialog input", "often")
        await tab.click("Set the rate")
        await tab.page.locator("dialog input[aria-invalid] + .field-error").wait_for()
        await tab.page.fill("dialog input", "2/s")
        await tab.click("Set the rate")
        await tab.wait_for_text("6 tasks now share 2/s.")

        await shop.owner.control_tenant("sales", "resume")
        assert (await shop.client.wait_for_batch("fast")).tasks == {"succeeded": 6}
        assert max(sum(0 <= other - first < 1 for other in arrivals) for first in arrivals) < 6


@pytest.mark.processes
async def test_the_page_reports_a_frozen_node_and_a_lost_answer(tmp_path: Path) -> None:
    async with (
        Mesh(tmp_path, ["a"], place=lambda _: LAN_SETUP) as mesh,
        mesh.nodes[0].open_client() as client,
        launch_chromium() as browser,
        new_tab(browser) as tab,
    ):
        await client.submit_task({**IDLE_TASK, "name": "idle"})
        await tab.sign_in(mesh.nodes[0].url, client)
        await tab.visit("#/tasks/idle")

        async def lose_answer(route) -> None:
            if route.request.method != "GET":
                await route.fetch()
                await route.abort()
            else:
                await route.continue_()

        await tab.page.route("**/v1/tasks/*", lose_answer)
        await tab.click("Slow down")
        await tab.page.fill("dialog input", "100/s")
        await tab.click("Set the rate")
        await tab.wait_for_text("It is not known whether this was saved.")
        assert (await client.get_task("idle")).spec["limits"]["rate"] == 100
        await tab.click("Go back")
        await tab.page.unroute_all(behavior="wait")

        mesh.nodes[0].send_signal(signal.SIGSTOP)
        try:
            await tab.wait_for_text("This node has not answered yet.")
            await tab.wait_for_text("No connection")
        finally:
            mesh.nodes[0].send_signal(signal.SIGCONT)
        await tab.page.locator('[data-key="outage"]').wait_for(state="detached")
