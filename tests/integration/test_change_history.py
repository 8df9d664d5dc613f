"""The history of a whole schema, in files and queues. Applying it in order must give the tables of the source."""

import asyncio
import contextlib
import json
import random
import shutil
import signal
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import Any

import aiormq
import duckdb
import pytest
import redis as redis_client
from aiohttp import web
from aiohttp.test_utils import TestServer

from collect_node import ProblemError, RunFailed
from tests.plugins.buckets import Place, remote
from tests.scenarios.mesh import fetch_shards, wait_until
from tests.support.postgresql_replication import BANK, Replication, connect, generate_transaction, start_replication

__all__ = ["remote"]

pytestmark = [pytest.mark.processes, pytest.mark.slow]
SMALL_BANK = BANK.replace("25000", "500")
COLUMNS = {"accounts": ("id", "balance", "photo"), "notes": ("shop", "id", "body"), "visits": ("account", "amount")}
KEYS = {"accounts": ("id",), "notes": ("shop", "id")}
Row = dict[str, Any]


@pytest.fixture
async def task(postgresql_logical: str, tmp_path: Path) -> AsyncIterator[Replication]:
    async with start_replication(postgresql_logical, tmp_path) as replication:
        yield replication


def apply_history(table: str, records: Iterable[Row]) -> Counter[tuple[Any, ...]]:
    """Return the rows that the records of one table lead to."""
    rows, counts, gone = dict[Any, Row](), Counter[tuple[Any, ...]](), dict[str, Any]()
    for record in records:
        key = tuple(record.get(name) for name in KEYS.get(table, COLUMNS[table]))
        if record["_change"] in ("truncate", "reload"):
            rows, counts = {}, Counter()
        elif table not in KEYS:
            counts[key] += -1 if record["_change"] == "delete" else 1
        elif record["_change"] == "delete":
            gone = rows.pop(key, {})
        else:
            old, omitted = gone if record.get("_previous_key") else rows.get(key, {}), record.get("_unchanged") or ()
            rows[key] = record | {name: old.get(name) for name in COLUMNS[table] if name in omitted}
    return +counts + Counter(tuple(row.get(name) for name in COLUMNS[table]) for row in rows.values())


def list_differences(task: Replication, records: list[Row]) -> list[str]:
    return [
        table
        for table, columns in COLUMNS.items()
        if apply_history(table, (record for record in records if record["_table"] == table))
        != Counter(tuple(row.values()) for row in task.source.fetch_rows(f"SELECT {', '.join(columns)} FROM {table}"))
    ]


def read_files(folder: Path, suffix: str) -> list[Row]:
    """Read the history of each table with DuckDB."""
    records = []
    for table in COLUMNS:
        options = ", allow_quoted_nulls = false" * (suffix == "csv")
        reader = f"read_{suffix.removesuffix('l')}('{folder}/{table}/*.{suffix}', union_by_name = true{options})"
        with duckdb.connect() as db, contextlib.suppress(duckdb.IOException):
            records += db.sql(f"FROM {reader} ORDER BY _sequence").to_arrow_table().to_pylist()
    assert len({record["_sequence"] for record in records}) == len(records)
    return records


def generate_workload(seed: str) -> str:
    chance = random.Random(seed)
    return "; ".join(generate_transaction(chance) for _ in range(60))


@pytest.mark.parametrize("suffix", ["parquet", "jsonl", "csv"])
@pytest.mark.campaign("jsonl", "csv")
async def test_each_table_gets_a_folder(task: Replication, suffix: str) -> None:
    folder = task.mesh.root / "out"
    await task.run_task(SMALL_BANK.replace("n % 2 * 100", "1 + n % 2 * 100"), sink={"plugin": suffix, "path": "out"})
    await task.run_task(
        f"{generate_workload(suffix).replace(', 0) WHERE', ', 1) WHERE')}; TRUNCATE notes; "
        "INSERT INTO notes VALUES ('a', 1); ALTER TABLE notes ADD late date; "
        "INSERT INTO notes VALUES ('a', 2, 'b', '2024-02-29'); CREATE TABLE empty (id int PRIMARY KEY)"
    )
    records = read_files(folder, suffix)
    for record in records:
        if record["_table"] == "notes" and record.get("shop") is not None:
            record["shop"] = str(record["shop"])
    assert list_differences(task, records) == []
    assert "2024-02-29" in {str(record.get("late")) for record in records}
    assert (await task.client.get_task("follow")).dead_letters == 0
    assert suffix == "jsonl" or list(folder.glob(f"empty/*.{suffix}"))
    shutil.rmtree(folder / "visits")
    with pytest.raises(RunFailed, match="table visits: its folder is gone"):
        await task.run_task()
    await task.client.wait(
        await task.client.control_task("follow", "run", {"accept_sink": True}, yes=True), timeout=120
    )
    await task.run_task("INSERT INTO visits VALUES (1, 1)")
    before = {file: file.read_bytes() for file in folder.glob(f"*/*~start.{suffix}")}
    await task.client.run("follow", full_refresh=True, timeout=120, yes=True)
    assert {file: file.read_bytes() for file in before} == before
    assert list_differences(task, read_files(folder, suffix)) == []


async def test_a_history_continues_with_new_types_and_is_only_discarded_by_hand(task: Replication) -> None:
    folder, sink = task.mesh.root / "out", {"plugin": "parquet", "path": "out"}

    def read_history() -> list[tuple[Any, ...]]:
        files = f"read_parquet('{folder}/t/*.parquet', union_by_name = true)"
        with duckdb.connect() as db:
            return db.execute(f"SELECT _change, v FROM {files} ORDER BY _sequence").fetchall()

    await task.run_task("CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1)", sink=sink)
    await task.run_task("UPDATE t SET v = 2; ALTER TABLE t ALTER v TYPE text; UPDATE t SET v = 'x'")
    assert {("read", "1"), ("update", "2")} < {*read_history()}
    assert read_history()[-1] == ("read", "x")
    shutil.rmtree(folder / "_collect_changes")
    with pytest.raises(RunFailed, match="move that folder away"):
        await task.client.run("follow", full_refresh=True, timeout=120, yes=True)
    shutil.rmtree(folder)
    await task.client.run("follow", full_refresh=True, timeout=120, yes=True)
    assert read_history() == [("reload", None), ("read", "x")]


async def test_a_column_is_not_overwritten_by_a_field_of_the_history(task: Replication) -> None:
    with pytest.raises(RunFailed, match="its column _sequence has the name of a field"):
        await task.run_task("CREATE TABLE t (_sequence int PRIMARY KEY)", sink={"plugin": "jsonl", "path": "out"})


async def test_a_history_is_replayed_erased_and_exported(task: Replication) -> None:
    client = task.client
    rules = {"b": {"transform": [{"plugin": "fields", "keep": ["id"]}]}}
    tables = "CREATE TABLE a (id int PRIMARY KEY); CREATE TABLE b (LIKE a INCLUDING ALL)"
    sink = {"plugin": "jsonl", "path": "out", "partition": ["day:month"]}
    await task.run_task(f"{tables}; ALTER TABLE a ADD day text; INSERT INTO b VALUES (1)", sink=sink, streams=rules)
    with pytest.raises(RunFailed, match="1 dead letter"):
        await task.run_task("INSERT INTO a VALUES (1, '2024-01-01'), (2, 'never'), (3, '2024-01-02')")
    await client.wait(await client.control_task("follow", "retry", {"dead_letters": True}), check=False, timeout=120)
    await task.run_task("INSERT INTO a VALUES (4, '2024-02-01')")
    await client.request("POST", "/v1/erasures?yes=true", object, json={"field": "id", "values": ["3"]})
    await client.export_records("follow", exported := task.mesh.root / "a.jsonl", stream="a")
    assert [json.loads(line)["id"] for line in exported.read_text().splitlines()] == [1, 4]
    await client.export_records("follow", exported := task.mesh.root / "b.jsonl", stream="b")
    assert json.loads(exported.read_text()).keys() >= {"id", "_change", "_table", "_sequence"}


@pytest.mark.campaign
async def test_files_get_each_change_once_while_nodes_fail(postgresql_logical: str, tmp_path: Path) -> None:
    chance = random.Random(29)
    async with start_replication(postgresql_logical, tmp_path, "abc") as task:
        folder = task.mesh.root / "out"

        async def write_forever() -> None:
            async with connect(task.source) as writer:
                while True:
                    await writer.execute(generate_transaction(chance))
                    await asyncio.sleep(0.02)

        async def wait_for_table(name: str) -> None:
            await task.change_source(f"CREATE TABLE {name} (id int PRIMARY KEY); INSERT INTO {name} VALUES (1)")
            await wait_until(lambda: asyncio.to_thread(lambda: [*folder.glob(f"{name}/*.parquet")]), name, 120, 0.05)

        await task.change_source(SMALL_BANK)
        await task.client.submit(task.build_spec({"idle_timeout": "never"}, sink={"plugin": "parquet", "path": "out"}))
        await wait_for_table("first")
        workload = asyncio.create_task(write_forever())
        for fault in (signal.SIGKILL, signal.SIGSTOP):
            await wait_for_table(f"before_{fault.value}")
            [shard] = await fetch_shards(next(node for node in task.mesh.nodes if node.running), "follow")
            (node := task.mesh.get_node(str(shard.node))).send_signal(fault, workers=True)
            await wait_for_table(f"after_{fault.value}")
            if fault == signal.SIGKILL:
                await node.start()
            else:
                node.send_signal(signal.SIGCONT, workers=True)
            await task.mesh.wait_until_ready()
        workload.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await workload
        await wait_until(
            lambda: asyncio.to_thread(lambda: not list_differences(task, read_files(folder, "parquet"))), "all", 120, 1
        )


@pytest.mark.campaign
async def test_a_bucket_holds_a_history(task: Replication, remote: Place, tmp_path: Path) -> None:
    name, ((option, table),) = uuid.uuid4().hex, remote.tables.items()
    (key,) = table.keys() & {"secret_key", "account_key", "private_key"}
    await task.client.request("PUT", "/v1/secrets/STORE", object, json={"value": table[key]})
    table = {setting: value for setting, value in table.items() if value} | {key: {"secret": "STORE"}}
    await task.run_task(SMALL_BANK, sink={"plugin": "parquet", "path": f"{remote.base}/{name}", option: table})
    await task.run_task(generate_workload("s3"))
    remote.download(name, tmp_path / name)
    assert list_differences(task, read_files(tmp_path / name, "parquet")) == []


@pytest.mark.parametrize("key", ["{stream}", "all"])
@pytest.mark.campaign("all")
async def test_redis_lists_hold_a_history(task: Replication, redis: str, key: str) -> None:
    prefix = uuid.uuid4().hex
    with pytest.raises(ProblemError, match="use stream or list"):
        await task.client.submit(task.build_spec(sink={"plugin": "redis", "url": redis, "hash": "{stream}:{id}"}))
    await task.run_task(SMALL_BANK, sink={"plugin": "redis", "url": redis, "list": f"{prefix}:{key}"})
    await task.run_task(generate_workload(key))
    with redis_client.Redis.from_url(redis) as server:
        names: Any = server.keys(f"{prefix}:*")
        lists: list[Any] = [server.lrange(name, 0, -1) for name in names]
    assert len(lists) == (1 if key == "all" else 3)
    assert list_differences(task, [json.loads(item) for items in lists for item in items]) == []


async def test_a_webhook_gets_the_changes_of_all_tables_in_order(task: Replication) -> None:
    records = list[Row]()

    async def receive_records(request: web.Request) -> web.Response:
        records.extend(record for record in await request.json() if record["_table"] == request.match_info["table"])
        return web.Response()

    (app := web.Application(client_max_size=1 << 24)).router.add_post("/{table}", receive_records)
    async with TestServer(app) as server:
        await task.run_task(SMALL_BANK, sink={"plugin": "http", "url": f"http://127.0.0.1:{server.port}/{{stream}}"})
        await task.run_task(generate_workload("http"))
    assert records == sorted(records, key=lambda record: record["_sequence"])
    assert list_differences(task, records) == []


async def test_rabbitmq_gets_a_queue_for_each_table(task: Replication, rabbitmq: str) -> None:
    prefix, records = uuid.uuid4().hex, []
    async with aiormq.Connection(rabbitmq) as connection:
        channel = await connection.channel()
        for table in COLUMNS:
            await channel.queue_declare(f"{prefix}.{table}")
        await task.run_task(
            SMALL_BANK, sink={"plugin": "rabbitmq", "url": rabbitmq, "routing_key": f"{prefix}.{{stream}}"}
        )
        await task.run_task(generate_workload("amqp"))
        for table in COLUMNS:
            while body := (await channel.basic_get(f"{prefix}.{table}", no_ack=True)).body:
                records.append(json.loads(body))
    assert list_differences(task, records) == []
