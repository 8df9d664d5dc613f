"""The views of one task, over three nodes and PostgreSQL. A plain SELECT checks what each action has done.

With PICTURES=FOLDER it saves the pictures of the documentation, and with ALL_PICTURES=1 those of every view.
"""

import asyncio
import json
import os
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import pytest_asyncio

from collect_node import AsyncClient
from collect_node.client.errors import ProblemError
from collect_node.schema.tasks import TERMINAL, Task
from node.commands.cli.app import run_command
from tests.page.browser import NEEDS_BROWSER, BrowserTab, launch_chromium, new_tab
from tests.plugins.databases import ScratchDatabase
from tests.scenarios.mesh import LAN_SETUP, Mesh, wait_until

pytestmark = [NEEDS_BROWSER, pytest.mark.processes, pytest.mark.asyncio(loop_scope="module")]

GUIDE = (Path(__file__).parents[2] / "docs/operate/web-page.md").read_text()
DAILY, DAILY_LATER = (f"{minute} {(time.gmtime().tm_hour + 12) % 24} * * *" for minute in (0, 30))
"""Schedules that are not due during the tests."""
LONG_ID = 2**60 + 1
"""A number of JavaScript would round it."""
SHOP_TABLES = (
    """CREATE TABLE customers AS SELECT n AS id, (ARRAY['Ada', 'Ben', 'Chloe', 'Dev'])[n % 4 + 1] || ' ' || n AS name,
    'customer' || n || '@example.com' AS email, timestamptz '2024-01-01 00:00Z' + n * interval '1h' AS updated_at
    FROM generate_series(1, 1200) n""",
    """CREATE TABLE orders AS SELECT n AS id, n % 1200 + 1 AS customer_id, (n % 900 / 7.0)::numeric(10, 2) AS total,
    'shipped' AS status, timestamptz '2024-01-01 00:00Z' + n * interval '10min' AS updated_at
    FROM generate_series(1, 24000) n""",
    """CREATE TABLE products AS SELECT n AS id, 'Lamp ' || n AS title, (n + 0.9)::numeric(10, 2) AS price,
    timestamptz '2024-01-01 00:00Z' + n * interval '1d' AS updated_at FROM generate_series(1, 80) n""",
    *(f"ALTER TABLE {table} ADD PRIMARY KEY (id)" for table in ("customers", "orders", "products")),
    "ANALYZE",
)
TABLES = ["customers", "orders", "products"]


class Shop(NamedTuple):
    url: str
    client: AsyncClient
    tab: BrowserTab
    source: ScratchDatabase
    copy: ScratchDatabase

    async def run(self, name: str, statement: str | None = None) -> None:
        """Run a task, after a statement in the source, and wait for its end."""
        self.source.run(*filter(None, [statement]))
        await self.wait_until_idle(name)
        await self.wait_for_run(await self.client.control_task(name, "run"))

    async def wait_for_run(self, task: Task) -> None:
        async def has_ended() -> bool:
            run = (await self.client.get_task(task.id, run=task.started_run)).run
            return run is not None and run.state in TERMINAL

        await wait_until(has_ended, f"a run of {task.name}", within=120)
        await self.wait_until_idle(task.id)

    async def wait_until_idle(self, name: str) -> None:
        async def is_idle() -> bool:
            return (await self.client.get_task(name)).state in {*TERMINAL, "scheduled"}

        await wait_until(is_idle, f"{name} is idle", within=120)

    async def wait_until_equal(self, select: str, select_copy: str | None = None) -> None:
        async def is_equal() -> bool:
            return await asyncio.to_thread(self.copy.fetch_rows, select_copy or select) == expected

        expected = self.source.fetch_rows(select)
        await wait_until(is_equal, f"the copy has {select}", within=120, every=0.3)

    async def inspect(self, picture: str, text: str, address: str | None = None) -> None:
        """Wait for a view, check it, and take its pictures."""
        if address:
            await self.tab.visit(address)
        await self.tab.wait_for_text(text)
        await self.tab.page.evaluate("document.getElementById('messages').replaceChildren()")
        await self.tab.check_accessibility()
        await self.tab.check_phone_width()
        if takes_all := "ALL_PICTURES" in os.environ:
            await self.tab.take_picture(f"{picture}-dark", "dark")
            await self.tab.take_picture(f"{picture}-phone", phone=True)
        if takes_all or f"pictures/{picture}.png" in GUIDE:
            await self.tab.take_picture(picture)

    async def press(self, label: str, within: str = "main") -> None:
        await self.tab.page.locator(within).get_by_role("button", name=label, exact=True).first.click()


def make_task(name: str, table: str | None, sink_table: str = "{stream}", **more: Any) -> dict[str, Any]:
    """Without a table, the task copies all `TABLES`."""
    tables: dict[str, Any] = {"table": table} if table else {"schema": "public", "exclude": ["payments*", "stock*"]}
    source = {"connection": "shop", **tables}
    return {"name": name, "source": source, "sink": {"connection": "warehouse", "table": sink_table}, **more}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def mesh_with_shop(tmp_path_factory: pytest.TempPathFactory, postgresql_logical: str) -> AsyncIterator[Shop]:
    source, copy = ScratchDatabase(postgresql_logical), ScratchDatabase(postgresql_logical)
    source.run(*SHOP_TABLES)
    async with (
        Mesh(tmp_path_factory.mktemp("task"), ("berlin", "lisbon", "oslo"), place=lambda _: LAN_SETUP) as mesh,
        mesh.nodes[0].open_client() as client,
        launch_chromium() as browser,
        new_tab(browser) as tab,
    ):
        for name, database in (("shop", source), ("warehouse", copy)):
            await client.add_connection(name, database.url)
        shop = Shop(mesh.nodes[0].url, client, tab, source, copy)
        incremental: dict[str, Any] = {
            "mode": "incremental",
            "incremental": {"field": "updated_at"},
            "schedule": DAILY,
        }
        await client.submit_task(make_task("shop", None, **incremental))
        await shop.run("shop")
        await tab.sign_in(shop.url, client)
        yield shop


@pytest_asyncio.fixture(loop_scope="module")
async def shop(mesh_with_shop: Shop) -> AsyncIterator[Shop]:
    mesh_with_shop.tab.complaints.clear()
    await mesh_with_shop.wait_until_idle("shop")
    yield mesh_with_shop
    assert mesh_with_shop.tab.complaints == []


async def test_streams_show_their_rows_schema_and_runs(shop: Shop) -> None:
    shop.source.run("ALTER TABLE products ADD COLUMN colour text")
    await shop.run("shop", "INSERT INTO products VALUES (81, 'Desk', 240, '2024-12-01 09:30Z', 'oak')")
    streams = {stream.name: stream for stream in await shop.client.get_streams("shop")}
    assert {name: stream.rows for name, stream in streams.items()} == {
        name: len(shop.copy.read_table(name)) + (name == "products")
        for name in TABLES  # the row at the cursor is written again only beside a new one
    }
    assert [name for name, stream in streams.items() if stream.schema_changes] == ["products"]
    await shop.inspect("task-stream", "Stored as", "#/tasks/shop/streams?name=products")
    await shop.tab.wait_for_text("olumn colour was added")
    await shop.tab.wait_for_text("numeric(10,2)")
    await shop.inspect("task-streams", "24,000", "#/tasks/shop/streams")
    first = (await shop.client.list_runs("shop"))[0]
    await shop.inspect("task-run", "orders, publishing", f"#/tasks/shop/runs?run={first.id}")
    shards = await shop.client.list_shards("shop", run=first.id)
    assert await shop.tab.page.locator(".timeline rect").count() == len(shards)
    async with shop.tab.page.expect_download() as download:
        await shop.press("Download report")
    assert json.loads(await asyncio.to_thread((await (await download.value).path()).read_text))["run"]["id"] == first.id
    await shop.inspect("task-log", "Run ended", "#/tasks/shop/log")
    await shop.inspect("task-definition", 'connection = "shop"', "#/tasks/shop/definition")
    assert "Recent changes" not in await shop.tab.read_text()


async def test_one_stream_is_reloaded(shop: Shop) -> None:
    shop.source.run("UPDATE customers SET name = 'Renamed' WHERE id = 7")  # the cursor does not see it
    shop.copy.run("UPDATE products SET title = 'Untouched' WHERE id = 1")
    await shop.tab.visit("#/tasks/shop/streams")
    await shop.press("Reload", 'tr[data-key="customers"]')
    await shop.press("Reload customers", "dialog")
    await shop.tab.page.locator("dialog").get_by_text("would start over and replace rows").wait_for()
    await shop.press("Continue", "dialog")
    await shop.wait_until_equal("SELECT * FROM customers ORDER BY id")
    await shop.wait_until_idle("shop")
    assert shop.copy.fetch_rows("SELECT title FROM products WHERE id = 1") == [{"title": "Untouched"}]
    shop.copy.run("UPDATE products SET title = 'Lamp 1' WHERE id = 1")


async def test_differing_rows_are_listed_and_repaired(shop: Shop) -> None:
    shop.copy.run("DELETE FROM orders WHERE id IN (17, 2041)", "UPDATE customers SET email = 'wrong' WHERE id = 9")
    await shop.inspect("task-not-compared", "Not compared yet", "#/tasks/shop/compare")
    await shop.press("Compare all rows")
    await shop.inspect("task-compare", "3 rows differ from the source")
    await shop.tab.wait_for_text("id = 9\tDifferent values in email")
    await shop.inspect("task-summary", "2 different", "#/tasks/shop")
    await shop.tab.visit("#/tasks/shop/compare")
    await shop.press("Repair")
    await shop.press("Repair the copy", "dialog")
    await shop.tab.wait_for_text("3 rows repaired")
    for table in ("orders", "customers"):
        await shop.wait_until_equal(f"SELECT * FROM {table} ORDER BY id")


async def test_an_edit_is_reviewed_and_applied(shop: Shop) -> None:
    tab = shop.tab
    await shop.client.submit_task(make_task("contacts", "customers", "contacts", schedule=DAILY))
    await shop.run("contacts")
    await tab.visit("#/tasks/contacts/edit")
    await tab.wait_for_text("customer1@example.com")
    await shop.press("Review the change")
    await tab.wait_for_text("already has this definition")
    assert await tab.page.input_value('[data-pointer="/source/table"]') == "customers"
    await tab.fill("/schedule", DAILY_LATER)
    await shop.press("Review the change")
    await shop.inspect("task-edit-form", "keeps its cursor")
    await shop.client.update_task("contacts", {"priority": 9})
    await shop.press("Apply the change")
    await tab.wait_for_text("since your review")
    assert all("412" in complaint for complaint in tab.complaints)
    tab.complaints.clear()
    await shop.press("TOML")
    text = await tab.page.get_by_label("The task as TOML").input_value()
    await tab.page.get_by_label("The task as TOML").fill(
        f'{text}\n[[transform]]\nplugin = "fields"\ndrop = ["email"]\n'
    )
    await shop.press("Review the change")
    await shop.inspect("task-edit", "the next run starts over")
    await tab.wait_for_text("Someone else has changed the task")
    await shop.press("Apply and run now")
    await shop.wait_until_equal(
        "SELECT count(*) AS rows, 0::bigint AS emails FROM customers",
        "SELECT count(*) AS rows, count(to_jsonb(contacts) ->> 'email') AS emails FROM contacts",
    )
    assert (await shop.client.get_task("contacts")).spec["schedule"] == DAILY_LATER


async def test_a_shared_filter_is_shown_and_changed_without_a_loss(shop: Shop) -> None:
    tab = shop.tab
    transform = [{"plugin": "fields", "where": "id <= 10"}]
    incremental = {"mode": "incremental", "incremental": {"field": "updated_at"}, "schedule": DAILY}
    streams = {"*": {"skip": True}, "products": {"skip": False}}
    task = make_task("few", None, "few_{stream}", transform=transform, streams=streams, **incremental)
    await shop.client.submit_task(task)
    await shop.run("few")
    shop.copy.run("INSERT INTO few_products (id) VALUES (-1)")
    await tab.visit("#/tasks/few/edit")
    await tab.wait_for_text("applies to all tables, so each needs its columns: id <= 10")
    await tab.page.locator("p.quiet", has_text="filtered out").wait_for()
    await shop.press("All tables")
    await tab.page.get_by_role("textbox", name="Filter", exact=True).fill("id <= 20")
    await tab.page.keyboard.press("Enter")
    await shop.press("Review the change")
    await shop.press("Apply and reload by key")
    await shop.wait_until_equal(
        "SELECT id FROM products WHERE id <= 20 UNION SELECT -1 ORDER BY 1", "SELECT id FROM few_products ORDER BY 1"
    )


async def test_the_editor_changes_no_number(shop: Shop) -> None:
    source = {"plugin": "http", "url": "https://example.org", "method": "POST", "body": {"id": LONG_ID, "share": 1.0}}
    await shop.client.submit_task({"name": "exact", "source": source, "sink": {"plugin": "discard"}, "schedule": DAILY})
    await shop.tab.visit("#/tasks/exact/definition")
    await shop.tab.wait_for_text(f"id = {LONG_ID}, share = 1.0")
    await shop.tab.visit("#/tasks/exact/edit")
    await shop.tab.fill("/schedule", DAILY_LATER)
    await shop.press("Review the change")
    await shop.press("Apply the change")
    await shop.tab.wait_for_text("The task was changed")
    assert repr((await shop.client.get_task("exact")).spec["source"]["body"]) == repr(source["body"])


async def test_a_missing_table_that_is_unticked_cannot_return_without_its_mask(shop: Shop) -> None:
    masked = {"transform": [{"plugin": "fields", "mask": {"email": "redact"}}]}
    untick = """async (task) => {
        const { applyChoices, readChoices } = await import('/page/task-changes.js');
        const tables = [{ name: 'people', selected: true, isSelected: false, missing: true }];
        return applyChoices(task, readChoices(task, false), { tables, noun: 'table' });
    }"""
    await shop.tab.visit("#/tasks")
    edited = await shop.tab.page.evaluate(untick, {"source": {"plugin": "sql"}, "streams": {"people": masked}})
    assert edited["streams"] == {"people": masked | {"skip": True}}


async def test_a_selected_gap_is_backfilled(shop: Shop) -> None:
    for start, end in (("01-01", "02-01"), ("03-01", "04-01"), ("05-01", "06-01")):
        months = {"field": "updated_at", "from": f"2024-{start}", "to": f"2024-{end}"}
        spec = make_task("history", "orders", "history", mode="range", range=months)
        await shop.wait_for_run(await shop.client.submit_task(spec))
    for low, high, refusal in (("2024-01-05", "2024-01-09", "nothing is missing"), ("1", "9", "values of updated_at")):
        with pytest.raises(ProblemError, match=refusal):
            await shop.client.backfill_task("history", low, high)
    await shop.inspect("task-coverage", "have 2 gaps", "#/tasks/history")
    await shop.tab.page.locator(".coverage .selectable").first.click()
    await shop.inspect("task-backfill", "Up to (not included)")
    await shop.press("Start the backfill", "dialog")
    await shop.tab.wait_for_text("have 1 gap.")
    await shop.wait_until_equal(
        "SELECT * FROM orders WHERE extract(month FROM updated_at AT TIME ZONE 'UTC') IN (1, 2, 3, 5) ORDER BY id",
        "SELECT * FROM history ORDER BY id",
    )
    await shop.wait_until_idle("history")
    await shop.tab.visit("#/tasks/history/streams")
    await shop.press("Reload")
    await shop.tab.page.locator("dialog").get_by_text("Rows outside that range").wait_for()
    await shop.tab.page.keyboard.press("Escape")


async def test_dead_letters_are_corrected_replayed_and_discarded(
    shop: Shop, capsys: pytest.CaptureFixture[str]
) -> None:
    columns = "id bigint PRIMARY KEY, method text {}, amount numeric(10, 2) {}, currency text"
    shop.source.run(
        f"CREATE TABLE payments ({columns.format('', '')})",
        """INSERT INTO payments SELECT n, CASE WHEN n % 12 > 0 THEN 'card' END, n * 3.1, 'EUR'
        FROM generate_series(1, 90) n""",
        f"INSERT INTO payments VALUES ({LONG_ID}, 'card', -19.90, 'EUR'), (91, 'invoice', -5, 'EUR')",
    )
    shop.copy.run(f"CREATE TABLE payments ({columns.format('NOT NULL', 'CHECK (amount > 0)')})")
    spec = make_task("payments", "payments", "payments", mode="incremental", incremental={"field": "id"})
    await shop.client.submit_task(spec)
    await shop.wait_until_idle("payments")
    await shop.inspect("dead-letters", "9 dead letters, 2 causes", "#/dead-letters")
    by_column = {group.column: group for group in await shop.client.group_dead_letters("payments")}
    assert {column: group.count for column, group in by_column.items()} == {"method": 7, "amount": 2}
    assert await asyncio.to_thread(run_command, ["task", "errors", "payments", "--causes", "--url", shop.url]) == 0
    assert by_column["method"].cause in capsys.readouterr().out
    with pytest.raises(ProblemError, match="no dead letter"):
        await shop.client.discard_dead_letters("payments", ids=[], yes=True)
    method, amount = (f'[data-key="{by_column[column].cause}"]' for column in ("method", "amount"))
    await shop.inspect("task-dead-letters", "Show all 7", "#/tasks/payments/dead-letters")
    async with shop.tab.page.expect_download() as download:
        await shop.press("Download", amount)
    lines = (await asyncio.to_thread((await (await download.value).path()).read_text)).splitlines()
    assert {json.loads(line)["record"]["id"] for line in lines} == {91, LONG_ID}

    await shop.press("Replay", amount)
    await shop.tab.wait_for_text("2 rows were rejected again")
    await shop.press("Correct", f'tr:has-text("{LONG_ID}")')
    await shop.tab.page.get_by_role("textbox", name="amount").fill("19.90")
    await shop.inspect("task-correct", "Correct the row")
    await shop.press("Replay the corrected row", "dialog")
    await shop.tab.wait_for_text("8 dead letters")
    await shop.press("Discard", amount)
    await shop.press("Continue", "dialog")
    await shop.tab.wait_for_text("7 dead letters")
    await shop.press("Correct all", method)
    await shop.tab.page.get_by_role("textbox", name="method").fill("unknown")
    await shop.press("Replay 7 rows with this value", "dialog")
    await shop.tab.wait_for_text("No dead letters")
    await shop.wait_until_equal(
        "SELECT id, coalesce(method, 'unknown') AS method, abs(amount) AS amount, currency FROM payments "
        "WHERE id <> 91 ORDER BY id",
        "SELECT * FROM payments ORDER BY id",
    )


async def test_a_scheduled_task_whose_run_failed_is_shown_as_failing(shop: Shop) -> None:
    shop.source.run("CREATE TABLE stock AS SELECT id, id % 9 AS units FROM products")
    await shop.client.submit_task(make_task("stock", "stock", "stock", schedule=DAILY))
    await shop.run("stock")
    await shop.run("stock", "DELETE FROM stock WHERE id > 60")
    await shop.run("stock", "DROP TABLE stock")
    await shop.inspect("task-failing", "The last run failed", "#/tasks/stock")
    assert await shop.tab.page.locator(".task-head .state").first.get_attribute("data-state") == "failing"
    await shop.tab.wait_for_text("PostgreSQL shop")
    await shop.tab.wait_for_text("Check the connection shop")
    await shop.inspect("task-runs", "Errors and warnings", "#/tasks/stock/runs")
    assert await shop.tab.page.locator('.lane [data-state="failed"]').first.get_attribute("height") == "5.000%"


async def test_a_change_stream_shows_its_tables_and_keeps_its_history(shop: Shop) -> None:
    spec = make_task("events", None, "{stream}_events", mode="incremental")
    spec["source"] |= {"plugin": "postgresql-changes", "idle_timeout": "never", "temporary_slot": True}
    spec["sink"]["mode"] = "append"
    await shop.client.submit_task(spec)
    await shop.tab.visit("#/tasks/events")
    await shop.tab.wait_for_text("customers\tstreaming\t1,200")
    shop.source.run("ALTER TABLE customers ADD COLUMN vip boolean", "UPDATE customers SET vip = true WHERE id <= 3")
    await shop.inspect("task-changes", "customers\tstreaming\t1,203")
    mirror = await shop.client.get_task("events")
    assert mirror.run is not None
    assert mirror.run.progress is None
    await shop.inspect("task-changes-stream", "olumn vip was added", "#/tasks/events/streams?name=customers")
    assert [stream.name for stream in await shop.client.get_streams("events") if stream.schema_changes] == ["customers"]
    edited = {**spec, "transform": [{"plugin": "fields", "drop": ["updated_at"]}]}
    effects = " ".join((await shop.client.plan_edit("events", edited)).effects)
    (plan,) = await shop.client.plan_task(edited)
    applied = await shop.client.replace_task("events", edited, yes=True)
    for text in (effects, " ".join(plan.warnings), " ".join(applied.warnings)):
        assert "a history is never replaced" in text
        assert "replaces everything" not in text
    await shop.client.control_task("events", "cancel")


async def test_a_cancelled_run_leaves_the_schedule(shop: Shop) -> None:
    await shop.client.submit_task(make_task("slow", "orders", "slow_orders", schedule=DAILY, limits={"rate": 1}))
    started = await shop.client.control_task("slow", "run")
    await shop.tab.visit("#/tasks/slow")
    await shop.press("Cancel run")
    await shop.press("Cancel the run", "dialog")
    await shop.wait_for_run(started)
    task = await shop.client.get_task("slow")
    assert (task.state, task.last_run) == ("scheduled", "cancelled")

    await shop.press("Cancel task")
    await shop.press("Cancel the task", "dialog")
    await shop.tab.wait_for_text("Start again")


async def test_a_viewer_is_offered_no_action(shop: Shop) -> None:
    token = await shop.client.create_access_token("reader", role="viewer")
    browser = shop.tab.page.context.browser
    assert browser is not None
    async with AsyncClient([shop.url], token.token) as reader, new_tab(browser) as tab:
        await tab.sign_in(shop.url, reader)
        for part in ("", "streams?name=orders", "runs", "compare", "dead-letters", "definition", "edit"):
            await tab.visit(f"#/tasks/shop/{part}")
            await tab.wait_for_text("Sink")
            labels = await tab.page.locator("main button, main .button").all_inner_texts()
            assert all(label.startswith("Download") for label in labels), part
        assert tab.complaints == []
