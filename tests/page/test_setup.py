"""From nothing to a running copy in the browser, on three nodes with default network rules and a real PostgreSQL.

With PICTURES=FOLDER it saves the pictures of the documentation there.
"""

import asyncio
import os
import re
import tomllib
import uuid
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import asyncpg
import duckdb
import pytest
import pytest_asyncio
from aiohttp import web
from aiohttp.test_utils import TestServer

from collect_node import AsyncClient
from tests.node.running import wait_for_task
from tests.page.browser import NEEDS_BROWSER, BrowserTab, launch_chromium, new_tab
from tests.scenarios.mesh import LAN_SETUP, Mesh, wait_until

if TYPE_CHECKING:
    from playwright.async_api import Browser

pytestmark = [NEEDS_BROWSER, pytest.mark.processes, pytest.mark.asyncio(loop_scope="module")]

PASSWORD, NEW_PASSWORD, API_KEY = "s3cr3t@/#x", "r0tated-s3cr3t", "s3cr3t-k3y"
DOCUMENTED = {"new-source", "new-connect", "new-tables", "new-preview", "new-continuous", "connections"}
SHOP = """
CREATE TABLE customers (id int PRIMARY KEY, name text, email text, phone text, updated_at timestamptz);
CREATE TABLE orders (id bigint PRIMARY KEY, customer_id int, total numeric(10,2), status text, updated_at timestamptz);
CREATE TABLE products (sku text PRIMARY KEY, title text, price numeric(8,2), modified timestamp);
CREATE TABLE countries (code char(2) PRIMARY KEY, name text);
CREATE TABLE audit_log (created_at timestamptz, message text);
CREATE SCHEMA billing; CREATE TABLE billing.invoices (id int PRIMARY KEY);
INSERT INTO customers SELECT n, (ARRAY['Ada Okafor', 'Jonas Weber', 'Mei Tanaka', 'Inês Costa'])[1 + n % 4],
  'customer' || n || '@example.org', '+49 30 555' || 1000 + n, timestamptz '2024-03-01Z' + n * interval '7 min'
  FROM generate_series(1, 480) n;
INSERT INTO orders SELECT n, 1 + n % 480, n % 977 / 4.0, (ARRAY['paid', 'shipped', NULL])[1 + n % 3],
  timestamptz '2024-03-01Z' + n * interval '1 min' FROM generate_series(1, 3200) n;
INSERT INTO products SELECT 'SKU-' || n, 'Product ' || n, n * 1.25, '2024-02-01' FROM generate_series(1, 64) n;
INSERT INTO countries VALUES ('DE', 'Germany'), ('PT', 'Portugal'), ('NO', 'Norway');
INSERT INTO audit_log SELECT '2024-03-01Z', 'login' FROM generate_series(1, 900);
ANALYZE customers, orders, products, countries, audit_log;
CREATE TABLE salaries (id int PRIMARY KEY);
GRANT SELECT ON customers, orders, products, countries, audit_log TO locked;
GRANT USAGE ON SCHEMA billing TO locked;
"""
PLUGIN = '''
from typing import Annotated, Literal
from collect_node.plugin import PluginOptions, RecordSource, Secret, about

class TicketOptions(PluginOptions, kw_only=True):
    page_size: Annotated[int, about("Tickets in one request.")] = 50
    status: Annotated[Literal["open", "closed"], about("Which tickets to read.")] = "open"
    team_ids: Annotated[list[int], about("The teams whose tickets to read.", [7, 12])]
    api_key: Annotated[Secret, about("From the settings of your account.")]

class Tickets(RecordSource[TicketOptions]):
    """Tickets of the Acme help desk."""

    async def read_records(self):
        for team in self.options.team_ids:
            yield {"team": team, "status": self.options.status, "key_length": len(self.options.api_key)}
'''


@dataclass
class Site:
    mesh: Mesh
    client: AsyncClient
    browser: "Browser"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Site]:
    folder = tmp_path_factory.mktemp("setup")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(install_plugin(folder / "packages")), prepend=os.pathsep)
        async with (
            Mesh(folder, ("berlin", "lisbon", "oslo"), place=lambda _: LAN_SETUP) as mesh,
            mesh.nodes[0].open_client() as client,
            launch_chromium() as browser,
        ):
            yield Site(mesh, client, browser)


def install_plugin(folder: Path) -> Path:
    (metadata := folder / "acme-1.0.dist-info").mkdir(parents=True)
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: acme\nVersion: 1.0\n")
    (metadata / "entry_points.txt").write_text("[collect_node.sources]\nacme-tickets = acme:Tickets\n")
    (folder / "acme.py").write_text(PLUGIN)
    return folder


@pytest_asyncio.fixture(loop_scope="module")
async def tab(site: Site) -> AsyncIterator[BrowserTab]:
    async with new_tab(site.browser) as opened:
        await opened.sign_in(site.mesh.nodes[0].url, site.client)
        await opened.visit("#/new")
        yield opened
        assert [text for text in opened.complaints if "status of 422" not in text] == []  # a test that has failed


async def execute(url: str, statements: str) -> None:
    connection = await asyncpg.connect(url)
    try:
        await connection.execute(statements)
    finally:
        await connection.close()


async def select(url: str, query: str) -> list[tuple[Any, ...]]:
    connection = await asyncpg.connect(url)
    try:
        return [tuple(row) for row in await connection.fetch(query)]
    finally:
        await connection.close()


async def create_database(server: str, name: str) -> str:
    name = name if os.environ.get("PICTURES") else f"{name}_{uuid.uuid4().hex[:8]}"
    await execute(f"{server}/postgres", f"CREATE DATABASE {name}")
    return f"{server}/{name}"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shop(postgresql: str) -> str:
    """The server checks the password only for the user `locked`."""
    url = await create_database(postgresql, "shop")
    await execute(url, "DO $$BEGIN CREATE ROLE locked LOGIN; EXCEPTION WHEN duplicate_object THEN NULL; END$$")
    await execute(url, f"ALTER ROLE locked PASSWORD '{PASSWORD}'; {SHOP}")
    return url


async def review(tab: BrowserTab, name: str) -> None:
    """Check what is shown, and take its picture if the documentation has one."""
    assert "s3cr3t" not in await tab.page.content() + tab.page.url
    await tab.check_accessibility()
    await tab.check_phone_width()
    if name in DOCUMENTED:
        await tab.take_picture(f"{name}-light")


async def choose(tab: BrowserTab, heading: str, card: str) -> None:
    await tab.wait_for_text(heading)
    await tab.page.locator(".gallery-card", has=tab.page.get_by_text(card, exact=True)).click()


async def enter(tab: BrowserTab, label: str, text: str) -> None:
    field = tab.page.get_by_label(label, exact=True)
    await field.fill(text)
    await field.blur()


async def start_task(tab: BrowserTab, name: str) -> None:
    await enter(tab, "Task name", name)
    await tab.click("Start the task")
    await tab.page.wait_for_url("**/#/tasks/*")


async def wait_for_runs(client: AsyncClient, name: str, count: int) -> list[str]:
    async def list_ended() -> list[str] | None:
        states = [run.state for run in await client.list_runs(name) if run.finished_at]
        return states if len(states) >= count else None

    return sorted(await wait_until(list_ended, f"{count} runs of {name}", 120))


async def test_a_database_is_copied_and_its_password_repaired(
    site: Site, tab: BrowserTab, shop: str, postgresql: str
) -> None:
    warehouse = await create_database(postgresql, "warehouse")
    await review(tab, "new-source")
    await connect_to_shop(tab, shop)
    await pick_tables(tab)
    await review(tab, "new-sink")
    await refuse_sinks(tab)
    await choose(tab, "Where should the data go?", "PostgreSQL")
    await tab.page.get_by_label("Connection", exact=True).select_option(label="New connection: PostgreSQL")
    await enter(tab, "URL", warehouse)
    await enter(tab, "Connection name", "warehouse")
    await review(tab, "new-sink")
    await execute(warehouse, "CREATE TABLE orders AS SELECT 1 AS id; ANALYZE orders")
    await tab.click("Test and continue")
    await tab.wait_for_text("already has rows in orders (about 1 row).")
    await review(tab, "new-occupied")
    await execute(warehouse, "DROP TABLE orders")
    await tab.click("Update them by key")
    await mask_columns(tab)
    await tab.page.get_by_label("Continuously").check()
    await tab.page.locator(".remedies pre", has_text="ALTER SYSTEM SET wal_level = logical;").wait_for()
    assert await tab.page.get_by_label("Publication").input_value() == "collect"
    await review(tab, "new-continuous")
    await tab.page.get_by_label("On a schedule").check()
    await tab.page.get_by_label("Repeat").select_option(label="Cron expression")
    await enter(tab, "Cron expression", "0 6 29 2 *")
    await tab.wait_for_text('schedule = "0 6 29 2 *"')
    await review(tab, "new-start")
    shown = tomllib.loads(await tab.page.inner_text(".toml pre"))
    assert shown["sink"]["mode"] == "upsert"
    assert shown["streams"]["countries"]["mode"] == "full"
    await start_task(tab, shown["name"])

    assert await wait_for_runs(site.client, "shop-to-warehouse", 1) == ["succeeded"]
    assert [plan.changes for plan in await site.client.plan_task(shown)] == [{}]
    await compare_copy(shop, warehouse)
    await repair_password(site.client, tab, shop)
    await compare_copy(shop, warehouse)
    await edit_tables(site.client, tab, shop, warehouse)


async def connect_to_shop(tab: BrowserTab, shop: str) -> None:
    await choose(tab, "Where is the data?", "PostgreSQL")
    await enter(tab, "URL", shop.replace("postgres@", "locked:wrong-s3cr3t@"))
    assert await tab.page.get_by_label("URL", exact=True).input_value() == shop.replace("postgres@", "locked@")
    await enter(tab, "Connection name", "shop")
    await tab.click("Test and continue")
    await tab.wait_for_text("password authentication failed")
    await review(tab, "new-refused")
    await enter(tab, "URL", shop.replace("postgres@", f"locked:{PASSWORD}@"))
    await tab.click("Back")
    await choose(tab, "Where is the data?", "PostgreSQL")
    assert await tab.page.get_by_label("User", exact=True).input_value() == "locked"
    await tab.wait_for_text('connection = "shop"')
    await review(tab, "new-connect")
    await tab.click("Test and continue")


async def pick_tables(tab: BrowserTab) -> None:
    await tab.wait_for_text("Which tables do you want?")
    assert re.search(r"3,200\s+\d+ kB\s+id", await tab.page.inner_text("[data-key=orders]"))
    cursors = [await tab.page.get_by_label(f"Cursor of {name}").input_value() for name in ("orders", "audit_log")]
    assert cursors == ["updated_at", "None: copy in full"]
    assert await tab.page.get_by_label("salaries", exact=True).is_disabled()
    await tab.page.get_by_label("audit_log", exact=True).uncheck()
    await tab.wait_for_text("[streams.orders]")
    await review(tab, "new-tables")
    await tab.click("Continue")
    await tab.wait_for_text("Where should the data go?")
    await tab.page.go_back()
    assert not await tab.page.get_by_label("audit_log", exact=True).is_checked()
    await tab.click("Continue")
    await tab.wait_for_text("Where should the data go?")


async def refuse_sinks(tab: BrowserTab) -> None:
    await choose(tab, "Where should the data go?", "shop")
    for schema, refusal in (
        ("public", "This would overwrite the table countries of the source"),
        ("missing", 'schema "missing" does not exist'),
        ("billing", "GRANT USAGE, CREATE ON SCHEMA billing TO locked"),
    ):
        await enter(tab, "Schema", schema)
        await tab.click("Test and continue")
        await tab.wait_for_text(refusal)
    await tab.click("Change sink")


async def mask_columns(tab: BrowserTab) -> None:
    await tab.click("orders")
    await tab.page.locator(".preview code", has_text="numeric(10,2)").wait_for()
    await filter_and_compute(tab)
    await tab.click("customers")
    await tab.page.get_by_label("Action for phone").select_option(label="Drop")
    await tab.wait_for_text("not stored")
    await tab.page.get_by_label("Action for email").select_option(label="Mask: ***")
    masked = tab.page.locator(".preview tbody td", has_text="***").first
    await masked.wait_for()
    await tab.page.reload()
    await masked.wait_for()
    stored = await tab.page.evaluate("JSON.stringify(sessionStorage)")
    assert "customers" in stored
    assert "s3cr3t" not in stored
    await review(tab, "new-preview")
    await tab.click("Continue")


async def filter_and_compute(tab: BrowserTab) -> None:
    await tab.click("countries")
    await tab.page.locator(".preview td", has_text="Norway").wait_for()
    await enter(tab, "Filter", "cod <> 'NO'")
    await tab.wait_for_text("did you mean 'code'?")
    await enter(tab, "Filter", "code <> 'NO'")
    await tab.page.get_by_label("Computed columns: name").first.fill("label")
    await tab.page.get_by_label("Computed columns: value").first.fill("concat(code, ': ', name)")
    await tab.page.keyboard.press("Enter")
    await tab.page.locator(".preview td", has_text="PT: Portugal").wait_for()
    assert "Norway" not in await tab.page.inner_text(".preview")
    await review(tab, "new-expressions")


async def compare_copy(shop: str, warehouse: str) -> None:
    tables = await select(warehouse, "SELECT tablename FROM pg_tables WHERE schemaname = 'public' ORDER BY 1")
    assert [name for (name,) in tables if name[0] != "_"] == ["countries", "customers", "orders", "products"]
    labelled = await select(shop, "SELECT *, code || ': ' || name FROM countries WHERE code <> 'NO' ORDER BY 1")
    assert await select(warehouse, "TABLE countries ORDER BY 1") == labelled
    for table in ("orders", "products"):
        assert await select(warehouse, f"TABLE {table} ORDER BY 1") == await select(shop, f"TABLE {table} ORDER BY 1")
    masked = await select(shop, "SELECT id, name, '***', updated_at FROM customers ORDER BY 1")
    assert await select(warehouse, "TABLE customers ORDER BY 1") == masked


async def repair_password(client: AsyncClient, tab: BrowserTab, shop: str) -> None:
    await execute(shop, f"ALTER ROLE locked PASSWORD '{NEW_PASSWORD}'")
    await execute(shop, "UPDATE orders SET status = 'returned', updated_at = '2024-06-01Z' WHERE id = 7")
    await execute(shop, "SELECT pg_terminate_backend(pid, 9000) FROM pg_stat_activity WHERE usename = 'locked'")
    await client.control_task("shop-to-warehouse", "run")
    assert await wait_for_runs(client, "shop-to-warehouse", 2) == ["failed", "succeeded"]
    await tab.visit("#/connections")
    await tab.wait_for_text("1 failing")
    await tab.click("Test all")
    await tab.wait_for_text("On berlin, lisbon, oslo: password authentication failed")
    await tab.wait_for_text("Works")
    await review(tab, "connections")
    await tab.click("shop")
    await tab.wait_for_text("The connection does not work")
    await review(tab, "connection")
    await tab.click("Change password")
    await enter(tab, "New password", NEW_PASSWORD)
    await review(tab, "connection-password")
    await tab.click("Save and test")
    await tab.click("Run 1 failed task again")
    assert await wait_for_runs(client, "shop-to-warehouse", 3) == ["failed", "succeeded", "succeeded"]


async def edit_tables(client: AsyncClient, tab: BrowserTab, shop: str, warehouse: str) -> None:
    """Add a table, remove one, and change a mask and a filter. The other settings stay as they are."""
    before = (await client.get_task("shop-to-warehouse")).spec
    await tab.visit("#/tasks/shop-to-warehouse/edit")
    await tab.page.locator(".preview td", has_text="PT: Portugal").wait_for()
    await tab.page.get_by_label("audit_log", exact=True).check()
    await tab.page.get_by_label("Cursor of audit_log").select_option(label="created_at")
    await tab.page.get_by_label("products", exact=True).uncheck()
    await enter(tab, "Filter", "code <> 'DE'")
    await tab.page.locator(".preview td", has_text="NO: Norway").wait_for()
    await tab.click("customers")
    await tab.page.get_by_label("Action for email").select_option(label="Keep")
    await tab.page.locator(".preview td", has_text="customer1@example.org").wait_for()
    await tab.click("Review the change")
    await tab.wait_for_text("no longer collects products")
    await review(tab, "task-edit-tables")
    await tab.click("Apply and run now")
    await tab.wait_for_text("(countries, customers: an unknown number of rows)")
    await tab.page.locator("dialog").get_by_role("button", name="Continue").click()

    assert await wait_for_runs(client, "shop-to-warehouse", 4) == ["failed", *["succeeded"] * 3]
    for table, query in (
        ("audit_log", "TABLE audit_log"),
        ("customers", "SELECT id, name, email, updated_at FROM customers"),
        ("countries", "SELECT *, code || ': ' || name FROM countries WHERE code <> 'DE'"),
    ):
        assert await select(warehouse, f"TABLE {table} ORDER BY 1") == await select(shop, f"{query} ORDER BY 1")
    assert await select(warehouse, "SELECT count(*) FROM products") == [(64,)]
    after = (await client.get_task("shop-to-warehouse")).spec
    assert after["streams"]["audit_log"] == {"cursor": "created_at", "mode": "append", "skip": False}
    assert after["streams"]["products"] == {"cursor": "modified", "skip": True}
    assert after | {"streams": None} == before | {"streams": None}


async def is_reported_failing(client: AsyncClient, name: str) -> bool | None:
    """None: a node has not answered."""
    overview = await client.request("GET", "/v1/overview", dict)
    failed = [each["name"] for group in overview["problems"] if group["rule"] == "failed" for each in group["examples"]]
    return name in failed if overview["scanned"] else None


@pytest.mark.campaign
async def test_an_update_by_key_copies_tables_without_a_key_or_a_cursor(
    site: Site, tab: BrowserTab, postgresql: str
) -> None:
    tables = {"keyed": "id text PRIMARY KEY", "log": "id int, updated_at timestamp DEFAULT now()", "plain": "id text"}
    urls = {name: await create_database(postgresql, name) for name in ("branch", "office")}
    for row, (name, url) in enumerate(urls.items()):
        await site.client.add_connection(name, url)
        for table, columns in tables.items():
            await execute(url, f"CREATE TABLE {table} ({columns}); INSERT INTO {table} VALUES ({row}); ANALYZE {table}")
    await execute(urls["office"], "DROP TABLE plain")
    await tab.page.reload()
    await choose(tab, "Where is the data?", "branch")
    await tab.click("Test and continue")
    await tab.page.get_by_label("Cursor of log").select_option(label="updated_at")
    await tab.click("Continue")
    await choose(tab, "Where should the data go?", "office")
    await tab.click("Test and continue")
    await tab.click("Update them by key")
    await tab.page.locator(".preview td").first.wait_for()
    await tab.click("Continue")
    await tab.page.get_by_label("On a schedule").check()
    await tab.page.get_by_label("Repeat").select_option(label="Cron expression")
    await enter(tab, "Cron expression", "0 6 29 2 *")
    await tab.wait_for_text("In a table without a key, a changed row is added again.")
    await start_task(tab, "branch-to-office")

    assert await wait_for_runs(site.client, "branch-to-office", 1) == ["succeeded"]
    stored = {table: await select(urls["office"], f"SELECT id FROM {table} ORDER BY id") for table in tables}
    assert stored == {"keyed": [("0",), ("1",)], "log": [(0,), (1,)], "plain": [("0",)]}
    await tab.visit("#/tasks")
    await tab.page.get_by_role("button", name="Healthy or scheduled").click()
    await tab.page.locator("tr", has_text="branch-to-office").locator("[data-state=healthy]").wait_for()


@pytest.mark.campaign
async def test_changes_are_followed_continuously(site: Site, tab: BrowserTab, postgresql_logical: str) -> None:
    source, copy = [await create_database(postgresql_logical, name) for name in ("stock", "mirror")]
    await execute(
        source, "CREATE TABLE items AS SELECT generate_series(1, 9) id; ALTER TABLE items ADD PRIMARY KEY (id)"
    )
    await site.client.add_connection("mirror", copy)
    await tab.page.reload()
    await choose(tab, "Where is the data?", "PostgreSQL")
    await enter(tab, "URL", source)
    await tab.click("Test and continue")
    await tab.click("Continue")
    await choose(tab, "Where should the data go?", "mirror")
    await enter(tab, "Schema", "public")
    await tab.click("Test and continue")
    await tab.click("Continue")
    await tab.page.get_by_label("Continuously").check()
    await tab.wait_for_text("The server is ready")
    await review(tab, "new-ready")
    await execute(copy, "ALTER SCHEMA public RENAME TO away")
    await start_task(tab, "stock")
    await tab.wait_for_text("The last run failed")
    await wait_until(lambda: is_reported_failing(site.client, "stock"), "the failure", 120, 0.3)
    await execute(copy, "ALTER SCHEMA away RENAME TO public")
    await tab.click("Retry")

    async def is_equal() -> bool:
        query = "SELECT id FROM items ORDER BY 1"
        exists = await select(copy, "SELECT FROM pg_tables WHERE tablename = 'items'")
        return bool(exists) and await select(copy, query) == await select(source, query)

    await wait_until(is_equal, "the first load", 120, 0.3)
    await execute(source, "DELETE FROM items WHERE id < 4; INSERT INTO items VALUES (20)")
    await wait_until(is_equal, "the changes", 120, 0.3)

    async def has_recovered() -> bool:
        return await is_reported_failing(site.client, "stock") is False and "run failed" not in await tab.read_text()

    await wait_until(has_recovered, "the end of the failure", 120, 0.3)
    await site.client.control_task("stock", "cancel")


async def test_a_plugin_of_a_third_party_gets_a_form(site: Site, tab: BrowserTab) -> None:
    await tab.page.get_by_label("Search").fill("help desk")
    await choose(tab, "Where is the data?", "Acme tickets")
    await tab.wait_for_text("Team IDs")
    assert await tab.page.locator("form label").all_inner_texts() == ["Team IDs", "API key", "Page size", "Status"]
    await enter(tab, "Team IDs", "7, 12")
    await enter(tab, "API key", API_KEY)
    await tab.page.get_by_label("Status").select_option(label="closed")
    await tab.wait_for_text("api_key = { secret = ")
    await review(tab, "new-plugin")
    await tab.click("Test and continue")
    await choose(tab, "Where should the data go?", "Parquet")
    await tab.click("Test and continue")
    await tab.click("Continue")
    await start_task(tab, "tickets")
    await wait_for_task(site.client, "tickets")
    with duckdb.connect() as db:
        rows = db.execute(f"FROM '{site.mesh.root}/copies/acme-tickets/**/*.parquet' ORDER BY 1").fetchall()
    assert rows == [(7, "closed", len(API_KEY)), (12, "closed", len(API_KEY))]


@pytest.mark.campaign
async def test_an_api_on_a_private_address_is_copied_to_duckdb(site: Site, tab: BrowserTab) -> None:
    async def answer(request: web.Request) -> web.Response:
        is_known = request.headers.get("Authorization") == f"Bearer {API_KEY}"
        page = {"data": {"the.stores": [{"id": 1, "city": "Oslo"}]}, "meta": {"next": None}}
        return web.json_response(page, status=200 if is_known else 401)

    app = web.Application()
    app.router.add_get("/{path:.*}", answer)
    async with TestServer(app) as server:
        await choose(tab, "Where is the data?", "HTTP API")
        await enter(tab, "Base URL", str(server.make_url("/v1")))
        await tab.page.get_by_label("Authentication").select_option(label="Bearer token")
        await enter(tab, "Token", API_KEY)
        await enter(tab, "Connection name", "crm")
        await enter(tab, "Path", "stores")
        await tab.click("Show the response")
        await tab.wait_for_text('[{"id":1,"city":"Oslo"}]')
        await tab.click("Use as rows")
        await tab.click("Use as next page")
        await tab.wait_for_text('next = "meta.next"')
        await review(tab, "new-api")
        await tab.click("Test and continue")
        await choose(tab, "Where should the data go?", "DuckDB")
        await tab.click("Test and continue")
        await tab.click("Continue")
        await start_task(tab, "stores")
        assert (await wait_for_task(site.client, "stores")).state == "succeeded"
        await tab.visit("#/connections/crm")
        await tab.click("Edit")
        await enter(tab, "Base URL", str(server.make_url("/v2")))
        await review(tab, "connection-edit")
        await tab.click("Save and test")
        await tab.wait_for_text("The connection works")
    await tab.click("Delete")
    await tab.click("Delete the connection")
    await tab.wait_for_text("The connection crm was deleted")
    assert await wait_until(lambda: asyncio.to_thread(read_stores, site.mesh.root), "the file") == [(1, "Oslo")]


def read_stores(root: Path) -> list[tuple[Any, ...]] | None:
    try:
        with duckdb.connect(root / "warehouse.duckdb", read_only=True) as db:
            return db.execute("FROM stores").fetchall()
    except duckdb.IOException:  # a worker still has the file open
        return None
