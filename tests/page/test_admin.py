"""What an admin does in a real browser: settings, receivers, silences, tokens, the audit log and sessions."""

from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import pytest_asyncio
from aiohttp import web
from aiohttp.test_utils import TestServer

from collect_node import AsyncClient, ProblemError
from collect_node.schema.cluster import SettingValue
from tests.node.provider import RULES, run_real_provider
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.node.services.tenants.conftest import SMALL_TASK, create_tenant
from tests.page.browser import NEEDS_BROWSER, BrowserTab, launch_chromium, new_tab
from tests.scenarios.mesh import wait_until

if TYPE_CHECKING:
    from playwright.async_api import Browser, Route

pytestmark = [NEEDS_BROWSER, pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with closing(RunningNode(tmp_path_factory.mktemp("admin"))) as new_node:
        new_node.run(wait_until_ready(new_node.app))
        yield new_node


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser() -> AsyncIterator["Browser"]:
    async with launch_chromium() as launched:
        yield launched


@pytest_asyncio.fixture(loop_scope="module")
async def client(node: RunningNode) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([node.url]) as owner:
        yield owner


@pytest_asyncio.fixture(loop_scope="module")
async def tab(node: RunningNode, browser: "Browser", client: AsyncClient) -> AsyncIterator[BrowserTab]:
    """A browser that shows the settings. It may complain only about refused requests."""
    async with new_tab(browser) as signed_in:
        await signed_in.sign_in(node.url, client)
        await signed_in.visit("#/settings")
        yield signed_in
        assert [each for each in signed_in.complaints if "Failed to load resource" not in each] == []


async def press(tab: BrowserTab, key: str, label: str) -> None:
    await tab.page.locator(f'[data-key="{key}"]').get_by_role("button", name=label).click()


async def save(tab: BrowserTab) -> None:
    await tab.click("Save")
    await tab.page.locator("dialog").wait_for(state="detached")


async def undo(tab: BrowserTab) -> None:
    await tab.page.get_by_role("button", name="Undo").last.click()


async def read_setting(client: AsyncClient, key: str) -> SettingValue:
    return await client.request("GET", f"/v1/config/{key}", SettingValue)


async def read_field_error(tab: BrowserTab, label: str) -> str:
    field = tab.page.locator("dialog .field", has=tab.page.get_by_label(label, exact=True))
    return await field.locator(".field-error").inner_text()


async def test_a_time_limit_stays_and_is_shown(tab: BrowserTab, client: AsyncClient) -> None:
    key = "limits.concurrency"
    await client.change_settings({key: 2})
    first = await client.change_settings({key: 3}, expires="1h")

    async def check_limit(value: int) -> None:
        setting = await read_setting(client, key)
        assert (setting.value, bool(setting.until)) == (value, True)
        shift = datetime.fromisoformat(setting.until or "") - datetime.fromisoformat(first.until or "")
        assert 0 <= shift.total_seconds() < 30

    await tab.wait_for_text(", ends in")
    await press(tab, key, "Edit")
    await tab.page.get_by_label("Value").fill("4")
    await save(tab)
    await check_limit(4)

    await tab.page.locator(f'[data-key="{key}"]').get_by_text("4", exact=True).wait_for()
    await press(tab, key, "Reset")
    await tab.wait_for_text("4 → Not set")
    await undo(tab)
    await tab.wait_for_text("2 → 4, until")  # so the permanent value is back underneath
    await check_limit(4)

    await tab.visit("#/settings/history")
    await tab.wait_for_text("For 1 h. Ends on")
    await tab.visit("#/settings/audit")
    await tab.wait_for_text(f"{key} lasts: not set → 60 min")
    await tab.wait_for_text(f"{key} until: not set → ")


async def test_only_a_change_of_the_same_setting_refuses_a_save(tab: BrowserTab, client: AsyncClient) -> None:
    await press(tab, "alerts.repeat", "Edit")
    await tab.page.get_by_label("Value").fill("1h")
    await client.change_settings({"alerts.interval": 100})
    await save(tab)
    await client.change_settings({"alerts.repeat": 7200})
    await undo(tab)
    await tab.wait_for_text("api.token has changed this setting meanwhile")

    await press(tab, "alerts.repeat", "Edit")
    await tab.page.get_by_label("Value").fill("3h")
    await client.change_settings({"alerts.repeat": 60})
    await tab.click("Save")
    await tab.page.locator("dialog").get_by_text("has changed this setting meanwhile").wait_for()
    await tab.click("Discard")
    assert (await read_setting(client, "alerts.repeat")).value == 60

    await press(tab, "tenants.*", "Add")
    await create_tenant(client, "north", tasks=5)
    for name, error in (("no rth", "Use only letters"), ("north", "This name exists already")):
        await tab.page.get_by_label("Name", exact=True).fill(name)
        await tab.click("Save")
        assert error in await read_field_error(tab, "Name")
    assert (await read_setting(client, "tenants.north")).value == {"tasks": 5}


async def test_a_wrong_value_and_a_lost_answer_keep_the_dialog_open(tab: BrowserTab, client: AsyncClient) -> None:
    async def lose_answer(route: "Route") -> None:
        if route.request.method == "PATCH":
            await route.fetch()
            await route.abort()
        else:
            await route.continue_()

    await press(tab, "alerts.stalled_after", "Edit")
    for label, right in (("Value", "9m"), ("Undo after", "")):
        await tab.page.get_by_label(label).fill("soon")
        await tab.click("Save")
        assert "soon" in await read_field_error(tab, label)
        await tab.page.get_by_label(label).fill(right)

    await tab.page.route("**/v1/config", lose_answer)
    await tab.click("Save")
    await tab.wait_for_text("It is not known whether this was saved")
    assert "was not changed" not in await tab.read_text()
    assert (await read_setting(client, "alerts.stalled_after")).value == "9m"
    await tab.page.unroute_all(behavior="ignoreErrors")


async def test_the_credentials_of_a_receiver_become_secrets(tab: BrowserTab, client: AsyncClient) -> None:
    requests = []

    async def note_request(request: web.Request) -> web.Response:
        requests.append((request.path_qs, request.headers["Authorization"]))
        return web.Response()

    app = web.Application()
    app.router.add_post("/{path:.*}", note_request)
    async with TestServer(app) as server:
        await press(tab, "alerts.receivers.*", "Add")
        await tab.page.get_by_label("Name", exact=True).fill("ops")
        await tab.fill("/value/url", "ftp://example.org")
        await tab.click("Save")
        assert "must begin with http" in await read_field_error(tab, "URL")
        await tab.fill("/value/url", f"http://127.0.0.1:{server.port}/sesame1?token=sesame2")
        await tab.fill("/value/password", "sesame3")
        assert await tab.page.locator("dialog [type=password]").count() == 2
        await tab.check_accessibility()
        await save(tab)
        await press(tab, "alerts.receivers.ops", "Edit")
        await tab.page.get_by_label("Kind").select_option(label="webhook")
        await save(tab)
        await client.request("POST", "/v1/alerts/receivers/ops/test", dict)
    assert requests[-1] == ("/sesame1?token=sesame2", "Bearer sesame3")

    for path in ("/v1/config", "/v1/config/history", "/v1/audit"):
        assert "sesame" not in str(await client.request("GET", path, object))
    await tab.visit("#/settings/history")
    assert "Alert receiver “ops”" in await tab.page.locator("tbody tr").first.inner_text()
    await tab.visit("#/settings/audit")
    await tab.wait_for_text("alerts.receivers.ops: *** → *** (changed)")
    await client.change_settings({"alerts.receivers.ops": None})


async def test_a_list_of_names_is_silenced(node: RunningNode, tab: BrowserTab, client: AsyncClient) -> None:
    async def are_all_silenced() -> bool:
        return all(alert.silenced for alert in await client.list_alerts() if alert.rule == "failed")

    async def have_both_failed() -> bool:
        return sum(alert.count for alert in await client.list_alerts() if alert.rule == "failed") == 2

    for name in ("orders", "shop-a"):
        await wait_for_task(
            client, (await client.submit_task({**SMALL_TASK, "name": name, "expect": {"records": 50}})).id
        )
    await wait_until(have_both_failed, "both tasks have an alert")
    await tab.visit("#/alerts")
    await tab.click("Silence for maintenance")
    await tab.page.get_by_label("Tasks or sites").fill(",")
    await tab.wait_for_text("This matches 0 of")
    await tab.click("Silence it")
    assert "Names no task" in await read_field_error(tab, "Tasks or sites")
    await tab.page.get_by_label("Tasks or sites").fill("orders, shop-* ")
    await tab.wait_for_text("This matches 1 of")
    await tab.click("Silence it")
    await wait_until(are_all_silenced, "both tasks are silenced")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(node.app.host.health, "_list_outdated_nodes", lambda _: ["old"])
        patch.setattr(node.app.host.health, "outdated_nodes", ["old"])
        assert (await client.create_silence("1m", tasks="shop-* ")).tasks == "shop-*"
        with pytest.raises(ProblemError, match="upgrade old"):
            await client.create_silence("1m", tasks="a, b")


async def test_a_tenant_admin_finds_quotas_tokens_and_a_paged_audit_log(
    node: RunningNode, browser: "Browser", client: AsyncClient
) -> None:
    token = await create_tenant(client, "sales", tasks=7)
    async with AsyncClient([node.url], token) as sales, new_tab(browser) as tab:
        await sales.create_access_token("ci", role="viewer")
        for _ in range(60):
            await sales.create_session_code()
        await tab.sign_in(node.url, sales)
        await tab.wait_for_text("Signed in as sales-admin (admin)")
        await tab.click("Settings")
        await tab.wait_for_text("0 of 7")
        await tab.click("Tokens")
        await tab.wait_for_text("Revoke")
        await tab.click("Audit")
        await tab.wait_for_text("Next page")
        first_page = await tab.page.locator("tbody tr").count()
        await tab.check_accessibility()
        await tab.check_phone_width()
        await tab.click("Next page")
        await tab.wait_for_text("create access token")
        assert first_page + await tab.page.locator("tbody tr").count() == len((await sales.read_audit_log()).entries)

        await tab.page.get_by_label("Operation").fill("create access token")
        await tab.page.keyboard.press("Enter")
        await tab.page.get_by_text("First page").wait_for(state="detached")
        assert await tab.page.locator("tbody tr").count() == 1
        assert tab.complaints == []


async def test_the_sign_in_form_says_why_and_leaves_no_audit_entries(
    node: RunningNode, browser: "Browser", client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    refused = (await client.read_audit_log(refused=True)).entries
    async with await browser.new_context() as context:
        tab, other = BrowserTab(await context.new_page()), BrowserTab(await context.new_page())
        await tab.page.goto(node.url)
        await tab.wait_for_text("collect token api")
        assert await tab.page.inner_text("#sign-in-error") == ""

        await tab.sign_in(node.url, client)
        await other.page.goto(node.url)
        await other.click("Sign out")
        await other.wait_for_text("collect token api")
        assert await other.page.inner_text("#sign-in-error") == ""
        await tab.visit("#/tasks")
        await tab.wait_for_text("you have signed out")

        await tab.sign_in(node.url, client)
        await context.clear_cookies()
        await tab.wait_for_text("the browser has dropped its cookie")

        async with AsyncClient([node.url], (await client.create_access_token("guest", role="viewer")).token) as guest:
            await tab.sign_in(node.url, guest)
        monkeypatch.setattr("node.security.access_tokens.AccessTokenRecord.is_expired", lambda *_: True)
        await tab.wait_for_text("the access of guest has expired")
    assert (await client.read_audit_log(refused=True)).entries == refused


async def sign_in_at_provider(tab: BrowserTab, url: str, user: str) -> None:
    def is_elsewhere(address: str) -> bool:
        return not address.startswith("http://127.0.0.1:")

    await tab.page.route(is_elsewhere, lambda route: route.abort())  # the provider's pages ask for a web font
    await tab.page.goto(url)
    await tab.click("Sign in with your account")
    await tab.page.fill("[name=login]", user)
    await tab.page.fill("[name=password]", "any")
    await tab.click("Sign-in")
    await tab.page.get_by_role("button", name="Continue").click()
    await tab.wait_for_text(f"Signed in as oidc.{user}@example.com (viewer)")


async def test_one_revocation_ends_both_sign_ins_at_a_real_provider(
    node: RunningNode, browser: "Browser", tab: BrowserTab, client: AsyncClient, tmp_path: Path
) -> None:
    with run_real_provider(tmp_path, f"{node.url}/") as issuer:
        provider: dict[str, Any] = {"issuer": issuer, "client_id": "public", "rules": RULES}
        await client.change_settings({"access.oidc": provider})
        async with new_tab(browser) as laptop, new_tab(browser) as phone:
            for device in (laptop, phone):
                await sign_in_at_provider(device, node.url, "ada")
            await tab.visit("#/settings/tokens")
            await tab.page.get_by_role("row", name="oidc.ada").get_by_text("Revoke").first.click()
            await tab.wait_for_text("Revoke all 2 tokens of oidc.ada@example.com?")
            await tab.click("Revoke them")
            for device in (laptop, phone):
                await device.wait_for_text("the access of oidc.ada@example.com was revoked")
