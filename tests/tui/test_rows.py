"""Keys act on the selected row of a page, on a real node."""

import tomllib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from collect_node import AsyncClient
from collect_node.schema.connections import ConnectionSpec
from tests.node.running import RunningNode, module_node
from tests.scenarios.mesh import wait_until
from tests.support.live_batches import open_shop
from tests.support.live_view import list_page_texts, list_work_names, press_keys, render_small
from tui.model.ui import Page, UiState
from tui.watcher import MeshWatcher

__all__ = ["module_node"]
pytestmark = pytest.mark.costly


@pytest.fixture
async def watcher(node: RunningNode) -> AsyncIterator[MeshWatcher]:
    async with AsyncClient([node.url]) as client:
        yield MeshWatcher(client, lambda: 100.0)


async def select_row(watcher: MeshWatcher, view: str, text: str) -> UiState:
    """Open a view with `:`, and move down to the row that has this text."""
    ui = await press_keys(watcher, UiState(), ":", *view, "enter")
    (index,) = (index for index, row in enumerate(list_page_texts(watcher.snapshot)) if text in row)
    return await press_keys(watcher, ui, *["down"] * index)


async def test_an_alert_is_acknowledged_and_muted(watcher: MeshWatcher) -> None:
    client = watcher.client
    await client.send_alert("the roof leaks", severity="critical")
    alert = await client.send_alert("the door is open")
    ui = await select_row(watcher, "alerts", "the door is open")

    await press_keys(watcher, ui, "a", "n")
    assert not any(each.acknowledged_by for each in await client.list_alerts())
    assert (
        await press_keys(watcher, UiState(page=ui.page, readonly=True), "a")
    ).message == "read only: started with --readonly"

    await press_keys(watcher, ui, "a", "y")
    assert [each.id for each in await client.list_alerts() if each.acknowledged_by] == [alert.id]
    assert "acknowledged" in list_page_texts(watcher.snapshot)[ui.cursor]

    await press_keys(watcher, ui, "m", "y")
    assert [silence.alert for silence in await client.list_silences()] == [alert.id]
    assert "silenced" in list_page_texts(watcher.snapshot)[ui.cursor]


async def test_only_the_tasks_of_the_selected_cause_are_retried(tmp_path: Path) -> None:
    async with open_shop(tmp_path) as shop:
        watcher = MeshWatcher(shop.client, lambda: 100.0)
        ui = await select_row(watcher, "failures", "404 Not Found")
        opened = await press_keys(watcher, ui, "enter")
        names = list_work_names(watcher.snapshot, opened)
        assert sorted(name.partition("/")[2] for name in names) == ["gone/1", "gone/2"]

        shop.broken.clear()
        ui = await press_keys(watcher, opened, "esc", "r")
        assert "retry 2 failed tasks with this cause?" in render_small(watcher.snapshot, ui)
        assert (await press_keys(watcher, ui, "y")).message == "retry: 2 tasks"
        assert (await shop.client.wait_for_batch("items")).tasks == {"succeeded": 3, "failed": 1}


async def test_the_selected_rate_limit_is_changed(watcher: MeshWatcher) -> None:
    await watcher.client.change_settings({"rates.bakery": 5, "rates.dairy": 7})
    ui = await press_keys(watcher, await select_row(watcher, "limits", "dairy"), "t", *"50/s", "enter")
    assert "set the limit of dairy to 50/s?" in render_small(watcher.snapshot, ui)

    await press_keys(watcher, ui, "y")
    limits = {use.name: use.limit for use in await watcher.client.list_resources() if use.resource == "rate"}
    assert limits == {"bakery": 5, "dairy": 50}
    assert "of 50 requests/s" in list_page_texts(watcher.snapshot)[ui.cursor]


async def test_enter_on_a_run_opens_the_log_of_that_run(watcher: MeshWatcher, node: RunningNode) -> None:
    client = watcher.client
    file = node.root / "late.csv"
    file.write_text("id\n1\n")
    source = {"plugin": "csv", "path": file.name}
    spec = {"source": source, "sink": {"plugin": "discard"}, "retry": {"attempts": 1}, "schedule": "0 0 1 1 *"}
    task = await client.submit_task({**spec, "name": "late"})

    async def run_until(status: str) -> None:
        async def has_status() -> bool:
            return (await client.get_task(task.id)).status == status

        await client.control_task(task.id, "run")
        await wait_until(has_status, f"the task is {status}")

    file.unlink()
    await run_until("failing")
    file.write_text("id\n1\n")
    await run_until("healthy")
    failed, succeeded = await client.list_runs(task.id)

    ui = await press_keys(watcher, UiState(screen="task", ref=task.id), "h", "enter")
    assert ui.page == Page("log", task.id, succeeded.id)
    assert "failed" not in "\n".join(list_page_texts(watcher.snapshot))

    ui = await press_keys(watcher, ui, "esc", "down", "enter")
    assert ui.page == Page("log", task.id, failed.id)
    assert "failed" in "\n".join(list_page_texts(watcher.snapshot))


async def test_the_definition_is_toml_without_the_fields_that_the_node_adds(watcher: MeshWatcher) -> None:
    await watcher.client.add_connection("shop", ConnectionSpec(url="https://shop.example/api"))
    source = {"plugin": "http", "connection": "shop", "url": "sales"}
    spec = {"name": "sales", "schedule": "0 0 1 1 *", "priority": 7, "source": source, "sink": {"plugin": "discard"}}
    task = await watcher.client.submit_task(spec)
    assert "connection_url" in task.spec["source"]

    await press_keys(watcher, UiState(screen="task", ref=task.id), "y")
    assert tomllib.loads("\n".join(list_page_texts(watcher.snapshot))) == spec
