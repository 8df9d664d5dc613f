"""The web page in a real browser, over a real node whose data wants to be code."""

import asyncio
import re
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from typing import TYPE_CHECKING, Any

import pytest
import pytest_asyncio
from aiohttp import ClientSession

from collect_node import Client
from node.cli.app import run
from node.services.page.service import FILES, POLICY
from tests.node.running import RunningNode, over, ready
from tests.node.services.tenants.conftest import YEARLY, create
from tests.page.browser import BROWSER, Tab, chromium, new_tab

if TYPE_CHECKING:
    from playwright.async_api import Browser

CODE = "<img src=x onerror=document.title='hacked'>"
MISSING = f"{CODE}.csv"

pytestmark = pytest.mark.asyncio(loop_scope="module")


def spec(name: str, path: str, **more: Any) -> dict[str, Any]:
    source, sink = {"plugin": "csv", "path": path}, {"plugin": "jsonl", "path": f"out/{name}"}
    return {"name": name, "source": source, "sink": sink, **more}


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    """Its tasks: one that succeeded, two that failed for one cause, one with a record that was set aside."""
    with closing(RunningNode(tmp_path_factory.mktemp("page"))) as made:
        made.run(ready(made.app))
        made.run(fill(made))
        yield made


async def fill(node: RunningNode) -> None:
    for file in ("good.csv", MISSING, "planes-of-2013.csv"):
        (node.root / file).write_text("id,word\n1,a\n2,b\n")
    (node.root / "bad.jsonl").write_text(f'{{"n":1}}\n{CODE}\n')
    aside = {**spec("aside", ""), "source": {"plugin": "jsonl", "path": "bad.jsonl"}}
    async with Client([node.url]) as client:
        for one in (spec("good", "good.csv"), aside):
            await over(client, (await client.submit_task(one)).id)
        for name, file in (("hostile", MISSING), ("gone", "planes-of-2013.csv")):
            task = await client.submit_task(spec(name, file, schedule="0 0 1 1 *"))
            (node.root / file).unlink()
            await client.control_task(task.id, "run")
        async with asyncio.timeout(30):
            while len((await client.list_tasks(last_run="failed")).items) < 2:
                await asyncio.sleep(0.05)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser() -> AsyncIterator["Browser"]:
    async with chromium() as made:
        yield made


@pytest_asyncio.fixture(loop_scope="module")
async def tab(node: RunningNode, browser: "Browser") -> AsyncIterator[Tab]:
    """A browser that came in with the link of `collect open`. It must have nothing to complain about."""
    async with Client([node.url]) as client, new_tab(browser) as made:
        await made.sign_in(node.url, client)
        yield made
        assert await made.page.title() != "hacked"
        assert made.complaints == []


async def test_the_page_runs_no_code_but_its_own(node: RunningNode) -> None:
    async with ClientSession(node.url) as http:
        for path in ("/", *(f"/page/{name}" for name in FILES)):
            async with http.get(path) as response:
                assert response.status == 200
                assert response.headers["Content-Security-Policy"] == POLICY["Content-Security-Policy"]
                text = await response.text()
                assert not re.search(r"<script(?![^>]* src=)|<style| style=| on\w+=|https?://(?!www\.w3\.org)", text)
        async with http.get("/page/..%2fservice.py") as response:
            assert response.status == 404
    assert "unsafe" not in POLICY["Content-Security-Policy"]


@BROWSER
async def test_what_is_broken_and_why_and_run_again(node: RunningNode, tab: Tab) -> None:
    await tab.sees("All nodes work")
    await tab.visit("#/tasks?last_run=failed")
    await tab.page.get_by_role("button", name="no such file").click()
    await tab.page.get_by_role("button", name="no such file", pressed=True).wait_for()
    await tab.click("last run failed")
    await tab.page.get_by_role("button", name="last run failed", pressed=False).wait_for()
    await tab.sees("All 2:")
    await tab.visit("#/")
    await tab.sees("path …: no such file")
    for file in (MISSING, "planes-of-2013.csv"):
        (node.root / file).write_text("id,word\n1,a\n2,b\n")
    await tab.click("Retry all 2")
    await tab.sees("2 tasks retried")
    await tab.sees("Nothing has failed")


@BROWSER
async def test_tasks_are_found_marked_paused_and_resumed(node: RunningNode, tab: Tab) -> None:
    await tab.visit("#/tasks?name=*o*&sort=name")
    assert "aside" not in await tab.text()
    await tab.page.get_by_label("Mark hostile").check()
    await tab.sees("1 marked")
    await tab.click("Pause")
    await tab.sees("1 task paused")
    async with Client([node.url]) as client:
        assert (await client.get_task("hostile")).state == "paused"
        await tab.click("Undo: resume")
        await tab.sees("1 task resumed")
        assert (await client.get_task("hostile")).state == "scheduled"


@BROWSER
async def test_a_record_that_was_set_aside_is_shown_as_text_and_corrected(node: RunningNode, tab: Tab) -> None:
    await tab.visit("#/tasks/aside/errors")
    await tab.sees("Records that were set aside")
    await tab.page.click("summary")
    await tab.sees("onerror=")
    for part, text in (
        ("", "Last run"),
        ("runs", "Took"),
        ("shards", "Attempt"),
        ("log", "ended: partial"),
        ("definition", "bad.jsonl"),
    ):
        await tab.visit(f"#/tasks/aside/{part}")
        await tab.sees(text)
    await tab.click("Errors")
    await tab.sees("Records that were set aside")
    await tab.page.click("summary")
    await tab.page.fill("textarea", '{"n": 2}')
    await tab.click("Deliver the corrected record")
    await tab.sees("succeeded")


@BROWSER
async def test_a_new_task(node: RunningNode, tab: Tab) -> None:
    """By the form, where a refusal leads to the field; then as text."""
    await tab.visit("#/new")
    await tab.sees("Write it as text instead")
    await tab.fill("/source/path", "good.csv")
    await tab.fill("/name", "by-form")
    await tab.click("Submit")
    await tab.sees("sink.path: is missing")
    assert await tab.page.get_attribute("[aria-invalid]", "data-pointer") == "/sink/path"
    tab.complaints.clear()  # the browser notes the refusal
    await tab.fill("/sink/path", "out/by-form")
    await tab.click("Try")
    await tab.sees("1\ta\n2\tb")
    await tab.click("Check")
    await tab.sees("A submit creates it")
    await tab.sees(f"It writes to csv {node.root}/out/by-form")
    await tab.click("Submit")
    await tab.sees("Last run")
    await tab.visit("#/new")
    await tab.sees("Write it as text instead")
    await tab.click("Write it as text instead")
    text = 'name = "by-text"\nsource = {plugin = "csv", path = "good.csv"}\nsink = {plugin = "csv", path = "out/t"}'
    await tab.page.fill("textarea", text)
    await tab.click("Submit")
    await tab.sees("Last run")
    async with Client([node.url]) as client:
        made = [await over(client, name) for name in ("by-form", "by-text")]
    assert [task.run and task.run.records.written for task in made] == [2, 2]


@BROWSER
async def test_a_tenant_gets_no_refusal(node: RunningNode, tab: Tab) -> None:
    assert await asyncio.to_thread(run, ["tenant", "create", "north", "--url", node.url]) == 0
    async with Client([node.url]) as client:
        token = await client.create_access_token("north", role="viewer", tenant="north")
    async with Client([node.url], token.token) as north:
        code = (await north.create_session_code()).code
    await tab.page.goto("about:blank")
    await tab.page.goto(f"{node.url}/#code={code}")
    await tab.sees("There are no tasks yet")
    await tab.click("Alerts")
    await tab.sees("No alert is open")


@BROWSER
async def test_signing_out(tab: Tab) -> None:
    await tab.click("Sign out")
    await tab.sees("collect token api")
    assert "Tasks" not in await tab.text()
    tab.complaints.clear()  # the browser notes that the node then refuses the page


@BROWSER
async def test_a_tenant_can_open_every_view_that_it_is_offered(node: RunningNode, browser: "Browser") -> None:
    async with (
        Client([node.url]) as owner,
        Client([node.url], await create(owner, "sales")) as client,
        new_tab(browser) as tab,
    ):
        task = await client.submit_task({**YEARLY, "name": "leads"})
        await tab.sign_in(node.url, client)
        await tab.sees("Nothing has failed")
        views = await tab.page.evaluate("[...document.querySelectorAll('#top nav a')].map((link) => link.hash)")
        for view in (*views[1:], f"#/tasks/{task.id}"):
            await tab.visit(view)
            assert not re.search("hostile|Drain|NaN|undefined", await tab.text()), view
        await tab.sees("leads")
        assert tab.complaints == []
        await client.delete_task(task.id)
