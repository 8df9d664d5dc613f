"""The web page in a real browser, over a real node whose data contains cross-site scripting payloads."""

import asyncio
import re
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from typing import TYPE_CHECKING

import pytest
import pytest_asyncio
from aiohttp import ClientSession

from collect_node import AsyncClient
from node.commands.cli.app import run_command
from node.services.page.assets import FILES
from node.services.page.service import SECURITY_HEADERS
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.node.services.tenants.conftest import YEARLY_TASK, create_tenant
from tests.page.browser import NEEDS_BROWSER, BrowserTab, launch_chromium, new_tab
from tests.support.hostile_text import XSS_PAYLOAD
from tests.support.page_tasks import make_spec
from tests.support.waiting import HANG_TIMEOUT

if TYPE_CHECKING:
    from playwright.async_api import Browser

HOSTILE_FILE_NAME = f"{XSS_PAYLOAD}.csv"

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    """Its tasks: one that succeeded, two that failed for one cause, one with a record that was set aside."""
    with closing(RunningNode(tmp_path_factory.mktemp("page"))) as new_node:
        new_node.run(wait_until_ready(new_node.app))
        new_node.run(create_example_tasks(new_node))
        yield new_node


async def create_example_tasks(node: RunningNode) -> None:
    for file in ("good.csv", HOSTILE_FILE_NAME, "planes-of-2013.csv"):
        (node.root / file).write_text("id,word\n1,a\n2,b\n")
    (node.root / "bad.jsonl").write_text(f'{{"n":1}}\n{XSS_PAYLOAD}\n')
    aside = {**make_spec("aside", ""), "source": {"plugin": "jsonl", "path": "bad.jsonl"}}
    async with AsyncClient([node.url]) as client:
        for task_spec in (make_spec("good", "good.csv"), aside):
            await wait_for_task(client, (await client.submit_task(task_spec)).id)
        # The hostile one fails last, so that the summary of their cause quotes it.
        for name, file in (("gone", "planes-of-2013.csv"), ("hostile", HOSTILE_FILE_NAME)):
            task = await client.submit_task(make_spec(name, file, schedule="0 0 1 1 *"))
            (node.root / file).unlink()
            await client.control_task(task.id, "run")
            async with asyncio.timeout(HANG_TIMEOUT):
                while not (await client.list_tasks(name=name, last_run="failed")).items:
                    await asyncio.sleep(0.05)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser() -> AsyncIterator["Browser"]:
    async with launch_chromium() as launched:
        yield launched


@pytest_asyncio.fixture(loop_scope="module")
async def tab(node: RunningNode, browser: "Browser") -> AsyncIterator[BrowserTab]:
    """A browser that came in with the link of `collect open`. It must have nothing to complain about."""
    async with AsyncClient([node.url]) as client, new_tab(browser) as signed_in:
        await signed_in.sign_in(node.url, client)
        yield signed_in
        assert await signed_in.page.title() != "hacked"
        await signed_in.check_accessibility()
        assert signed_in.complaints == []


@pytest.mark.core
async def test_the_page_runs_no_code_but_its_own(node: RunningNode) -> None:
    async with ClientSession(node.url) as http:
        for path in ("/", *(f"/page/{name}" for name in FILES)):
            async with http.get(path) as response:
                assert response.status == 200
                assert response.headers["Content-Security-Policy"] == SECURITY_HEADERS["Content-Security-Policy"]
                text = await response.text()
                assert not re.search(r"<script(?![^>]* src=)|<style| style=| on\w+=", text)
                hosts = re.findall(r"https?://([^/\s'\"`]+)", text)  # forms show example addresses
                assert all(host == "www.w3.org" or host.endswith(".example.org") for host in hosts)
        async with http.get("/page/..%2fservice.py") as response:
            assert response.status == 404
    assert "unsafe" not in SECURITY_HEADERS["Content-Security-Policy"]


@pytest.mark.core
async def test_a_file_of_the_page_is_compressed_and_sent_only_once(node: RunningNode) -> None:
    async with ClientSession(node.url) as http:
        async with http.get("/page/app.js", headers={"Accept-Encoding": "identity"}) as plain:
            assert "Content-Encoding" not in plain.headers
            text = await plain.text()
        async with http.get("/page/app.js") as compressed:
            assert compressed.headers["Content-Encoding"] == "gzip"
            assert await compressed.text() == text

        known = {"If-None-Match": compressed.headers["ETag"]}
        async with http.get("/page/app.js", headers=known) as same, http.get("/page/api.js", headers=known) as other:
            assert (same.status, other.status) == (304, 200)


@NEEDS_BROWSER
async def test_failed_tasks_are_grouped_by_cause_and_retried(node: RunningNode, tab: BrowserTab) -> None:
    await tab.wait_for_text("2 tasks are failing")  # once the node has noticed the failed tasks
    await tab.visit("#/tasks?last_run=failed")
    await tab.page.get_by_role("button", name="no such file").click()
    await tab.page.get_by_role("button", name="no such file", pressed=True).wait_for()
    await tab.click("last run failed")
    await tab.page.get_by_role("button", name="last run failed", pressed=False).wait_for()
    await tab.wait_for_text("All 2:")
    await tab.visit("#/")
    await tab.wait_for_text(f"path {HOSTILE_FILE_NAME!r}: no such file (and similar)")
    for file in (HOSTILE_FILE_NAME, "planes-of-2013.csv"):
        (node.root / file).write_text("id,word\n1,a\n2,b\n")
    await tab.click("Retry all 2")
    await tab.wait_for_text("2 tasks retried")
    await tab.page.locator("a.check", has_text="Failing").wait_for(state="detached")


@NEEDS_BROWSER
async def test_tasks_are_found_marked_paused_and_resumed(node: RunningNode, tab: BrowserTab) -> None:
    await tab.visit("#/tasks?name=*o*&sort=name")
    assert "aside" not in await tab.read_text()
    await tab.page.get_by_label("Mark hostile").check()
    await tab.wait_for_text("1 marked")
    await tab.click("Pause")
    await tab.wait_for_text("1 task paused")
    async with AsyncClient([node.url]) as client:
        assert (await client.get_task("hostile")).state == "paused"
        await tab.click("Undo: resume")
        await tab.wait_for_text("1 task resumed")
        assert (await client.get_task("hostile")).state == "scheduled"


@pytest.mark.core
@NEEDS_BROWSER
async def test_a_record_that_was_set_aside_is_shown_as_text_and_corrected(node: RunningNode, tab: BrowserTab) -> None:
    await tab.visit("#/tasks/aside/dead-letters")
    await tab.wait_for_text("onerror=")
    for part, text in (
        ("", "Last run"),
        ("runs", "Duration"),
        ("log", "ended: partial"),
        ("runs", "Timeline"),
        ("definition", "bad.jsonl"),
    ):
        await tab.visit(f"#/tasks/aside/{part}")
        await tab.wait_for_text(text)
    await tab.visit("#/dead-letters")
    await tab.click("Correct")
    await tab.page.fill("textarea", '{"n": 2}')
    await tab.click("Replay the corrected row")
    await tab.wait_for_text("No dead letters")
    await tab.visit("#/tasks/aside")
    await tab.wait_for_text("succeeded")


@pytest.mark.core
@NEEDS_BROWSER
async def test_a_task_is_submitted_by_form_and_as_text(node: RunningNode, tab: BrowserTab) -> None:
    """By the form, where a refusal leads to the field; then as text."""
    await tab.visit("#/new")
    await tab.page.get_by_role("button", name="CSV").click()
    await tab.wait_for_text(f"The folder of this node is {node.root}.")
    await tab.fill("/source/path", f"{node.root}/good.csv")
    await tab.click("Test and continue")
    await tab.page.get_by_role("button", name="CSV").click()
    await tab.fill("/sink/path", "../by-form")
    await tab.click("Test and continue")
    assert "Lies outside its root" in await tab.page.inner_text("[aria-invalid] + .field-error")
    assert await tab.page.get_attribute("[aria-invalid]", "data-pointer") == "/sink/path"
    await tab.fill("/sink/path", "out/by-form")
    await tab.click("Test and continue")
    await tab.wait_for_text("1\t1\ta\n2\t2\tb")
    # The browser notes the refusal, and that the new folder has no file that names an owner.
    assert ["status of 422" in complaint for complaint in tab.complaints] == [True, True]
    tab.complaints.clear()
    await tab.wait_for_text(f"Sink: csv {node.root}/out/by-form")
    await tab.click("Continue")
    await tab.fill("/name", "by-form")
    await tab.click("Start the task")
    await tab.page.wait_for_url("**/#/tasks/*")
    await tab.visit("#/new")
    await tab.click("Edit as TOML")
    text = 'name = "by-text"\nsource = {plugin = "csv", path = "good.csv"}\nsink = {plugin = "csv", path = "out/t"}'
    await tab.page.fill("textarea", text)
    await tab.click("Check and preview")
    await tab.wait_for_text("The task is valid")
    await tab.wait_for_text("1\ta\n2\tb")
    await tab.click("Start the task")
    await tab.page.wait_for_url("**/#/tasks/*")
    async with AsyncClient([node.url]) as client:
        tasks = [await wait_for_task(client, name) for name in ("by-form", "by-text")]
    assert [task.run and task.run.records.written for task in tasks] == [2, 2]


@pytest.mark.core
@NEEDS_BROWSER
async def test_a_tenant_gets_no_refusal(node: RunningNode, tab: BrowserTab) -> None:
    assert await asyncio.to_thread(run_command, ["tenant", "create", "north", "--url", node.url]) == 0
    async with AsyncClient([node.url]) as client:
        token = await client.create_access_token("north", role="viewer", tenant="north")
    async with AsyncClient([node.url], token.token) as north:
        code = (await north.create_session_code()).code
    await tab.page.goto("about:blank")
    await tab.page.goto(f"{node.url}/#code={code}")
    await tab.wait_for_text("There are no tasks yet")
    await tab.click("Alerts")
    await tab.wait_for_text("No alert is open")


@pytest.mark.core
@NEEDS_BROWSER
async def test_signing_out_hides_the_views(tab: BrowserTab) -> None:
    await tab.click("Sign out")
    await tab.wait_for_text("collect token api")
    assert "Tasks" not in await tab.read_text()
    tab.complaints.clear()  # the browser notes that the node then refuses the page


@pytest.mark.core
@NEEDS_BROWSER
async def test_a_tenant_can_open_every_view_that_it_is_offered(node: RunningNode, browser: "Browser") -> None:
    async with (
        AsyncClient([node.url]) as owner,
        AsyncClient([node.url], await create_tenant(owner, "sales")) as client,
        new_tab(browser) as tab,
    ):
        task = await client.submit_task({**YEARLY_TASK, "name": "leads"})
        await tab.sign_in(node.url, client)
        await tab.wait_for_text("Differ from source")
        views = await tab.page.evaluate(
            "[...document.querySelectorAll('#top nav [href^=\"#\"]')].map((link) => link.hash)"
        )
        for view in (*views[1:], f"#/tasks/{task.id}"):
            await tab.visit(view)
            assert not re.search("hostile|Drain|NaN|undefined", await tab.read_text()), view
        await tab.wait_for_text("leads")
        assert tab.complaints == []
        await client.delete_task(task.id, yes=True)
