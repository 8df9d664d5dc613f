"""The overview, the task list, the mesh and /docs, from an empty mesh to a shop with problems and a dead node."""

import re
from pathlib import Path

import pytest

from collect_node import AsyncClient
from tests.page.browser import NEEDS_BROWSER, BrowserTab, launch_chromium, new_tab
from tests.scenarios.mesh import Mesh, NodeSetup, wait_until
from tests.support.page_tasks import run_task
from tests.support.postgresql_statements import execute_sql

SHOP = """
CREATE TABLE customers AS SELECT n AS id, 'customer' || n || '@example.org' AS email FROM generate_series(1, 1840) n;
CREATE TABLE orders AS SELECT n AS id, n % 1840 AS customer, (n % 90 + 9.5)::numeric(8, 2) AS total
    FROM generate_series(1, 12630) n;
CREATE TABLE products AS SELECT n AS id, 'Product ' || n AS title FROM generate_series(1, 412) n;
CREATE TABLE payments AS SELECT n AS id, n AS order_id FROM generate_series(1, 9377) n;
ALTER TABLE customers ADD PRIMARY KEY (id);
ALTER TABLE orders ADD PRIMARY KEY (id);
ALTER TABLE products ADD PRIMARY KEY (id);
ALTER TABLE payments ADD PRIMARY KEY (id);
"""
DATABASES = ("page_shop", "page_warehouse")
REGIONS = {"berlin": "eu", "lisbon": "eu", "oslo": "eu", "virginia": "us"}
SCHEDULES = {"customers": "0 6 * * *", "orders": "every 1h", "products": "30 2 * * 1", "payments": "every 6h"}
VIEWS = ("", "tasks", "tables", "mesh", "alerts", "settings", "settings/history", "settings/tokens", "settings/audit")


@NEEDS_BROWSER
@pytest.mark.processes
@pytest.mark.campaign
async def test_the_page_tells_whether_the_data_is_complete_and_the_nodes_are_well(
    tmp_path: Path, postgresql: str
) -> None:
    await execute_sql(f"{postgresql}/postgres", *(f"CREATE DATABASE {name}" for name in DATABASES))
    shop, warehouse = (f"{postgresql}/{name}" for name in DATABASES)
    await execute_sql(shop, SHOP)
    mesh = Mesh(
        tmp_path, list(REGIONS), place=lambda name: NodeSetup(flags=("--profile", "lan", "--region", REGIONS[name]))
    )
    async with mesh, mesh.nodes[0].open_client() as client, launch_chromium() as browser, new_tab(browser) as tab:
        await tab.sign_in(mesh.nodes[0].url, client)
        await tab.wait_for_text("Create your first task")
        await check_views(tab)
        await create_tasks(client, shop, warehouse)
        await tab.visit("#/")
        await tab.wait_for_text("Your data is fresh")
        await tab.wait_for_text("Completeness was not checked for 4 tasks")
        await tab.page.locator(".health[data-state=good]").wait_for()
        await cause_problems(tab, client, mesh.root, shop, warehouse)
        await check_task_list(tab)
        await check_views(tab)
        await use_keyboard(tab)
        await compare_failover_with_prediction(tab, client, mesh)
        await check_viewer(tab, client, mesh.nodes[0].url)
        await search_reference(tab, mesh.nodes[0].url)
        assert tab.complaints == []


async def check_views(tab: BrowserTab) -> None:
    for view in VIEWS:
        await tab.visit(f"#/{view}?")
        assert not re.search(r"NaN|undefined|\bnull\b|\[object", await tab.read_text()), view
        await tab.check_phone_width()
        await tab.check_accessibility()


async def create_tasks(client: AsyncClient, shop: str, warehouse: str) -> None:
    await client.add_connection("shop", shop)
    await client.add_connection("warehouse", warehouse)
    for table, schedule in SCHEDULES.items():
        lake = {"plugin": "parquet", "path": f"lake/{table}"}
        sink = lake if table == "orders" else {"connection": "warehouse", "table": table}
        source = {"connection": "shop", "table": table}
        spec = {"name": table, "source": source, "sink": sink, "schedule": schedule, "limits": {"shards": 1}}
        await client.submit_task(spec)
        for _ in range({"orders": 7, "payments": 4}.get(table, 2)):
            await run_task(client, table)


async def cause_problems(tab: BrowserTab, client: AsyncClient, root: Path, shop: str, warehouse: str) -> None:
    """Each problem alone takes the green away, or changes the headline."""
    (root / "clicks.jsonl").write_text('{"page": "/cart"}\n' * 950 + '{"page": \n' * 3)
    source, sink = {"plugin": "jsonl", "path": "clicks.jsonl"}, {"plugin": "csv", "path": "exports/clicks"}
    await client.submit_task({"name": "web-clicks", "source": source, "sink": sink})
    await tab.wait_for_text("1 task has dead letters")
    await tab.page.locator(".health[data-state=warning]").wait_for()
    await execute_sql(warehouse, "DELETE FROM products WHERE id <= 3")
    await client.diff("products")
    await tab.wait_for_text("1 task differs from its source")
    await tab.page.locator(".problem", has_text="products").wait_for()
    await execute_sql(shop, "ALTER TABLE payments RENAME TO payments_old")
    await run_task(client, "payments")
    await tab.wait_for_text("1 task is failing")
    await tab.page.locator(".health[data-state=failed]", has_text="1 task failing").wait_for()
    await tab.take_picture("overview-light")


async def check_task_list(tab: BrowserTab) -> None:
    requests: list[str] = []
    tab.page.on("request", lambda request: requests.append(request.url))
    await tab.visit("#/tasks")
    payments = tab.page.locator("tr[data-key]", has_text="payments")
    text = " ".join((await payments.inner_text()).split())
    assert "PostgreSQL shop · payments to PostgreSQL warehouse · payments Every 6 h" in text
    assert "failing" in text
    assert await payments.locator(".run-strip [data-state=succeeded]").count() >= 4
    assert await payments.locator(".run-strip i").last.get_attribute("data-state") == "failed"
    assert not [url for url in requests if "/v1/tasks/" in url]
    assert "payments" in await payments.locator("+ .remark").inner_text()
    await tab.page.locator("tr", has_text="customers").locator("[data-state=healthy]").wait_for()
    await tab.take_picture("tasks-light")
    await tab.visit("#/tables")
    await tab.take_picture("tables-light")
    for table, status in (("payments", "failed"), ("products", "differs")):
        await tab.click(f"{status} 1")
        await tab.page.locator("tbody tr[data-key]").nth(1).wait_for(state="detached")
        row = tab.page.locator("tr", has_text=f"warehouse · {table}")
        await row.locator("[data-state=failed]", has_text=status).wait_for()


async def use_keyboard(tab: BrowserTab) -> None:
    await tab.page.keyboard.press("2")
    await tab.wait_for_text("Source and sink")
    await tab.page.keyboard.press("?")
    await tab.wait_for_text("Keyboard shortcuts")
    await tab.check_accessibility()
    for key in ("Escape", "/", *"prod", "Enter"):
        await tab.page.keyboard.press(key)
    await tab.wait_for_text("All 1:")


async def read_flows(tab: BrowserTab) -> list[str]:
    return await tab.page.locator(".flow-targets > *").all_inner_texts()


async def compare_failover_with_prediction(tab: BrowserTab, client: AsyncClient, mesh: Mesh) -> None:
    await tab.visit(f"#/mesh?node={mesh.get_node('virginia').id}")
    await tab.wait_for_text("In the region eu")
    stewards = {task.name or "": task.steward for task in (await client.list_tasks(state=["scheduled"])).items}
    victim = max(mesh.nodes[1:3], key=lambda node: list(stewards.values()).count(node.id))
    await tab.visit(f"#/mesh?node={victim.id}")
    await tab.wait_for_text(f"What moves if {victim.name} dies")
    predicted = await read_flows(tab)
    assert len(predicted) == 2
    await tab.take_picture("mesh-dark", "dark")
    await victim.kill()
    await tab.wait_for_text(f"What moved when {victim.name} died")

    async def has_moved_as_predicted() -> bool:
        return await read_flows(tab) == predicted

    await wait_until(has_moved_as_predicted, f"the work moves as predicted: {predicted}", 120, 0.5)
    for name in (name for name, steward in stewards.items() if steward == victim.id):
        heir = mesh.get_node((await client.get_task(name)).steward or "").name
        assert any(flow.startswith(heir) and name in flow for flow in predicted)
    await tab.page.emulate_media(color_scheme="dark")
    await tab.check_accessibility()
    await tab.visit("#/")
    await tab.wait_for_text("1 node down")


async def check_viewer(tab: BrowserTab, client: AsyncClient, url: str) -> None:
    token = await client.create_access_token("analyst", role="viewer")
    async with AsyncClient([url], token.token) as viewer:
        await tab.page.goto("about:blank")
        await tab.sign_in(url, viewer)
    for view in VIEWS:
        await tab.visit(f"#/{view}?")
        assert await tab.page.locator("main button:not(.chip, .plain), [href='#/new']").count() == 0, view


async def search_reference(tab: BrowserTab, url: str) -> None:
    await tab.click("API")
    await tab.page.wait_for_url("**/docs")
    await tab.page.get_by_label("Search the API").fill("post silences")
    await tab.page.locator("summary:visible").first.click()
    await tab.wait_for_text(f'curl -X POST "{url}/v1/silences"')
    assert "/v1/tasks" not in await tab.read_text()
    await tab.check_phone_width()
    await tab.check_accessibility()
    await tab.page.locator("a:visible", has_text="Problem").click()
    await tab.page.locator("#Problem[open]").wait_for()
