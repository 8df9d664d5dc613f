"""One real node: a new task takes the table or folder of a deleted task, and of no other."""

import shutil
from typing import Any

import pytest

from collect_node import Unconfirmed
from tests.integration.one_row_shop import ALL_TABLES, TABLE, Shop, shop
from tests.plugins.databases import query_sqlite
from tests.plugins.shared.tables.stores import STORES

__all__ = ["shop"]

pytestmark = [pytest.mark.slow, pytest.mark.processes]

FOLDER = {"plugin": "jsonl", "path": "out"}
INCREMENTAL: dict[str, Any] = {"mode": "incremental", "incremental": {"field": "id"}}


@pytest.mark.parametrize(
    ("sink", "old", "new", "refresh"),
    [
        pytest.param(TABLE, INCREMENTAL, {}, {}, marks=pytest.mark.core),
        (TABLE, {}, INCREMENTAL, {}),
        (FOLDER, INCREMENTAL, {}, {}),
        (FOLDER, {}, INCREMENTAL, {}),
        (TABLE | {"table": "{stream}"}, ALL_TABLES, ALL_TABLES, {}),
        (TABLE | {"table": "{stream}"}, ALL_TABLES, ALL_TABLES | INCREMENTAL, {"streams": ["t"]}),
    ],
)
async def test_a_confirmed_refresh_takes_over(shop: Shop, sink: Any, old: Any, new: Any, refresh: Any) -> None:
    assert await shop.submit("old", sink, **old) == ""
    for _ in range(3):  # its generation is then above that of the new task
        assert await shop.run("old", full_refresh=True, yes=True) == ""
    shop.set_row(2)
    assert "belongs to task old" in await shop.submit("new", sink, **new)

    await shop.client.delete_task("old", yes=True)
    assert "belongs to task old, which was deleted" in await shop.run("new")
    with pytest.raises(Unconfirmed, match="would take over"):
        await shop.run("new", full_refresh=True, **refresh)
    assert shop.read_keys(sink) == [1]

    assert await shop.run("new", full_refresh=True, yes=True, **refresh) == ""
    assert shop.read_keys(sink) == [2]
    shop.set_row(3)
    assert await shop.run("new") == ""
    assert shop.read_keys(sink) == ([2, 3] if "incremental" in new else [3])


@pytest.mark.parametrize("sink", [TABLE, FOLDER])
async def test_one_living_writer_keeps_the_table(shop: Shop, sink: Any) -> None:
    for name in ("old", "living"):
        assert await shop.submit(name, sink | {"mode": "append"}) == ""
    await shop.client.delete_task("old", yes=True)

    await shop.submit("new", sink)
    assert "belongs to task living" in await shop.run("new", full_refresh=True, yes=True)
    assert shop.read_keys(sink) == [1, 1]


async def test_a_task_of_another_mesh_is_not_deleted(shop: Shop) -> None:
    await shop.submit("old", TABLE)
    await shop.client.delete_task("old", yes=True)
    forge = "UPDATE _collect_identities SET identity = json_set(identity, '$.created_ms', 1)"
    query_sqlite(shop.mesh.root / "out.db", forge)

    await shop.submit("new", TABLE)
    error = await shop.run("new", full_refresh=True, yes=True)
    assert "it belongs to task old; this task would replace its rows" in error
    assert "If that task is gone, remove its copy" in error


async def test_a_task_that_has_left_its_identity_takes_over_too(shop: Shop) -> None:
    await shop.submit("old", TABLE)
    shop.set_row(2)
    await shop.submit("new", TABLE | {"mode": "append"})
    task = await shop.client.get_task("new")
    identity = f"SELECT '{task.id}', target, identity FROM _collect_identities"
    query_sqlite(shop.mesh.root / "out.db", f"INSERT INTO _collect_identities {identity}")

    await shop.client.delete_task("old", yes=True)
    assert await shop.run("new", full_refresh=True, yes=True) == ""
    assert shop.read_keys(TABLE) == [2]


async def test_a_collection_is_taken_over(shop: Shop, request: pytest.FixtureRequest) -> None:
    store = STORES["mongodb"](request.getfixturevalue)
    sink = {"plugin": "mongodb", **store.locate_table("t")}
    assert await shop.submit("old", sink) == ""
    await shop.client.delete_task("old", yes=True)
    shop.set_row(2)

    assert "task old, which was deleted" in await shop.submit("new", sink)
    assert await shop.run("new", full_refresh=True, yes=True) == ""
    assert [row["id"] for row in store.read_table("t")] == [2]


async def test_verify_names_the_task_that_has_taken_a_folder(shop: Shop) -> None:
    assert await shop.submit("old", FOLDER) == ""
    shutil.rmtree(shop.mesh.root / "out")
    assert await shop.submit("new", FOLDER) == ""
    findings = [line.finding.what async for line in shop.client.verify_data() if line.finding]
    assert findings == ["belongs to task new"]
