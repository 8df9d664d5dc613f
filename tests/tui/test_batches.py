"""Batches, rate keys and causes of failures in the live view: on the screen, under the keys, and on a real node."""

import re
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from collect_node.schema.batches import BatchFailure, BatchRejection, BatchStatus, BatchWarning
from collect_node.schema.cluster import Event, ResourceUse
from tests.scenarios.mesh import wait_until
from tests.support.live_batches import open_shop
from tests.support.live_view import list_work_names, press_keys, render_lines, render_small, render_text, type_keys
from tests.tui.shapes import make_cluster, make_health, make_node, make_snapshot, make_task
from tui.model.events import record_event
from tui.model.keys import handle_key
from tui.model.ui import BulkCommand, TaskBatchRef, UiState
from tui.watcher import MeshWatcher

IMPORT = TaskBatchRef("default", "import")
ON_BATCHES = UiState()
"""The list of work has the focus at the start, and running batches are its first rows."""


def make_batch(name: str = "import", **overrides: Any) -> BatchStatus:
    base: dict[str, Any] = {
        "tenant": "default",
        "state": "running",
        "tasks": {"pending": 37_460, "running": 40, "succeeded": 12_460, "failed": 40},
        "total": 50_000,
        "complete": True,
        "rate": 250.0,
        "eta_s": 150.0,
        "created_at": "2026-01-01T00:00:00Z",
        "failures": [
            BatchFailure(cause="HTTP …", tasks=33, example="a", summary="HTTP 404"),
            BatchFailure(cause="timed out", tasks=7, example="b"),
        ],
    }
    return BatchStatus(name=name, **{**base, **overrides})


def make_rate_key(name: str) -> ResourceUse:
    return ResourceUse("target", name, "rate", 49, 50, f"rates.{name}", backlog=37_460)


SNAPSHOT = make_snapshot(
    batches=(make_batch(),),
    limits=(make_rate_key("shop"),),
    tasks=(make_task("a", "failed", name=None, label="shop.example/items/7", batch="import", reason="HTTP 404"),),
)


def test_a_small_screen_shows_batches_rate_keys_causes_and_what_a_task_fetches() -> None:
    text = render_small(SNAPSHOT, UiState())
    assert re.search(r"import batch . running \S+ 25% 2 min left", text)
    assert "40 tasks of import have failed 33 like this: HTTP 404" in text
    assert "shop.example" not in text, "the row of the batch stands for its tasks"
    assert re.search(r"shop \S+ 49 of 50 requests/s 37,460", render_text(SNAPSHOT, UiState()))

    text = render_small(replace(SNAPSHOT, tasks_of=(IMPORT, None)), type_keys(ON_BATCHES, "enter", state=SNAPSHOT))
    assert "12,500 of 50,000 ended 250 tasks/s" in text
    assert "33 HTTP 404\n7 timed out" in text
    assert re.search(r"shop.example/items/7 . failed HTTP 404", text)


def test_a_mesh_without_batches_shows_nothing_of_them() -> None:
    text = render_small(make_snapshot(are_batches_complete=False), UiState())
    assert "batch" not in text
    assert "rate key" not in text


def test_incomplete_counts_never_look_finished() -> None:
    batch = make_batch(tasks={"succeeded": 9}, total=9, complete=False, failures=[])
    snapshot = make_snapshot(batches=(batch,), are_batches_complete=False)
    for ui in (UiState(), type_keys(ON_BATCHES, "enter", state=snapshot)):
        text = render_small(snapshot, ui)
        assert "counts are incomplete" in text
        assert "100%" not in text
    assert "9 of 9+ ended" in text


@pytest.mark.parametrize("warnings", [0, 4])
@pytest.mark.parametrize("keys", [(), ("b",), ("enter",), ("enter", "down", "enter"), ("?",)])
def test_many_batches_fit_a_small_screen(keys: tuple[str, ...], warnings: int) -> None:
    failures = [BatchFailure(cause=f"{n} " + "long " * 50, tasks=1, example="a") for n in range(20)]
    snapshot = replace(
        SNAPSHOT,
        cluster=make_cluster(
            nodes=[make_node(f"n{n}") for n in range(9)], health=make_health(["w"] * warnings), sites=1
        ),
        batches=tuple(make_batch(f"{n}-" + "x" * 60, failures=failures) for n in range(40)),
        limits=tuple(make_rate_key(f"key{n}") for n in range(9)),
    )
    lines = render_lines(snapshot, type_keys(ON_BATCHES, *keys, state=snapshot), width=80, height=24)
    assert len(lines) <= 24
    assert keys == ("?",) or " 25%" in "".join(lines)


@pytest.mark.parametrize(
    ("keys", "command"),
    [
        (["p"], BulkCommand("pause", IMPORT, 37_500)),
        (["r"], BulkCommand("retry", IMPORT, 40)),
        (["enter", "r"], BulkCommand("retry", IMPORT, 40)),
        (["enter", "down", "down", "r"], BulkCommand("retry", IMPORT, 7, "timed out")),
        (["enter", "down", "p"], BulkCommand("pause", IMPORT, 37_500)),
        (["b", "d"], BulkCommand("delete", IMPORT, 50_000)),
    ],
)
def test_keys_ask_before_they_steer_a_batch(keys: list[str], command: BulkCommand) -> None:
    assert type_keys(ON_BATCHES, *keys, state=SNAPSHOT).unconfirmed == command
    assert type_keys(replace(ON_BATCHES, readonly=True), *keys, state=SNAPSHOT).unconfirmed is None


def test_esc_retraces_the_way_from_a_batch_to_a_task() -> None:
    snapshot = replace(SNAPSHOT, batches=(make_batch("other"), make_batch()))
    start = type_keys(UiState(), "b", "down", state=snapshot)
    on_cause = type_keys(start, "enter", "down", "enter", state=snapshot)
    assert not list_work_names(snapshot, on_cause), "these tasks were fetched for another list"

    snapshot = replace(snapshot, tasks_of=(IMPORT, "HTTP …"))
    assert type_keys(on_cause, "enter", state=snapshot).ref == "local-a"
    assert type_keys(on_cause, "enter", "esc", state=snapshot) == on_cause
    back = type_keys(on_cause, "esc", "esc", state=snapshot)
    assert (back.screen, back.cursor, back.task_scope) == ("batches", 1, (None, None))


@pytest.mark.costly
@pytest.mark.parametrize("is_tenant", [True, False])
async def test_a_batch_is_watched_paused_and_retried_by_cause(tmp_path: Path, *, is_tenant: bool) -> None:
    async with open_shop(tmp_path) as shop:
        watcher = MeshWatcher(shop.client if is_tenant else shop.owner, lambda: 100.0)

        async def has_backlog() -> bool:
            await watcher.refresh_snapshot(ON_BATCHES, rows=24)
            return any(limit.backlog for limit in watcher.snapshot.limits)

        await wait_until(has_backlog, "tasks wait for the key")
        limits = await press_keys(watcher, ON_BATCHES, *":limits", "enter")
        assert re.search(r"sales:shop .* requests/min \d+", render_small(watcher.snapshot, limits))

        await press_keys(watcher, ON_BATCHES, "p", "y")
        assert (await shop.client.get_batch("slow")).tasks["paused"] >= 30
        await press_keys(watcher, ON_BATCHES, "r", "y")
        assert "paused" not in (await shop.client.get_batch("slow")).tasks

        ui = await press_keys(watcher, ON_BATCHES, "down", "enter", "down", "enter")
        assert sorted(name.partition("/")[2] for name in list_work_names(watcher.snapshot, ui)) == ["gone/1", "gone/2"]
        assert re.search(r"/gone/2 . failed 404 Not Found", render_small(watcher.snapshot, ui))

        shop.broken.clear()
        ui = await press_keys(watcher, ui, "esc", "r", "y")
        assert ui.message == "retry items: 2 tasks"
        assert (await shop.client.wait_for_batch("items")).tasks == {"succeeded": 3, "failed": 1}


def test_a_retry_does_not_count_tasks_with_only_rejected_rows() -> None:
    mixed = make_batch(tasks={"failed": 38, "partial": 9})
    ui, _ = handle_key(ON_BATCHES, "r", make_snapshot(batches=[mixed]))
    assert ui.unconfirmed == BulkCommand("retry", IMPORT, 40)

    ui, _ = handle_key(ON_BATCHES, "r", make_snapshot(batches=[make_batch(tasks={"partial": 9}, failures=[])]))
    assert ui.unconfirmed is None
    assert "--dead-letters" in ui.message


def test_rejected_rows_and_warnings_are_shown_beside_failures() -> None:
    batch = make_batch(
        rejections=[BatchRejection(cause=str(n), rows=12, tasks=3, example="a", summary="too long") for n in range(20)],
        warnings=[BatchWarning(cause="more", tasks=5, example="a", summary="the API has more")],
    )
    snapshot = replace(SNAPSHOT, batches=(batch,))
    for keys, failure in (((*":warnings", "enter"), "HTTP 404"), (("enter",), "timed out")):
        text = render_small(snapshot, type_keys(ON_BATCHES, *keys, state=snapshot))
        assert "import has rejected 240 rows\ntoo long" in text
        assert "import has 5 warnings\nthe API has more" in text
        assert failure in text
    assert "+2 in :warnings" in render_small(snapshot, UiState())


def test_keys_in_the_list_ignore_what_a_batch_was_when_it_was_last_open() -> None:
    snapshot = make_snapshot(batches=(make_batch(),), batch=make_batch(state="paused", tasks={"paused": 50_000}))
    assert type_keys(UiState(), "p", state=snapshot).unconfirmed == BulkCommand("pause", IMPORT, 37_500)


@pytest.mark.costly
async def test_an_open_batch_that_is_deleted_is_no_longer_shown(tmp_path: Path) -> None:
    async with open_shop(tmp_path) as shop:
        watcher = MeshWatcher(shop.client, lambda: 100.0)
        await watcher.refresh_snapshot(UiState(), rows=24)
        ui = UiState(screen="batch", batch=TaskBatchRef("sales", "items"), focus="causes")
        await watcher.refresh_snapshot(ui, rows=24)
        assert "Failures" in render_small(watcher.snapshot, ui)

        await shop.client.control_tasks("delete", batch="items", yes=True)

        async def is_gone() -> bool:
            await watcher.refresh_snapshot(ui, rows=24)
            return "no batch" in render_small(watcher.snapshot, ui)

        await wait_until(is_gone, "the screen says that the batch is gone", within=60)
        assert type_keys(ui, "r", state=watcher.snapshot).unconfirmed is None


@pytest.mark.parametrize(("succeeded", "is_reported"), [(0, True), (5000, False)])
def test_a_batch_is_reported_if_most_of_its_attempts_fail(succeeded: int, *, is_reported: bool) -> None:
    batch = make_batch(tasks={"pending": 900, "succeeded": succeeded}, failures=[])
    snapshot = make_snapshot(batches=(batch,))
    data = {"task": "t", "batch": "import", "state": "retrying", "error": "it is loopback; allow it"}
    for _ in range(30):
        log = record_event(snapshot.events, Event(id="1", kind="task", data=data), snapshot.estimate_mesh_time(100))
        snapshot = replace(snapshot, events=log)

    text = render_small(snapshot, UiState())
    assert ("Most attempts in import fail it is loopback\n→ allow it" in text) == is_reported


def test_a_batch_shows_only_its_own_rate_key() -> None:
    task = make_task("a", "pending", batch="import", spec={"limits": {"rate_key": "shop"}})
    limits = (make_rate_key("shop"), make_rate_key("other"))
    snapshot = make_snapshot(batches=(make_batch(),), tasks=(task,), limits=limits)
    text = render_small(snapshot, UiState(screen="batch", batch=IMPORT))
    assert "limits shop: 37,460 tasks waiting, 49 of 50 requests/s\n" in text


def test_a_batch_whose_nodes_do_not_answer_does_not_look_empty() -> None:
    batch = make_batch(tasks={}, total=0, complete=False, failures=[], rate=None, eta_s=None)
    text = render_text(make_snapshot(batches=(batch,)), ON_BATCHES)
    assert "its nodes do not answer" in text
    assert "0 tasks or more" not in text
    assert "import 0 rows written" not in text
