"""Records go from system to system over three nodes, and one is killed in the middle. None is lost or doubled."""

import asyncio
import itertools
import signal
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
import pytest
from aiohttp import web
from pymongo import MongoClient

from tests.plugins.buckets import Files, bucket
from tests.plugins.databases import ScratchDatabase, mysql, postgres
from tests.plugins.http_server import serve_api
from tests.plugins.queues import ScratchQueue
from tests.plugins.sample_data import read_sqlite_table
from tests.scenarios import flights
from tests.scenarios.mesh import Mesh, submit_task, wait_for_end, wait_for_records
from tests.scenarios.node_kills import _run_mesh, _run_with_kill
from tests.support.outside_data import needs_flights

__all__ = ["bucket", "mysql", "postgres"]

pytestmark = pytest.mark.processes

DAY = {"field": "time_hour", "from": "2013-01-01", "to": "2013-01-02", "step": "1h"}
MESSAGES = 50_000
ITEMS, PAGE = 10_000, 100


@needs_flights
@pytest.mark.campaign
async def test_mariadb_to_s3_and_mongodb_survives_a_kill(
    tmp_path: Path, mysql: ScratchDatabase, mongodb: str, bucket: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All from MariaDB into a Parquet file in a bucket, and those of a day into MongoDB."""
    monkeypatch.setenv("COLLECT_SECRET_S3_KEY", "secret")
    flights.load_into_mariadb(tmp_path, mysql)
    table = {"plugin": "sql", "url": mysql.url, "table": "flights"}
    s3 = {"endpoint": bucket.url, "access_key": "me", "secret_key": {"secret": "S3_KEY"}}
    parquet = {"plugin": "parquet", "path": "s3://files/out/flights.parquet", "s3": s3}
    url = f"{mongodb}/{mysql.name}?directConnection=true"
    documents = {"plugin": "mongodb", "url": url, "collection": "flights", "key": ["id"]}
    async with _run_mesh(tmp_path) as mesh:
        sharded = {**table, "snapshot": "off"}  # a snapshot has one shard, which may report no records before its end
        await _run_with_kill(mesh, {"source": sharded, "sink": parquet, "limits": {"shards": 12}})
        slowly = {"limits": {"rate": 40, "concurrency": 3}}  # or the day may be done before the kill
        await _run_with_kill(mesh, {"source": table, "sink": documents, "mode": "range", "range": DAY, **slowly})
    with bucket.open_store("out").open_file("flights.parquet") as data:
        flights.check_rows(pq.read_table(data), flights.read_table())
    with MongoClient[dict[str, Any]](url) as client:
        rows = list(client.get_default_database().flights.find({}, {"_id": 0}))
    day = flights.read_table().filter(pc.field("time_hour") < DAY["to"])
    flights.check_rows(pa.Table.from_pylist(rows), day)


@pytest.mark.campaign
async def test_rabbitmq_to_postgresql_survives_a_kill(tmp_path: Path, rabbitmq: str, postgres: ScratchDatabase) -> None:
    """The server gives the messages of a dead node again. The key of the sink tells them from new ones."""
    queue = ScratchQueue(rabbitmq)
    await queue.put({"id": number} for number in range(MESSAGES))
    source = {"plugin": "rabbitmq", "url": rabbitmq, "queue": queue.name, "idle_timeout": 3}
    sink = {"plugin": "sql", "url": postgres.url, "table": "messages", "key": ["id"]}
    async with _run_mesh(tmp_path) as mesh:
        await _run_with_kill(mesh, {"mode": "incremental", "source": source, "sink": sink}, MESSAGES // 4)
    assert sorted(row["id"] for row in postgres.read_table("messages")) == list(range(MESSAGES))
    assert queue.peek_messages() == []


async def test_an_unreliable_api_to_sqlite_survives_a_kill(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It has a quota, its tokens expire, and now and then it fails."""
    monkeypatch.setenv("COLLECT_SECRET_CLIENT", "secret")
    async with serve_api() as api, _run_mesh(tmp_path) as mesh:
        api.handler = _ShopApi(mesh).handle_request
        auth = {
            "type": "oauth2",
            "token_url": api.build_url("/token"),
            "client_id": "me",
            "client_secret": {"secret": "CLIENT"},
        }
        source = {"plugin": "http", "url": api.build_url(), "params": {"page": "{page}"}, "auth": auth}
        sink = {"plugin": "sqlite", "path": "out.db", "table": "items"}
        slowly = {"limits": {"rate": 40}}  # requests a second
        await _run_with_kill(mesh, {"source": source, "sink": sink, **slowly}, ITEMS // 4)
        assert sorted(row["id"] for row in read_sqlite_table(mesh.root / "out.db", "items")) == list(range(ITEMS))


class _ShopApi:
    """An API with numbered pages. It holds the last page back until a node is killed."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self._requests = itertools.count(1)
        self._token = 0

    async def handle_request(self, request: web.Request) -> web.Response:
        while request.query.get("page") == str(ITEMS // PAGE) and all(node.running for node in self._mesh.nodes):
            await asyncio.sleep(0.05)
        number = next(self._requests)
        if request.path == "/token":
            self._token = number
            return web.json_response({"access_token": str(number)})
        if number - self._token > 20 or request.headers["Authorization"] != f"Bearer {self._token}":
            return web.json_response({"error": "the token has expired"}, status=401)
        if number % 30 == 0:
            return web.json_response({"error": "quota"}, status=429, headers={"Retry-After": "0.5"})
        if number % 50 == 0:
            return web.Response(status=502)
        page = int(request.query["page"])
        return web.json_response([{"id": id_} for id_ in range(ITEMS)[PAGE * page - PAGE : PAGE * page]])


@pytest.mark.campaign
async def test_mysql_changes_to_postgresql_survive_kills(
    tmp_path: Path, mysql: ScratchDatabase, postgres: ScratchDatabase
) -> None:
    """The rows change all the time, also while the node is down."""
    mysql.run("CREATE TABLE t (id int PRIMARY KEY, round int)")
    mysql.run("INSERT INTO t SELECT seq, 0 FROM seq_1_to_50000")
    spec = {
        "mode": "incremental",
        "source": {"plugin": "mysql-changes", "url": mysql.url, "table": "t", "idle_timeout": 3},
        "sink": {"plugin": "sql", "url": postgres.url, "table": "t", "key": ["id"], "on_delete": "delete"},
    }
    async with _run_mesh(tmp_path, "a") as mesh:
        (node,) = mesh.nodes
        task = (await submit_task(node, spec)).id
        await wait_for_records(node, task, 10_000)
        for turn in range(1, 7):
            mysql.run(
                f"UPDATE t SET round = {turn} WHERE id % 7 = {turn}",
                f"DELETE FROM t WHERE id % 50 = {turn}",
                f"INSERT INTO t SELECT seq + {turn} * 100000, {turn} FROM seq_1_to_1000",
            )
            if turn % 2:
                node.send_signal(signal.SIGKILL, workers=True)
                await node.wait_for_exit()
            else:
                await node.start()
                await mesh.wait_until_ready()
        assert (await wait_for_end(node, task)).state == "succeeded"
    rows = {(row["id"], row["round"]) for row in mysql.read_table("t")}
    assert {(row["id"], row["round"]) for row in postgres.read_table("t")} == rows
