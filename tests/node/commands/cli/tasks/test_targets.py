"""People see, run and erase single targets, through a real node. Plain SELECTs and the files judge the result."""

import json
import time
from datetime import datetime
from pathlib import Path

import pytest

from collect_node import AsyncClient
from node.commands.terminal.failures import FAILED, PARTLY, USAGE
from node.services.tasks.control.target_routes import TIMEOUTS
from tests.node.commands.cli.tasks.shops import INCREMENTAL, SHOP, TO_FOLDER, TO_TABLES, Chain, chain
from tests.node.running import RunningNode, module_node
from tests.node.services.alerts.inbox import configure_alerts
from tests.scenarios.mesh import wait_until
from tests.support.live_view import list_page_texts
from tests.support.waiting import HANG_TIMEOUT
from tui.model.keys import handle_key
from tui.model.rows import describe_task
from tui.model.ui import UiState
from tui.watcher import MeshWatcher

__all__ = ["chain", "module_node"]
pytestmark = pytest.mark.slow


async def wait_for_causes(node: RunningNode, chain: Chain, *causes: str) -> None:
    """Wait until the open alerts of the task are those with these causes."""
    async with AsyncClient(node.url) as client:
        await configure_alerts(client, {"wait": 1, "resolve_after": 1})

        async def has_causes() -> bool:
            alerts = [alert for alert in await client.list_alerts() if alert.state != "resolved"]
            own = [alert.cause for alert in alerts if chain.name in [each.name for each in alert.examples]]
            return sorted(own) == sorted(causes)

        await wait_until(has_causes, f"the alerts {causes}", 120, 0.2)


async def read_top(node: RunningNode, chain: Chain) -> tuple[str, ...]:
    async with AsyncClient(node.url) as client:
        task = await client.get_task(chain.name)
        watcher = MeshWatcher(client, time.monotonic)
        ui, _ = handle_key(UiState(screen="task", ref=task.id), "a", watcher.snapshot)
        await watcher.refresh_snapshot(ui, rows=10)
        return describe_task(task), *list_page_texts(watcher.snapshot)


@pytest.mark.core
def test_failed_targets_come_first_and_share_an_alert(chain: Chain, mesh: RunningNode) -> None:
    chain.list_shops("acme", "birch", "cedar", "zed")
    chain.start(INCREMENTAL + TO_TABLES, PARTLY)
    targets = chain.read_targets()
    assert [*targets] == ["cedar", "zed", "acme", "birch"]
    assert (targets["acme"]["cursors"], targets["acme"]["rows"]) == ({"": 200}, 2)
    assert "zed.db" in targets["zed"]["error"]
    assert "\nzed: " in chain.collect("show NAME")
    note, first, *_ = mesh.run(read_top(mesh, chain))
    summary = "4 targets: 2 failed, 2 succeeded"
    assert note.startswith(summary)
    assert (first.split()[:2], summary in first) == (["cedar", "failed"], True)
    mesh.run(wait_for_causes(mesh, chain, "some targets have failed"))

    chain.execute(SHOP, "cedar.db")
    chain.collect("run NAME --target cedar --wait")
    task = json.loads(chain.collect("show NAME -o json"))
    assert (task["status"], task["targets"]["states"]) == ("partial", {"failed": 1, "succeeded": 3})

    chain.list_shops("acme", "birch", "cedar")
    chain.collect("run NAME --target acme --wait")
    mesh.run(wait_for_causes(mesh, chain))
    task = json.loads(chain.collect("show NAME -o json"))
    assert (task["status"], task["targets"]["states"]) == ("healthy", {"missing": 1, "succeeded": 3})
    age = datetime.fromisoformat(task["as_of"]) - datetime.fromisoformat(targets["birch"]["last_success"])
    assert task["lag_s"] == pytest.approx(age.total_seconds(), abs=0.002)


def test_an_unusable_list_raises_an_alert(chain: Chain, mesh: RunningNode) -> None:
    chain.start(INCREMENTAL + TO_TABLES)
    (chain.folder / "list.csv").unlink()
    assert "list.csv" in chain.collect("run NAME --wait", PARTLY)
    assert "list.csv" in chain.collect("show NAME")
    mesh.run(wait_for_causes(mesh, chain, "the list of targets is unusable, so the previous one is used"))
    chain.list_shops("acme")
    chain.collect("run NAME --wait")
    mesh.run(wait_for_causes(mesh, chain))


@pytest.mark.core
def test_a_refresh_asks_and_replaces_one_target(chain: Chain, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.services.tasks.control.target_routes.CHECK_TIMEOUT", None)
    monkeypatch.setitem(TIMEOUTS, "list-targets", HANG_TIMEOUT)
    chain.start(INCREMENTAL + TO_TABLES)
    for name in ("acme", "birch"):
        chain.execute("DELETE FROM orders WHERE id = 1; INSERT INTO orders VALUES (3, 1, 300)", f"{name}.db")
    assert "replace the rows of acme" in chain.collect("run NAME --target acme --full-refresh", USAGE)
    chain.collect("run NAME --target acme --full-refresh --yes --wait")
    assert chain.read_orders() == [("acme", 2), ("acme", 3), ("birch", 1), ("birch", 2)]
    assert "'acme'?" in chain.collect("run NAME --target acne --wait", FAILED)
    assert "failed" not in chain.collect("show NAME --runs")
    chain.execute(SHOP, "cedar.db")
    chain.list_shops("acme", "birch", "cedar")
    chain.collect("run NAME --target cedar --wait")
    assert "no target 'acne'" in chain.collect("task erase NAME --target acne --yes", FAILED)
    assert "whole target" in chain.collect("task erase id 2 --task NAME --yes", FAILED)
    assert "its own cursor" in chain.collect("state set NAME 5 --yes", FAILED)


@pytest.mark.parametrize(
    ("text", "source", "rows"),
    [
        pytest.param(INCREMENTAL + TO_TABLES, 'schema = "main"', 6, id="tables", marks=pytest.mark.core),
        pytest.param(INCREMENTAL + TO_FOLDER, 'schema = "main"', 6, id="folders", marks=pytest.mark.core),
        pytest.param(INCREMENTAL + TO_FOLDER, 'table = "orders"', 2, id="folder"),
        pytest.param(TO_FOLDER.replace("/out", "/out/{stream}.jsonl"), 'table = "orders"', 2, id="file"),
        pytest.param(
            TO_TABLES.replace("table =", 'mode = "upsert", on_delete = "delete", table ='),
            'table = "orders"',
            2,
            id="keys",
        ),
    ],
)
def test_an_erased_target_leaves_nothing_and_can_return(chain: Chain, text: str, source: str, rows: int) -> None:
    chain.start(text, source=source)
    before = chain.read_orders()
    chain.list_shops("acme")
    chain.collect("run NAME --wait")
    assert chain.read_targets()["birch"]["state"] == "missing"
    assert f": {rows} rows)" in chain.collect("task erase NAME --target birch", USAGE)
    assert "would be deleted" in chain.collect("task erase NAME --target birch --plan")
    assert chain.read_orders() == before
    chain.collect("task erase NAME --target birch --yes")
    assert chain.read_orders() == [("acme", 1), ("acme", 2)]
    assert "birch" not in chain.dump_sink()
    chain.list_shops("acme", "birch")
    chain.collect("run NAME --wait")
    assert chain.read_orders() == before
    assert ": 0 differences" in chain.collect("cluster verify", PARTLY)


def test_an_edit_of_one_table_asks(chain: Chain) -> None:
    chain.start(INCREMENTAL + TO_TABLES, source='schema = "main"')
    Path("task.toml").write_text(Path("task.toml").read_text() + 'streams.orders.cursor = "id"')
    assert "(orders: an unknown number of rows)" in chain.collect("task apply task.toml", USAGE)


def test_an_erasure_takes_the_dead_letters_of_its_target(chain: Chain) -> None:
    columns = "_target TEXT, id INTEGER, total REAL CHECK (total < 10), at INTEGER, PRIMARY KEY (_target, id)"
    chain.execute(f"CREATE TABLE orders ({columns})", "copy.db")
    chain.start(INCREMENTAL + TO_TABLES, PARTLY)
    assert "--target ID" in chain.collect("task retry NAME --dead-letters", FAILED)
    assert "still in the list" in chain.collect("task erase NAME --target birch", USAGE)
    chain.collect("task erase NAME --target birch --yes")
    assert json.loads(chain.collect("task errors NAME --dead-letters"))["shard"] == "acme"
    assert chain.read_orders() == [("acme", 1)]


@pytest.mark.core
@pytest.mark.parametrize(
    "task",
    [
        TO_FOLDER,
        "expect.records = 1\n" + TO_TABLES,
        "expect.records = 0\n" + TO_TABLES.replace('"}\n', '", mode = "append"}\n'),
        TO_TABLES.replace('"}\n', '", mode = "upsert", key = ["id"], on_delete = "delete"}\n'),
    ],
    ids=["folder", "replace", "append", "upsert"],
)
def test_without_a_cursor_the_previous_list_is_not_used(chain: Chain, task: str) -> None:
    chain.start(task)
    rows = chain.read_orders()
    chain.execute("UPDATE orders SET id = id + 10", "acme.db")
    (chain.folder / "list.csv").unlink()
    assert "list.csv" in chain.collect("run NAME --wait", FAILED)

    chain.list_shops()
    assert "warning" not in chain.collect("run NAME --wait")
    chain.collect("run NAME --full-refresh --yes --wait")
    assert chain.read_orders() == rows
    assert {target["state"] for target in chain.read_targets().values()} == {"missing"}
    assert json.loads(chain.collect("show NAME -o json"))["status"] == "healthy"
    assert "is empty" in chain.collect("run NAME --target acme --wait", FAILED)
