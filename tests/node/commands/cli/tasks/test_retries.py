"""A retry appends no row twice, whatever has made the run partial. Plain SELECTs judge the result."""

import json
from pathlib import Path

import pytest

from collect_node.schema.tasks import TERMINAL
from node.commands.terminal.failures import FAILED, PARTLY
from tests.node.commands.cli.tasks.shops import SHOP, Chain, Shop, chain, shop
from tests.support.waiting import block_until

__all__ = ["chain", "shop"]
pytestmark = [pytest.mark.slow, pytest.mark.core]

APPEND = 'sink = {plugin = "sql", path = "NAME/copy.db", table = "{stream}", mode = "append"}\n'
RETRY = "task retry NAME --wait"


def edit_task(shop: Shop) -> None:
    file = Path("task.toml")
    file.write_text("limits.batch_records = 77\n" + file.read_text())
    shop.collect("task apply task.toml")


def create_strict_orders(shop: Shop) -> None:
    """The user's table rejects the second order."""
    shop.execute("CREATE TABLE orders (id INTEGER, total REAL CHECK (total < 10), at INTEGER)", "copy.db")


def test_rejected_rows_are_no_reason_for_a_retry(shop: Shop) -> None:
    create_strict_orders(shop)
    shop.submit(APPEND, PARTLY, source='table = "orders"')
    assert "--dead-letters" in shop.collect(RETRY, FAILED)
    output = shop.collect("task retry --name NAME --yes")
    assert "--dead-letters" in output
    assert "applied to 0 tasks" in output

    shop.collect(f"{RETRY} --dead-letters", PARTLY)
    assert "--dead-letters" in shop.collect(RETRY, FAILED)
    shop.collect("task errors NAME --discard --yes")
    assert "collect run" in shop.collect(RETRY, FAILED)
    assert [row["id"] for row in shop.select("orders")] == [1]


def test_a_batch_counts_a_failed_table_as_a_failure_until_it_is_retried(shop: Shop) -> None:
    """`top` and the page offer a retry only for the failures of a batch."""

    def count_failures() -> int:
        status = json.loads(shop.collect("task batch NAME -o json"))
        return sum(failure["tasks"] for failure in status["failures"])

    create_strict_orders(shop)
    shop.execute("CREATE VIEW items AS SELECT 1 AS line", "copy.db")
    shop.submit('batch = "NAME"\nretry.attempts = 1\n' + APPEND, PARTLY)
    assert count_failures() == 1
    shop.collect(f"{RETRY} --dead-letters", PARTLY)
    assert count_failures() == 1

    shop.execute("DROP VIEW items", "copy.db")
    shop.collect(RETRY)
    assert count_failures() == 0


def test_a_failure_is_retried_only_until_a_run_succeeds(shop: Shop) -> None:
    shop.write_task('schedule = "every 365d"\nretry.attempts = 1\n' + APPEND, 'table = "late"')
    shop.collect("submit task.toml")
    shop.collect("run NAME --wait", FAILED)
    shop.execute("CREATE TABLE late AS SELECT * FROM orders")
    shop.collect(RETRY)
    shop.collect("run NAME --wait")
    assert "collect run" in shop.collect(RETRY, FAILED)
    shop.collect("task cancel NAME")
    assert "collect run" in shop.collect(RETRY, FAILED)
    assert [row["id"] for row in shop.select("late")] == [1, 1, 2, 2]


@pytest.mark.parametrize("event", ["nothing", "edit", "replay", "outage"])
@pytest.mark.parametrize("stage", ["plan", "write"])
def test_only_the_failed_table_is_appended(shop: Shop, stage: str, event: str) -> None:
    create_strict_orders(shop)
    rules = ""
    if stage == "plan":  # the table lacks the key that it needs
        shop.execute("ALTER TABLE items RENAME TO hidden; CREATE TABLE items AS SELECT * FROM hidden")
        rules = 'streams.hidden.skip = true\nstreams.items.mode = "upsert"\n'
    else:
        shop.execute("CREATE VIEW items AS SELECT 1 AS line", "copy.db")
    shop.submit("retry.attempts = 1\nexpect.records = 3\n" + APPEND + rules, PARTLY)
    assert "table items failed" in shop.collect(RETRY, PARTLY)

    if event == "edit":
        edit_task(shop)
    elif event == "replay":
        shop.collect(f"{RETRY} --dead-letters", PARTLY)
    elif event == "outage":
        edit_task(shop)
        moved = (shop.folder / "shop.db").rename(shop.folder / "moved.db")
        shop.collect(RETRY, FAILED)
        moved.rename(shop.folder / "shop.db")

    if stage == "plan":
        shop.execute("DROP TABLE items; ALTER TABLE hidden RENAME TO items")
    else:
        shop.execute("DROP VIEW items", "copy.db")
    shop.collect("task retry NAME")
    block_until(lambda: json.loads(shop.collect("show NAME -o json"))["state"] in TERMINAL)
    shop.check_tables("countries", "items")
    assert len(shop.select("orders")) == 1
    assert "only 1 dead letter" in shop.collect(RETRY, FAILED)

    shop.run(code=PARTLY)
    assert len(shop.select("countries")) == 4, "a new run appends all tables"


@pytest.mark.parametrize("source", ['table = "orders"', 'schema = "main"'], ids=["one", "all"])
@pytest.mark.parametrize("event", ["edit", "single-target"])
def test_only_the_failed_targets_are_appended(chain: Chain, event: str, source: str) -> None:
    names = ("acme", "birch", "cedar", "zed")
    chain.list_shops(*names)
    chain.start(APPEND, PARTLY, source)
    chain.execute(SHOP, "cedar.db")
    if event == "edit":
        edit_task(chain)
    else:
        chain.collect("run NAME --target cedar --wait")
    chain.collect(RETRY, PARTLY)
    chain.execute(SHOP, "zed.db")
    chain.collect(RETRY)
    assert chain.read_orders() == [(name, order) for name in names for order in (1, 2)]
    assert "collect run" in chain.collect(RETRY, FAILED)
