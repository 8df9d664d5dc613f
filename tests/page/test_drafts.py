"""In a real browser: the wizard and the editor lose nothing that was typed, and offer only what can work."""

from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from collect_node import AsyncClient
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.page.browser import NEEDS_BROWSER, BrowserTab, launch_chromium, new_tab
from tests.support.page_tasks import make_spec

pytestmark = [NEEDS_BROWSER, pytest.mark.costly]

SECRET = "s3cr3tT0kenOfTheUser1234"
TASK_FILE = f"""name = "typed"  # a remark that stays
[source]
plugin = "http"
url = "https://me:{SECRET}@api.example.org/orders?page=2&api_key={SECRET}"
headers = {{Authorization = "Bearer {SECRET}", Accept = "text/csv"}}
[sink]
plugin = "webhook"
url = "https://hooks.example.org/services/{SECRET}"
"""


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[RunningNode]:
    with closing(RunningNode(tmp_path, settings={"network.allow": "127.0.0.0/8"})) as started:
        await wait_until_ready(started.app)
        (started.root / "good.csv").write_text("id,word\n1,a\n2,b\n")
        yield started


@pytest.fixture
async def client(node: RunningNode) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([node.url]) as opened:
        yield opened


@pytest.fixture
async def tab(node: RunningNode, client: AsyncClient) -> AsyncIterator[BrowserTab]:
    async with launch_chromium() as browser, new_tab(browser) as opened:
        await opened.sign_in(node.url, client)
        await opened.visit("#/new")
        yield opened
        assert [each for each in opened.complaints if "status of 4" not in each] == []


async def choose(tab: BrowserTab, title: str) -> None:
    await tab.page.locator(".gallery button", has=tab.page.get_by_text(title, exact=True)).click()


async def reload(tab: BrowserTab) -> None:
    await tab.page.reload()
    await tab.page.locator(".wizard").wait_for()
    assert SECRET not in await tab.page.evaluate("JSON.stringify([{ ...sessionStorage }, { ...localStorage }])")


async def type_task_file(tab: BrowserTab, text: str, *, parses: bool = True) -> None:
    await tab.page.fill("textarea", text)
    await tab.page.locator(f'[data-kept="{str(parses).lower()}"]').wait_for()


async def read_task_file(tab: BrowserTab) -> str:
    await tab.page.wait_for_function("() => document.querySelector('textarea')?.value")
    return await tab.page.input_value("textarea")


async def test_a_reload_keeps_unfinished_steps_without_their_credentials(tab: BrowserTab) -> None:
    field = tab.page.get_by_label
    await choose(tab, "HTTP API")
    await field("Base URL").fill("https://api.example.org/v1")
    select = await field("Authentication").element_handle()
    await field("Connection name").click()
    assert await select.evaluate("(select) => select.isConnected"), "a click on it would have been lost"
    await field("Authentication").select_option(label="API key in a header")
    await field("Name", exact=True).fill("X-Shop")
    await field("Key", exact=True).fill(SECRET)
    await field("Path", exact=True).fill(f"orders?status=paid&access_token={SECRET}")
    await reload(tab)
    labels = ("Base URL", "Name", "Key", "Path")
    values = [await field(label, exact=True).input_value() for label in labels]
    assert values == ["https://api.example.org/v1", "X-Shop", "", "orders?status=paid&access_token="]

    await tab.click("Change source")
    await choose(tab, "CSV")
    await tab.fill("/source/path", "good.csv")
    await tab.click("Test and continue")
    await choose(tab, "Parquet")
    await tab.fill("/sink/path", "my/own/folder")
    await reload(tab)
    assert await tab.page.input_value('[data-pointer="/sink/path"]') == "my/own/folder"

    await tab.click("Start over")
    await tab.click("Keep it")
    assert await tab.page.input_value('[data-pointer="/sink/path"]') == "my/own/folder"
    await tab.click("Start over")
    await tab.page.locator("dialog .danger").click()
    await tab.wait_for_text("Where is the data?")


async def test_an_edited_task_file_is_kept_without_its_credentials(tab: BrowserTab) -> None:
    await tab.click("Edit as TOML")
    await type_task_file(tab, TASK_FILE)
    await tab.click("Back")
    await choose(tab, "CSV")
    await tab.wait_for_text("You have edited the task file.")
    await tab.click("Edit as TOML")
    assert await read_task_file(tab) == TASK_FILE
    await reload(tab)
    kept = await read_task_file(tab)
    assert kept == TASK_FILE.replace(f"me:{SECRET}@", "").replace(f"Bearer {SECRET}", "").replace(
        f"services/{SECRET}", ""
    ).replace(SECRET, "")
    await tab.wait_for_text("without its passwords and tokens. Check it")

    await type_task_file(tab, f'{kept}password = "{SECRET}', parses=False)
    await reload(tab)
    assert await read_task_file(tab) == kept

    for spelling in (f'password = """\n{SECRET}"""', f'"pass\\u0077ord" = "{SECRET}"', f'params.key = "{SECRET}"'):
        await type_task_file(tab, f'[source]\nplugin = "http"\n{spelling}\n')
        await reload(tab)
        assert 'plugin = "http"' in await read_task_file(tab)


@pytest.mark.parametrize("secret", [SECRET, "hunter2"])
async def test_credentials_are_blanked_and_similar_text_is_not(tab: BrowserTab, secret: str) -> None:
    async def blank(text: str) -> str:
        return await tab.page.evaluate(
            "async (text) => (await import('/page/draft-storage.js')).blankTaskFile(text)", text
        )

    addresses = [f"https://h/x?{name}={secret}" for name in ("auth[token]", "passcode", "pw", "appid", "api%5Fkey")]
    addresses += [f"me:{secret}@h:1", f"curl -H 'Authorization: Bearer {secret}'", f"host=h password={secret}"]
    lines = [f'url = "{address}"' for address in addresses] + [
        f'headers = {{DD-APPLICATION-KEY = "{secret}", X-Session = "{secret}"}}',
        f'command = ["tool", "--password", "{secret}", "-u", "me:{secret}"]',
        f'plugin = "webhook"\nurl = "https://h/services/T0/{secret}"',
        f'path = "a"  # old password: {secret}',
        f'params = {{anything = "{SECRET}"}}',
    ]
    for line in lines:
        kept = await blank(f"# stays\n[source]\n{line}\n")
        assert (secret in kept, SECRET in kept, "# stays" in kept) == (False, False, True), line

    harmless = """[source]
url = "https://h:8443/orders?key=name&since=2024-01-01T00:00:00Z&page_token={cursor}"
query = "SELECT * FROM users WHERE password = 'x' AND token=5"
body = {key = "colour"}
password = {secret = "SHOP_PASSWORD_2024_A1"}
[[transform]]
where = "token = 'BTC'"
rename = {token = "symbol"}
[sink]
key = ["id"]
"""
    assert await blank(harmless) == harmless


async def test_a_key_is_offered_and_the_last_step_tells_the_truth(tab: BrowserTab, client: AsyncClient) -> None:
    async def answer(_: web.BaseRequest) -> web.Response:
        return web.json_response([{"id": 1}, {"id": 2}], status=status)

    status = 200
    async with RawTestServer(answer) as api:
        await choose(tab, "HTTP API")
        await tab.page.get_by_label("Base URL").fill(str(api.make_url("/")))
        await tab.click("Test and continue")
        await choose(tab, "SQLite")
        await tab.click("Test and continue")
        offer = tab.page.get_by_label("Update rows by id")
        assert not await offer.is_checked()
        await offer.check()
        await tab.check_accessibility()
        await tab.click("Continue")
        await tab.page.get_by_label("On a schedule").check()
        await tab.wait_for_text("Deleted rows will stay in the copy.")

        await tab.page.locator(".steps a", has_text="Sink").click()
        await tab.page.get_by_label("Key", exact=True).fill("")
        await tab.page.locator("summary", has_text="More options").click()
        await tab.page.get_by_label("Write mode").select_option(label="append")
        status = 404
        await tab.click("Test and continue")
        await tab.wait_for_text("The rows could not be read.")
        await tab.click("Continue")
        await tab.wait_for_text("so rows will repeat.")
        await tab.click("Start the task")
        await tab.wait_for_text("Start although the preview has failed?")
        await tab.click("Go back")
    assert (await client.list_tasks()).items == []


async def test_a_folder_of_another_task_is_refused_and_edits_are_not_lost(tab: BrowserTab, client: AsyncClient) -> None:
    await wait_for_task(client, (await client.submit_task(make_spec("first", "good.csv"))).id)
    await choose(tab, "CSV")
    await tab.fill("/source/path", "good.csv")
    await tab.click("Test and continue")
    await choose(tab, "JSON Lines")
    await tab.fill("/sink/path", "out/first")
    await tab.click("Test and continue")
    await tab.wait_for_text("The folder out/first belongs to the task first. Choose another folder")
    await tab.fill("/sink/path", "out/second")
    await tab.click("Test and continue")

    await tab.page.get_by_label("Filter").fill("nothing = 1")
    await tab.page.keyboard.press("Enter")
    await tab.wait_for_text("The rows could not be read.")
    await tab.page.get_by_label("Filter").fill("id = 1")
    await tab.page.get_by_role("button", name="Continue").click(delay=400)  # leaving the field reads the rows again
    await tab.wait_for_text("When should it run?")

    await tab.visit("#/tasks/first/edit")
    await tab.fill("/priority", "7")
    await tab.click("Leave without saving")
    await tab.click("Continue editing")
    assert await tab.page.input_value('[data-pointer="/priority"]') == "7"
    await tab.page.go_back()
    await tab.click("Discard the changes")
    await tab.page.locator("form.editor").wait_for(state="detached")
