"""Whole databases go through real nodes, each table as a stream of its own."""

import asyncio
import io
import zipfile
from pathlib import Path
from typing import Any

import asyncpg
import duckdb
import pytest
from pymongo import MongoClient

from collect_node.schema.tasks import Task
from tests.plugins.buckets import Files, bucket
from tests.plugins.databases import ScratchDatabase, postgres
from tests.plugins.sample_data import read_sqlite_table
from tests.scenarios import flights
from tests.scenarios.mesh import Mesh, Node, submit_task, wait_for_end
from tests.scenarios.node_kills import _run_mesh, _run_with_kill
from tests.support.outside_data import needs_flights
from tests.support.servers import open_bucket

__all__ = ["bucket", "postgres"]

pytestmark = pytest.mark.processes

TABLES = {
    "airlines": "carrier text PRIMARY KEY, name text",
    "airports": "faa text PRIMARY KEY, name text, lat float8, lon float8, alt int, tz int, dst text, tzone text",
    "planes": "tailnum text PRIMARY KEY, year int, type text, manufacturer text, model text, engines int, seats int, "
    "speed int, engine text",
    "weather": "origin text, year int, month int, day int, hour int, temp numeric(5,2), dewp numeric(5,2), "
    "humid numeric(5,2), wind_dir int, wind_speed float8, wind_gust float8, precip float8, pressure float8, "
    "visib float8, time_hour timestamptz, PRIMARY KEY (origin, time_hour)",
    "flights": "year int, month int, day int, dep_time int, sched_dep_time int, dep_delay int, arr_time int, "
    "sched_arr_time int, arr_delay int, carrier text, flight int, tailnum text, origin text, dest text, air_time int, "
    "distance int, hour int, minute int, time_hour timestamptz",
}
"""The flights have no primary key, and three tables have no cursor."""


async def load_tables(db: asyncpg.Connection, where: str) -> None:
    """Add the rows of nycflights13 that meet the condition. Only the tables with a time are filtered."""
    for name, columns in TABLES.items():
        file = flights.SOURCE.with_name(f"{name}.csv")
        data = zipfile.ZipFile(flights.SOURCE).read(file.name) if name == "flights" else file.read_bytes()
        await db.execute(f"CREATE TABLE IF NOT EXISTS {name} ({columns})")
        if "time_hour" not in columns:
            await db.execute(f"TRUNCATE {name}")
        condition = where if "time_hour" in columns else None
        await db.copy_to_table(name, source=io.BytesIO(data), format="csv", header=True, null="NA", where=condition)


async def run_again(node: Node, task: str) -> Task:
    async with node.open_client() as client:
        await client.control_task(task, "run")
    return await wait_for_end(node, task)


def download_bucket(bucket: Files, folder: Path) -> None:
    store = open_bucket(bucket.url)
    for meta in store.list("lake").collect():
        (file := folder / meta["path"]).parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(bytes(store.get(meta["path"]).bytes()))


@needs_flights
@pytest.mark.campaign
async def test_five_tables_go_to_parquet_on_s3_incrementally_and_survive_a_kill(
    tmp_path: Path, postgres: ScratchDatabase, bucket: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLLECT_SECRET_S3_KEY", "secret")
    s3 = {"endpoint": bucket.url, "access_key": "me", "secret_key": {"secret": "S3_KEY"}}
    spec = {
        "name": "lake",
        "mode": "incremental",
        "incremental": {"field": "time_hour"},
        "source": {"plugin": "sql", "url": postgres.url, "schema": "public"},
        "sink": {"plugin": "parquet", "path": "s3://files/lake/{stream}", "s3": s3},
        "limits": {"rate": 60_000},  # or the run may be done before the kill
    }
    db = await asyncpg.connect(postgres.url)
    try:
        await load_tables(db, "time_hour < '2013-10-01T00:00:00Z'")
        async with _run_mesh(tmp_path) as mesh:
            await _run_with_kill(mesh, spec, records=30_000)
            await load_tables(db, "time_hour >= '2013-10-01T00:00:00Z'")
            await db.execute("DELETE FROM planes WHERE year < 1990")
            task = await run_again(next(node for node in mesh.nodes if node.running), "lake")
        later = await db.fetchval("SELECT count(*) FROM flights WHERE time_hour >= '2013-10-01T00:00:00Z'")
        for name in TABLES:
            await db.copy_from_table(name, output=tmp_path / f"{name}.csv", format="csv", header=True)
    finally:
        await db.close()
    assert task.state == "succeeded", task
    assert next(stream.records.read for stream in task.streams if stream.name == "flights") == later
    await asyncio.to_thread(download_bucket, bucket, tmp_path)
    with duckdb.connect() as oracle:
        for name, columns in TABLES.items():
            oracle.execute(f"CREATE TABLE {name} ({columns}); COPY {name} FROM '{tmp_path / name}.csv' (HEADER)")
            source, copy = oracle.table(name), oracle.read_parquet(f"{tmp_path}/lake/{name}/*.parquet")
            assert (copy.columns, copy.types) == (source.columns, source.types), name
            assert (len(copy), len(copy.except_(source)), len(source.except_(copy))) == (len(source), 0, 0), name


async def run_task(mesh: Mesh, spec: dict[str, Any]) -> Task:
    await mesh.wait_until_ready()
    return await wait_for_end(mesh.nodes[0], (await submit_task(mesh.nodes[0], spec)).id)


async def test_a_table_that_cannot_be_read_holds_back_no_other(tmp_path: Path, postgres: ScratchDatabase) -> None:
    """SQLite ignores the case of table names, so two of the tables would overwrite each other."""
    reader, tables = f"reader_{postgres.name}", {"orders": 1, '"Orders"': 2, "salaries": 3}
    postgres.run(
        *(f"CREATE TABLE {name} (id int PRIMARY KEY)" for name in tables),
        *(f"INSERT INTO {name} VALUES ({id_})" for name, id_ in tables.items()),
        f"CREATE ROLE {reader} LOGIN",
        f'GRANT SELECT ON orders, "Orders" TO {reader}',
    )
    url = f"postgresql://{reader}@{postgres.url.partition('@')[2]}"
    spec = {
        "source": {"plugin": "sql", "url": url, "schema": "public"},
        "sink": {"plugin": "sql", "path": "copy.db", "table": "{stream}"},
        "streams": {"salaries": {"mode": "full"}},
    }
    async with _run_mesh(tmp_path, "a") as mesh:
        task = await run_task(mesh, spec)
        assert (task.state, (task.reason or "").partition(":")[0]) == ("partial", "table salaries failed")
        postgres.run(f"GRANT SELECT ON salaries TO {reader}")
        task = await run_again(mesh.nodes[0], task.id)
    copies = {row.name: read_sqlite_table(mesh.root / "copy.db", row.label or row.name) for row in task.streams}
    assert copies == {name.strip('"'): [{"id": id_}] for name, id_ in tables.items()}


async def test_a_schema_is_kept_up_to_date_in_postgresql(tmp_path: Path, postgres: ScratchDatabase) -> None:
    """The copy of one table exists already, and has a foreign key to another."""
    items = "items (sku text, order_id int REFERENCES {}orders, at int, PRIMARY KEY (sku, order_id))"
    postgres.run(
        "CREATE SCHEMA copy",
        *(f"CREATE TABLE {schema}orders (id int PRIMARY KEY, at int)" for schema in ("", "copy.")),
        *(f"CREATE TABLE {schema}{items.format(schema)}" for schema in ("", "copy.")),
        "CREATE TABLE log AS SELECT 'same' AS line FROM generate_series(1, 3)",
        "INSERT INTO orders SELECT n, n FROM generate_series(1, 2000) n",
        "INSERT INTO items SELECT 'a', id, 1 FROM orders",
    )
    database = {"plugin": "sql", "url": postgres.url}
    spec = {
        "mode": "incremental",
        "incremental": {"field": "at"},
        "source": {**database, "schema": "public"},
        "sink": {**database, "schema": "copy", "table": "{stream}"},
    }
    async with _run_mesh(tmp_path, "a") as mesh:
        task = await run_task(mesh, spec)
        postgres.run("INSERT INTO orders VALUES (0, 3000)", "UPDATE items SET at = 2 WHERE order_id < 9")
        assert (await run_again(mesh.nodes[0], task.id)).state == "succeeded"
    for table in ("orders", "items", "log"):
        query = f"SELECT * FROM {{}}.{table} ORDER BY {table}"
        assert postgres.fetch_rows(query.format("copy")) == postgres.fetch_rows(query.format("public"))


@pytest.mark.campaign
async def test_each_collection_of_a_database_is_a_stream(tmp_path: Path, mongodb: str) -> None:
    source, copy = (f"{mongodb}/{name}_{tmp_path.name[-8:]}?directConnection=true" for name in ("shop", "copy"))
    spec = {
        "mode": "incremental",
        "incremental": {"field": "version"},
        "source": {"plugin": "mongodb", "url": source},
        "sink": {"plugin": "mongodb", "url": copy, "collection": "{stream}"},
    }
    with MongoClient[dict[str, Any]](source) as first, MongoClient[dict[str, Any]](copy) as second:
        shop, copied = first.get_default_database(), second.get_default_database()
        shop.orders.insert_many([{"_id": number, "version": number} for number in range(5)])
        shop.tags.insert_many([{"name": "new"}, {"name": "old"}])
        async with _run_mesh(tmp_path, "a") as mesh:
            task = await run_task(mesh, spec)
            shop.orders.replace_one({"_id": 1}, {"version": 9, "paid": True})
            shop.tags.delete_one({"name": "old"})
            task = await run_again(mesh.nodes[0], task.id)
        assert [(row.name, row.state, row.key, row.cursor) for row in task.streams] == [
            ("orders", "succeeded", ["_id"], 9),
            ("tags", "succeeded", [], None),
        ]
        for name in ("orders", "tags"):
            assert list(copied[name].find(sort=[("_id", 1)])) == list(shop[name].find(sort=[("_id", 1)]))


async def test_changes_are_upserted_by_the_key_of_their_source(tmp_path: Path, mongodb: str) -> None:
    url = f"{mongodb}/changes_{tmp_path.name[-8:]}?directConnection=true"
    spec = {
        "mode": "incremental",
        "source": {"plugin": "mongodb-changes", "url": url, "collection": "orders", "idle_timeout": 0.5},
        "sink": {"plugin": "sql", "path": "copy.db", "table": "{stream}", "mode": "upsert"},
    }
    with MongoClient[dict[str, Any]](url) as client:
        orders = client.get_default_database().orders
        orders.insert_one({"_id": 1, "total": 1})
        async with _run_mesh(tmp_path, "a") as mesh:
            task = await run_task(mesh, spec)
            orders.replace_one({"_id": 1}, {"total": 2})
            await run_again(mesh.nodes[0], task.id)
    assert [(row["_id"], row["total"]) for row in read_sqlite_table(mesh.root / "copy.db", "orders")] == [(1, 2)]
