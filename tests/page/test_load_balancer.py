"""The page behind HAProxy, which sends each request to the next of three nodes."""

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import ExitStack, closing, suppress

import pytest
from aiohttp import ClientPayloadError, ClientSession, CookieJar
from yarl import URL

from collect_node import AsyncClient
from tests.node.provider import serve_provider
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.page.browser import NEEDS_BROWSER, launch_chromium, new_tab
from tests.support.api_sessions import fetch_status, sign_in
from tests.support.haproxy import needs_haproxy, run_haproxy
from tests.support.waiting import HANG_TIMEOUT

CONFIG = """\
global
  maxconn 200
listen mesh
  mode http
  bind fd@0
  balance roundrobin
  http-reuse always
  timeout connect 5m
  timeout client 5m
  timeout server 5m
"""
VIEWS = ("tasks", "tables", "connections", "dead-letters", "alerts", "sites", "mesh", "settings/audit", "new")

pytestmark = [pytest.mark.slow, needs_haproxy, pytest.mark.usefixtures("made_up_servers")]


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[RunningNode]]:
    with ExitStack() as stack:
        started: list[RunningNode] = []
        for name in "abc":
            join = started[0].token if started else None
            started.append(stack.enter_context(closing(RunningNode(tmp_path_factory.mktemp(name), name, join=join))))
        started[0].run(wait_until_ready(*(node.app for node in started)))
        yield started


@pytest.fixture(scope="module")
def balancer(nodes: Sequence[RunningNode], tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URL of the load balancer."""
    config = tmp_path_factory.mktemp("balancer") / "haproxy.cfg"
    servers = "".join(f"  server {node.name} {URL(node.url).authority}\n" for node in nodes)
    config.write_text(CONFIG + servers)
    with run_haproxy([node.url for node in nodes], config) as url:
        yield url


@pytest.fixture
async def http(balancer: str) -> AsyncIterator[ClientSession]:
    async with ClientSession(balancer, cookie_jar=CookieJar(unsafe=True)) as session:
        yield session


@pytest.fixture
async def client(nodes: Sequence[RunningNode], balancer: str) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(balancer, nodes[0].headers["Authorization"].removeprefix("Bearer ")) as owner:
        yield owner


async def ask_each_node(http: ClientSession, headers: dict[str, str], path: str = "/v1/overview") -> set[int]:
    """Return the statuses with which the three nodes answer."""
    statuses = {}
    for _ in range(3):
        async with http.get(path, headers=headers) as response:
            statuses[response.headers["X-Collect-Node"]] = response.status
    assert len(statuses) == 3
    return set(statuses.values())


@pytest.mark.core
async def test_signing_out_holds_on_every_node_and_ends_streams(http: ClientSession, nodes: list[RunningNode]) -> None:
    key = await sign_in(http, nodes[0].headers["Authorization"])
    [cookie] = http.cookie_jar
    stolen = {**key, "Cookie": f"{cookie.key}={cookie.value}"}
    assert await ask_each_node(http, stolen) == {200}
    assert await ask_each_node(http, {}) == {401}
    streams = [await http.get("/v1/events", headers=key) for _ in nodes]
    assert {stream.status for stream in streams} == {200}

    assert await fetch_status(http, key, "DELETE", "/v1/sessions") == 204
    assert await ask_each_node(http, stolen) == {401}
    for stream in streams:
        with suppress(ClientPayloadError):
            await asyncio.wait_for(stream.read(), HANG_TIMEOUT)


@pytest.mark.core
async def test_a_link_signs_in_once(http: ClientSession, client: AsyncClient) -> None:
    link = {"Authorization": f"Code {(await client.create_session_code()).code}"}
    statuses = await asyncio.gather(*(fetch_status(http, link, "POST", "/v1/sessions") for _ in range(9)))
    assert sorted(statuses) == [201] + [401] * 8


@pytest.mark.core
async def test_a_session_has_the_role_of_its_token_until_that_is_revoked(
    http: ClientSession, client: AsyncClient
) -> None:
    token = await client.create_access_token("guest", role="viewer")
    key = await sign_in(http, f"Bearer {token.token}")
    assert await ask_each_node(http, key) == {200}
    assert await ask_each_node(http, key, "/v1/access-tokens") == {403}
    await client.revoke_access_token("guest")
    assert await ask_each_node(http, key) == {401}


async def test_the_next_node_knows_what_a_form_has_saved(
    http: ClientSession, client: AsyncClient, nodes: list[RunningNode]
) -> None:
    key = await sign_in(http, nodes[0].headers["Authorization"])
    for number in range(5):
        name = f"shop{number}"
        await client.add_connection(name, "postgresql://ada:a-password@db.invalid/shop")
        spec = {"source": {"connection": name, "table": "orders"}, "sink": {"plugin": "discard"}}
        await client.submit_task({**spec, "name": name, "schedule": "0 6 29 2 *"})
        assert await ask_each_node(http, key, f"/v1/tasks/{name}") == {200}


async def test_the_cookie_is_secure_if_the_balancer_terminates_tls(
    http: ClientSession, nodes: list[RunningNode]
) -> None:
    async with http.post("/v1/sessions", headers={**nodes[0].headers, "X-Forwarded-Proto": "https"}) as response:
        assert "Secure" in response.headers["Set-Cookie"]


@NEEDS_BROWSER
async def test_a_browser_signs_in_and_opens_the_views(
    balancer: str, client: AsyncClient, nodes: list[RunningNode]
) -> None:
    async with serve_provider(nodes[0]) as provider, launch_chromium() as browser, new_tab(browser) as tab:
        await tab.sign_in(balancer, client)
        for view in VIEWS:
            await tab.visit(f"#/{view}")
        assert tab.complaints == []

        await tab.click("Sign out")
        provider.claims["email"] = "boss@example.com"
        await tab.click("Sign in with your account")
        await tab.wait_for_text("Sign out")
        await client.revoke_access_token("oidc.boss@example.com")
        await tab.wait_for_text("Sign in with your account")


@NEEDS_BROWSER
async def test_the_wizard_copies_the_file_of_the_chosen_node(
    balancer: str, client: AsyncClient, nodes: list[RunningNode]
) -> None:
    for node in nodes:
        (node.root / "stock.csv").write_text(f"item\nkept-on-{node.name}\n")
    async with launch_chromium() as browser, new_tab(browser) as tab:
        await tab.sign_in(balancer, client)
        await tab.visit("#/new")
        await tab.page.get_by_role("button", name="CSV").click()
        await tab.fill("/source/path", "stock.csv")
        await tab.page.locator("select", has_text="Any node").select_option(label="b")
        await tab.take_picture("wizard-host")
        await tab.click("Test and continue")
        await tab.page.get_by_role("button", name="CSV").click()
        await tab.fill("/sink/path", "out")
        await tab.click("Test and continue")
        await tab.wait_for_text("kept-on-b")
        await tab.click("Continue")
        await tab.fill("/name", "stock")
        await tab.click("Start the task")
        await tab.page.wait_for_url("**/#/tasks/*")

    assert (await wait_for_task(client, "stock")).state == "succeeded"
    [copy] = (nodes[1].root / "out").rglob("*.csv")
    assert "kept-on-b" in copy.read_text()


@NEEDS_BROWSER
async def test_the_page_says_that_a_session_has_ended_with_its_issuer(balancer: str, nodes: list[RunningNode]) -> None:
    async with launch_chromium() as browser, new_tab(browser) as tab:
        with closing(RunningNode(nodes[0].root, "d", join=nodes[0].token)) as issuer:
            await wait_until_ready(issuer.app, *(node.app for node in nodes))
            session = await tab.page.request.post(f"{issuer.url}/v1/sessions", headers=issuer.headers)
            await tab.page.add_init_script(f"localStorage['collect-session'] = {(await session.json())['key']!r}")
            await tab.page.goto(balancer)
            await tab.wait_for_text("Sign out")
        await tab.wait_for_text("the node that signed you in was stopped")
