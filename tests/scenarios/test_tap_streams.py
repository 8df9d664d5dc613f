"""A tap with several streams writes to Parquet and SQLite while its node is killed. DuckDB and SELECT judge."""

import datetime as dt
import json
import random
import sqlite3
import sys
from contextlib import closing
from decimal import Decimal
from pathlib import Path
from typing import Any

import duckdb
import pytest

from collect_node.schema.tasks import Task
from tests.scenarios.mesh import Mesh, fetch_task, submit_task, wait_for_end, wait_for_records, wait_until

pytestmark = pytest.mark.processes

INTEGER, TEXT = {"type": ["null", "integer"]}, {"type": "string"}
ORDER = {
    "id": INTEGER,
    "total": {"type": "number", "multipleOf": 0.01},
    "day": {"type": "string", "format": "date"},
    "weight": INTEGER,
    "ratio": {"type": "number"},
    "tags": {"type": "array"},
}
STREAMS = {
    "orders": (ORDER, ["id"], "INCREMENTAL"),
    "items": ({"order_id": INTEGER, "line": INTEGER, "sku": TEXT}, ["order_id", "line"], "INCREMENTAL"),
    "countries": ({"code": TEXT}, ["code"], "FULL_TABLE"),
    "returns": ({"id": INTEGER}, ["id"], "FULL_TABLE"),
}
TASK = {"name": "t", "mode": "incremental", "source": {"plugin": "singer", "program": "tap"}}
TO_TABLES = {"plugin": "sqlite", "path": "copy.db", "table": "{stream}"}


def make_mesh(folder: Path) -> Mesh:
    mesh = Mesh(folder, ["a"])
    with mesh.config.open("a") as config:
        config.write(f'[exec.programs]\ntap = ["{sys.executable}", "-IS", "{Path(__file__).with_name("tap.py")}"]\n')
    entries = [
        {"stream": name, "schema": {"properties": fields}, "key_properties": key, "replication_method": method}
        for name, (fields, key, method) in STREAMS.items()
    ]
    write_files(mesh, streams={"streams": entries})
    return mesh


def write_files(mesh: Mesh, **contents: Any) -> None:
    for name, content in contents.items():
        (mesh.root / f"{name}.json").write_text(json.dumps(content))


def generate_order(rng: random.Random, number: int) -> dict[str, Any]:
    day = dt.date(2024, 1, 1) + dt.timedelta(rng.randrange(999))
    total, weight = rng.randrange(10**9) / 100, rng.randrange(99)
    return {"id": number, "total": total, "day": str(day), "weight": weight, "ratio": rng.random(), "tags": [number]}


def select(mesh: Mesh, query: str) -> list[Any]:
    with closing(sqlite3.connect(mesh.root / "copy.db")) as db:
        return db.execute(query).fetchall()


async def run_again(mesh: Mesh) -> Task:
    (mesh.root / "starts.log").unlink()
    (node,) = mesh.nodes
    before = (await fetch_task(node, "t")).run
    async with node.open_client() as client:
        await client.control_task("t", "run")

    async def has_begun() -> bool:
        run = (await fetch_task(node, "t")).run
        return run is not None and before is not None and run.id != before.id

    await wait_until(has_begun, "the next run")
    return await wait_for_end(node, "t")


async def test_each_stream_has_its_own_types_key_and_state(tmp_path: Path) -> None:
    mesh, rng = make_mesh(tmp_path), random.Random(1)
    (node,) = mesh.nodes
    orders = [generate_order(rng, number) for number in range(300)]
    orders[200] |= {"weight": 0.5, "ratio": float("inf"), "total": 1.005}  # the tap breaks its own schema
    orders[201]["day"] = "soon"
    items = [{"order_id": number // 3, "line": number % 3, "sku": f"s{number}"} for number in range(100)]
    write_files(
        mesh, orders=orders, items=items, countries=[{"code": "DE"}, {"code": "FR"}], returns=[{"id": None}, {"id": 7}]
    )
    (mesh.root / "hold").touch()
    rules = {"items": {"transform": [{"plugin": "fields", "rename": {"sku": "article"}}]}}
    async with mesh:
        sinks = [{"plugin": "parquet", "path": "lake"}, TO_TABLES]
        await submit_task(node, {**TASK, "streams": rules, "sink": sinks, "expect": {"records": 0}})
        await wait_for_records(node, "t", 150, 120)
        await node.kill()
        (mesh.root / "hold").unlink()
        await node.start()
        task = await wait_for_end(node, "t")
        assert task.state == "partial", task
        assert select(mesh, "SELECT id FROM returns") == [(7,)], "SQLite must not invent a key"
        changed = {**items[0], "sku": "changed"}
        orders.append(generate_order(rng, 300))
        write_files(mesh, orders=orders, items=[*items, changed], countries=[{"code": "DE"}], returns=[])
        assert (await run_again(mesh)).state == "succeeded"
    assert [*map(json.loads, (mesh.root / "starts.log").read_text().splitlines())] == [
        [[], None],
        [["orders"], {"orders": 300}],
        [["items"], {"items": 100}],
        [["countries"], None],
        [["returns"], None],
    ]

    def read_lake(stream: str, columns: str = "*") -> list[Any]:
        return duckdb.execute(f"SELECT {columns} FROM '{mesh.root}/lake/{stream}/*.parquet' ORDER BY ALL").fetchall()

    del orders[201]
    typed = [
        (at["id"], Decimal(str(at["total"])), dt.date.fromisoformat(at["day"]), at["weight"], at["ratio"])
        for at in orders
    ]
    stored = select(mesh, "SELECT id, total, day, weight, ratio FROM orders ORDER BY id")
    assert [(row[0], Decimal(str(row[1])), dt.date.fromisoformat(row[2]), *row[3:]) for row in stored] == typed
    assert read_lake("orders", "id, total, day, weight, ratio") == typed
    assert read_lake("items") == sorted(tuple(item.values()) for item in (*items, changed))
    stored = select(mesh, "SELECT order_id, line, article FROM items ORDER BY 1, 2")
    assert stored == [tuple(item.values()) for item in (changed, *items[1:])]
    assert read_lake("countries") == select(mesh, "SELECT code FROM countries") == [("DE",)]
    assert read_lake("returns") == select(mesh, "SELECT id FROM returns") == []


async def test_streams_from_a_log_run_as_one_process(tmp_path: Path) -> None:
    mesh = make_mesh(tmp_path)
    (node,) = mesh.nodes
    item = {"order_id": 1, "line": 1, "sku": "a"}
    write_files(mesh, orders=[{"id": 1}], items=[item])
    metadata = {"*": {"replication-method": "LOG_BASED"}}
    source = {"plugin": "singer", "program": "tap", "streams": ["orders", "items"], "metadata": metadata}
    async with mesh:
        await submit_task(node, spec := {**TASK, "source": source, "sink": TO_TABLES})
        assert "set combine_streams = true" in str(await wait_for_end(node, "t"))
        async with node.open_client() as client:
            await client.replace_task("t", {**spec, "name": "t", "combine_streams": True}, yes=True)
        await wait_for_end(node, "t")
        assert (await run_again(mesh)).state == "succeeded"
        write_files(mesh, orders=[{"id": 1}, {"id": 2}], items=[item, {**item, "sku": "b"}])
        assert (await run_again(mesh)).state == "succeeded"
    assert json.loads((mesh.root / "starts.log").read_text().splitlines()[-1]) == [
        ["orders", "items"],
        {"orders": 1, "items": 1},
    ]
    assert select(mesh, "SELECT id FROM orders") == [(1,), (2,)]
    assert select(mesh, "SELECT sku FROM items") == [("a",), ("b",)]


@pytest.mark.parametrize(("returned", "state"), [(1, "failed"), (2, "succeeded")])
async def test_combined_streams_do_not_overwrite_each_other(tmp_path: Path, returned: int, state: str) -> None:
    mesh = make_mesh(tmp_path)
    (node,) = mesh.nodes
    write_files(mesh, orders=[{"id": 1}], returns=[{"id": returned}])
    source = {"plugin": "singer", "program": "tap", "streams": ["orders", "returns"]}
    sink = TO_TABLES | {"table": "merged", "mode": "upsert", "key": ["id"]}
    async with mesh:
        await submit_task(node, {**TASK, "source": source, "sink": sink, "combine_streams": True})
        task = await wait_for_end(node, "t")
    assert task.state == state
    assert ("orders and returns have rows with the same key" in str(task)) == (state == "failed")
