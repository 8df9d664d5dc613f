"""What the page says of comparisons, dead letters and backfills is true, and its dialogs keep what was typed."""

import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing
from typing import Any, NamedTuple

import pytest
import pytest_asyncio

from collect_node import AsyncClient
from tests.node.running import RunningNode, wait_until_ready
from tests.page.browser import NEEDS_BROWSER, BrowserTab, launch_chromium, new_tab

pytestmark = [NEEDS_BROWSER, pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


class Desk(NamedTuple):
    node: RunningNode
    client: AsyncClient
    tab: BrowserTab

    def execute(self, database: str, *statements: str) -> list[Any]:
        """Run statements in an SQLite file of the node, and return the rows of the last one."""
        with closing(sqlite3.connect(self.node.root / database, timeout=60)) as connection, connection:
            return [connection.execute(statement).fetchall() for statement in statements][-1]

    async def run(self, task: dict[str, Any] | str) -> None:
        """Submit a task, or run the one with this name again, and wait for its end."""
        started = await (self.client.start_run(task) if isinstance(task, str) else self.client.submit(task))
        await self.client.wait(started, check=False)

    async def press(self, label: str, within: str = "main") -> None:
        await self.tab.page.locator(within).get_by_role("button", name=label, exact=True).first.click()

    async def list_buttons(self) -> list[str]:
        return await self.tab.page.locator("main button").all_inner_texts()

    async def wait_for_field_error(self, label: str, text: str) -> None:
        await self.tab.page.locator("dialog label", has_text=label).locator(".field-error", has_text=text).wait_for()

    async def inspect(self) -> None:
        await self.tab.check_accessibility()
        await self.tab.check_phone_width()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def open_desk(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Desk]:
    with closing(RunningNode(tmp_path_factory.mktemp("rows"))) as node:
        node.run(wait_until_ready(node.app))
        async with AsyncClient([node.url]) as client, launch_chromium() as browser, new_tab(browser) as tab:
            await tab.sign_in(node.url, client)
            yield Desk(node, client, tab)


@pytest_asyncio.fixture(loop_scope="module")
async def desk(open_desk: Desk) -> AsyncIterator[Desk]:
    open_desk.tab.complaints.clear()
    yield open_desk
    assert [text for text in open_desk.tab.complaints if "status of 409" not in text] == []


def make_task(table: str, **more: Any) -> dict[str, Any]:
    source, sink = ({"plugin": "sql", "path": path, "table": table} for path in ("source.db", "copy.db"))
    return {"name": table, "source": source, "sink": sink, **more}


def create_numbers(desk: Desk, table: str) -> None:
    rows = ", ".join(f"({number}, 'right')" for number in range(1, 10))
    create = f"CREATE TABLE {table} (id INTEGER PRIMARY KEY, word TEXT)"
    desk.execute("source.db", create, f"INSERT INTO {table} VALUES {rows}")


async def test_equal_counts_do_not_hide_a_known_difference(desk: Desk) -> None:
    create_numbers(desk, "words")
    await desk.run(make_task("words"))
    desk.execute("copy.db", "UPDATE words SET word = 'wrong' WHERE id = 2")
    await desk.tab.visit("#/tasks/words/compare")
    await desk.press("Compare all rows")
    await desk.tab.wait_for_text("1 row differs from the source")

    await desk.press("Compare counts only")
    await desk.tab.wait_for_text("they differed in an earlier comparison")
    await desk.tab.wait_for_text("1 row differs from the source")
    await desk.tab.page.locator(".task-head .state", has_text="differs").wait_for()
    await desk.inspect()
    assert "Repair" in await desk.list_buttons()
    assert (await desk.client.diff("words", quick=True)).state == "different"

    assert (await desk.client.diff("words", repair=True)).state == "repaired"
    counted = await desk.client.diff("words", quick=True)
    assert (counted.state, counted.streams[0].notes) == ("equal", [])


async def test_a_task_whose_sink_cannot_be_read_offers_no_comparison(desk: Desk) -> None:
    await desk.run({"name": "unread", "source": {"plugin": "bench", "records": 3}, "sink": {"plugin": "discard"}})
    await desk.tab.visit("#/tasks/unread")
    await desk.tab.wait_for_text("Rows written")
    assert "compare" not in (await desk.tab.read_text()).lower()
    await desk.tab.visit("#/tasks/unread/compare")
    await desk.tab.wait_for_text("This task cannot be compared")
    assert "Compare all rows" not in await desk.list_buttons()
    await desk.inspect()


async def test_a_backfill_keeps_its_dialog_and_no_advice_drops_its_rows(desk: Desk) -> None:
    create_numbers(desk, "parts")
    files = {"plugin": "jsonl", "path": "parts"}
    await desk.run(make_task("parts", sink=files, mode="range", range={"field": "id", "from": 6, "to": 10}))
    await desk.tab.visit("#/tasks/parts")
    await desk.press("Backfill a range")
    start, end = (desk.tab.page.locator(f"dialog [name={name}]") for name in ("from", "to"))
    await start.fill("1")
    await end.fill("three")
    await desk.press("Start the backfill", "dialog")
    await desk.wait_for_field_error("Up to", "values of id are like 6")
    assert await start.input_value() == "1"
    await desk.inspect()
    await end.fill("3")
    await desk.press("Start the backfill", "dialog")
    await desk.tab.wait_for_text("The backfill has started")
    await desk.client.wait("parts")

    desk.execute("source.db", "UPDATE parts SET word = 'changed' WHERE id = 7")
    assert (await desk.client.diff("parts")).state == "different"
    await desk.tab.visit("#/tasks/parts/compare")
    await desk.tab.wait_for_text("to replace the copy, widen the task's range to all rows that the sink must keep, and")
    assert "Repair" not in await desk.list_buttons()
    await desk.inspect()


async def test_a_dead_letter_keeps_its_correction_and_may_become_outdated(desk: Desk) -> None:
    columns = "id INTEGER PRIMARY KEY, units INTEGER {}, price INTEGER {}, version INTEGER"
    rows = "INSERT INTO sales VALUES (1, 1, 1, 1), (2, -2, -20, 2)"
    desk.execute("source.db", f"CREATE TABLE sales ({columns.format('', '')})", rows)
    checks = (f"CONSTRAINT {name}_check CHECK ({name} > 0)" for name in ("units", "price"))
    desk.execute("copy.db", f"CREATE TABLE sales ({columns.format(*checks)})")
    await desk.run(make_task("sales", mode="incremental", incremental={"field": "version"}))
    await desk.tab.visit("#/tasks/sales/dead-letters")
    await desk.press("Correct")
    units = desk.tab.page.get_by_role("textbox", name="units")
    await units.fill("2")
    await desk.press("Replay the corrected row", "dialog")
    await desk.tab.page.locator("dialog").get_by_text("price_check").wait_for()
    assert await units.input_value() == "2"
    await desk.inspect()
    await desk.press("Go back", "dialog")
    await desk.tab.page.locator("main .letter-reason", has_text="price_check").wait_for()
    await desk.tab.wait_for_text("units: 2")

    desk.execute("source.db", "UPDATE sales SET units = 3, price = 30, version = 3 WHERE id = 2")
    await desk.run("sales")
    await desk.press("Replay")
    await desk.tab.wait_for_text("1 row is outdated")
    await desk.tab.wait_for_text("The sink keeps the newer version")
    assert "rejected again" not in await desk.tab.read_text()
    assert "Replay" not in await desk.list_buttons()
    await desk.inspect()
    assert desk.execute("copy.db", "SELECT * FROM sales WHERE id = 2") == [(2, 3, 30, 3)]


async def test_a_wrong_correction_is_shown_beside_its_field(desk: Desk) -> None:
    lines = ['{"id": 1, "units": "1"}', '{"id": 2, "units": "x"}', '{"id": 3, "units": "x"}', "broken"]
    (desk.node.root / "stock.jsonl").write_text("\n".join(lines) + "\n")
    source, cast = {"plugin": "jsonl", "path": "stock.jsonl"}, {"plugin": "fields", "types": {"units": "int64"}}
    await desk.run(make_task("stock", source=source, transform=[cast]))
    await desk.tab.visit("#/tasks/stock/dead-letters")
    await desk.press("Correct all")
    units = desk.tab.page.get_by_role("textbox", name="units")
    await units.fill("many")
    await desk.press("Replay 2 rows with this value", "dialog")
    await desk.wait_for_field_error("units", "many")
    await desk.inspect()
    await units.fill("7")
    await desk.press("Replay 2 rows with this value", "dialog")
    await desk.tab.wait_for_text("2 rows replayed")

    await desk.press("Correct", 'tr:has-text("broken")')
    await desk.press("Replay the corrected row", "dialog")
    await desk.wait_for_field_error("Row", "not a JSON object")
    await desk.tab.page.fill("dialog textarea", '{"id": 4, "units": "4"}')
    await desk.press("Replay the corrected row", "dialog")
    await desk.tab.wait_for_text("No dead letters")
    assert desk.execute("copy.db", "SELECT id, units FROM stock ORDER BY id") == [(1, 1), (2, 7), (3, 7), (4, 4)]
