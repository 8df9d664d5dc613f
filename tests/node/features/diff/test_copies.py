"""What sinks give as their copy, and what a repair may change."""

import contextlib
import sqlite3
import uuid
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from pymongo import MongoClient

from collect_node._plugin.copies import CopyContext, RowSelection
from collect_node.plugin import Batch, Permanent
from collect_node.plugin.testing import TASK_ID
from node.execution.row_comparison.repair import repair_rows
from tests.node.features.diff.routes import DATABASES, Route, summarize
from tests.plugins.buckets import PLACES, open_place
from tests.plugins.databases import ScratchDatabase, base, name_state_table
from tests.support.typed_tables import open_system

__all__ = ["base"]
SOURCE = {"plugin": "sql", "path": "source.db", "table": "t"}


def change_source(folder: Path, script: str) -> None:
    with contextlib.closing(sqlite3.connect(folder / "source.db")) as db:
        db.executescript(script)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    change_source(tmp_path, "CREATE TABLE t (id INTEGER PRIMARY KEY, v TEXT); INSERT INTO t VALUES (1, 'a'), (2, 'b')")
    return tmp_path


@pytest.mark.parametrize("on_delete", ["keep", "soft_delete", "delete"])
async def test_on_delete_is_respected(base: ScratchDatabase, folder: Path, on_delete: str) -> None:
    sink = {"plugin": "sql", "url": base.url, "table": "t", "on_delete": on_delete}
    await (route := Route(folder, SOURCE, sink, mode="upsert")).copy()
    base.run("ALTER TABLE t ADD note text", "UPDATE t SET note = 'mine', v = 'wrong'")
    change_source(folder, "DELETE FROM t WHERE id = 2")
    queries = [f"SELECT * FROM {name_state_table(base.url, name)}" for name in ("positions", "targets", "tables")]
    state = [*map(base.fetch_rows, queries)]
    result = await route.compare()
    assert summarize(result) == {("changed", 1, "v"), *[("extra", 2)] * (on_delete != "keep")}
    assert result.kept == (on_delete == "keep")
    await route.repair(result)
    assert (await route.compare()).is_equal
    rows = base.fetch_rows("SELECT * FROM t ORDER BY id")
    assert [(row["v"], row["note"]) for row in rows] == [("a", "mine"), *[("wrong", "mine")] * (on_delete != "delete")]
    assert state == [*map(base.fetch_rows, queries)]
    async with route.start_plugin() as plugin:
        assert await plugin.verify_published(TASK_ID, accept=False) == ""

    change_source(folder, "INSERT INTO t VALUES (2, 'back'), (3, 'new')")
    await route.repair(await route.compare())
    assert (await route.compare()).is_equal
    change_source(folder, "DELETE FROM t WHERE id = 3")
    await route.copy()  # the task knows the repaired row as its own
    assert (await route.compare()).is_equal


@pytest.mark.parametrize("on_delete", ["keep", "soft_delete", "delete"])
async def test_on_delete_is_respected_in_mongodb(mongodb: str, folder: Path, on_delete: str) -> None:
    url = f"{mongodb}/{uuid.uuid4().hex}?directConnection=true"

    def list_live_ids() -> list[int]:
        with MongoClient[Any](url) as client:
            return sorted(row["id"] for row in client.get_default_database().t.find({"_deleted_at": None}))

    sink = {"plugin": "mongodb", "url": url, "collection": "t", "on_delete": on_delete}
    await (route := Route(folder, SOURCE, sink, mode="upsert")).copy()
    change_source(folder, "DELETE FROM t WHERE id = 2")
    result = await route.compare()
    assert summarize(result) == {*[("extra", 2)] * (on_delete != "keep")}
    await route.repair(result)
    assert (await route.compare()).is_equal
    assert list_live_ids() == ([1, 2] if on_delete == "keep" else [1])

    change_source(folder, "INSERT INTO t VALUES (2, 'b'), (3, 'new')")
    await route.repair(await route.compare())
    assert list_live_ids() == [1, 2, 3]
    change_source(folder, "DELETE FROM t WHERE id = 3")
    await route.copy()  # the task knows the repaired document as its own
    assert list_live_ids() == ([1, 2, 3] if on_delete == "keep" else [1, 2])


async def test_lost_columns_keys_and_tables(base: ScratchDatabase, folder: Path) -> None:
    await (route := Route(folder, SOURCE, {"plugin": "sql", "url": base.url, "table": "t"})).copy()
    base.run(
        "CREATE TABLE u AS SELECT id FROM t", "DROP TABLE t", "ALTER TABLE u RENAME TO t", "INSERT INTO t VALUES (2)"
    )
    result = await route.compare()
    assert summarize(result) == {("changed", 1, "v"), ("changed", 2, "v"), ("duplicate", 2)}
    await route.repair(result)
    assert base.fetch_rows("SELECT * FROM t ORDER BY id") == [{"id": 1, "v": "a"}, {"id": 2, "v": "b"}]
    base.run("DROP TABLE t")
    result = await route.compare()
    assert result.counts == {"missing": 2}
    with pytest.raises(Permanent, match="does not exist"):
        await route.repair(result)


@pytest.mark.usefixtures("postgresql", "mysql8", "mongodb")
@pytest.mark.parametrize("system", DATABASES)
async def test_a_repair_never_overwrites_a_newer_row(request: pytest.FixtureRequest, folder: Path, system: str) -> None:
    route = Route(folder, SOURCE, open_system(request, system, folder / "sink").plugin, mode="upsert")
    await route.copy()
    change_source(folder, "UPDATE t SET v = 'older'; INSERT INTO t VALUES (3, 'older')")

    async def read_before_the_task(selection: RowSelection) -> AsyncIterator[Batch]:
        batches = [batch async for batch in route.read_source()]
        if selection.keys == [[1], [2], [3]]:
            change_source(folder, "UPDATE t SET v = iif(id = 2, 'b', 'newer')")
            await route.copy()
            change_source(folder, "UPDATE t SET v = 'older' WHERE id = 2")
        for batch in batches:
            yield batch

    async with route.start_plugin() as sink:
        repaired = await repair_rows(sink, route.context, [[1], [2], [3]], read_before_the_task)
    assert [row.key for row in repaired] == [{"id": 2}]
    assert (await route.compare()).is_equal


@pytest.mark.costly
@pytest.mark.parametrize("plugin", ["parquet", "csv", "jsonl"])
@pytest.mark.parametrize("place", ["folder", "file", *PLACES])
@pytest.mark.campaign("*azurite*")
async def test_only_published_files_count(
    request: pytest.FixtureRequest, folder: Path, plugin: str, place: str
) -> None:
    sink: dict[str, Any] = {"plugin": plugin, "path": f"out.{plugin}" if place == "file" else "out"}
    if place in PLACES:
        remote = open_place(request, place)
        sink |= {"path": f"{remote.base}/out", **remote.tables}
    route = Route(folder, SOURCE, sink, mode="append")
    assert (await route.compare()).counts == {"missing": 2}
    await route.copy()
    change_source(folder, "UPDATE t SET v = 'c' WHERE id = 2")
    await route.copy(publish=False)
    assert summarize(await route.compare()) == {("changed", 2, "v")}
    await route.copy()
    result = await route.compare()
    assert (summarize(result), result.superseded, result.kept) == ({("duplicate", 1)}, 1, 0)


@pytest.mark.parametrize("plugin", ["parquet", "csv", "jsonl"])
async def test_a_lost_or_damaged_file_is_noticed(folder: Path, plugin: str) -> None:
    await (route := Route(folder, SOURCE, {"plugin": plugin, "path": "out"})).copy()
    (file,) = (folder / "out").glob(f"*.{plugin}")
    file.write_text("id,v\n1\n")
    with pytest.raises(Permanent, match="cannot be read"):
        await route.compare()
    file.unlink()
    assert (await route.compare()).counts == {"missing": 2}


async def test_a_history_is_refused(folder: Path) -> None:
    async with Route(folder, SOURCE, {"plugin": "jsonl", "path": "out"}).start_plugin() as sink:
        with pytest.raises(Permanent, match="history"):
            await sink.describe_copy(CopyContext(task=TASK_ID, mode="append", changes=True))
