"""An empty or failed input never replaces rows by nothing, and a sink's fingerprint notices edits.

Tasks run on a real node, and each destination is read and changed with its own client.
"""

import gzip
from pathlib import Path
from typing import Any

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as HttpServer
from deltalake import DeltaTable

from collect_node import Unconfirmed
from collect_node.plugin import Comparable
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.catalog.registry import Registry
from tests.integration.repeated_runs import Job, Target, build_target, job, node, root, run_sqlite

__all__ = ["job", "node", "root"]


pytestmark = [pytest.mark.core, pytest.mark.slow]
CSV = b"id,name\n1,a\n2,b\n"
JSON = b'[{"id": 1, "name": "a"}, {"id": 2, "name": "b"}]'
JSONL = b'{"id": 1, "name": "a"}\n{"id": 2, "name": "b"}\n'
PAGE = b"<!DOCTYPE html>\n<html>\n<body>\n<h1>503 Service Unavailable</h1>\n</body>\n</html>\n"
TABLES = ["sqlite", "duckdb", "postgresql", "mariadb", "sqlalchemy", "mongodb", "delta", "iceberg"]
UPSERT = {"mode": "upsert", "key": ["id"]}


def encode_parquet(ids: list[int]) -> bytes:
    stream = pa.BufferOutputStream()
    pq.write_table(pa.table({"id": pa.array(ids, pa.int64())}), stream)
    return bytes(stream.getvalue())


@pytest.fixture(params=[*TABLES, "csv", "jsonl", "parquet"])
def target(request: pytest.FixtureRequest, root: Path) -> Target:
    return build_target(request.param, root, request)


@pytest.fixture
def table(root: Path) -> Target:
    return build_target("sqlite", root)


async def test_every_sink_keeps_its_rows_and_notices_edits(job: Job, target: Target) -> None:
    assert (await job.submit({"plugin": "csv", "path": job.write("csv", CSV)}, target.sink)).state == "succeeded"
    job.write("csv", b"id,name\n")
    assert "the input is empty" in str((await job.run()).error)
    assert target.read_ids() == [1, 2]

    before = await compute_fingerprint(job, target, "")
    assert before
    assert await compute_fingerprint(job, target, before) == before
    if target.edit is not None:
        target.edit()
        assert await compute_fingerprint(job, target, before) not in ("", before)


async def compute_fingerprint(job: Job, target: Target, previous: str) -> str:
    plugin = Registry.from_entry_points().get_sink(target.sink["plugin"])
    options = msgspec.convert({name: value for name, value in target.sink.items() if name != "plugin"}, plugin.Options)
    sink = plugin()
    assert isinstance(sink, Comparable)
    await sink.initialize(make_context(options, roots=FolderRoots(job.root)))
    try:
        return await sink.compute_fingerprint((await job.client.get_task(job.name)).id, previous)
    finally:
        await sink.shutdown()


@pytest.mark.parametrize("kind", ["sqlite", "sqlalchemy"])
async def test_a_refresh_asks_before_it_deletes_added_rows(job: Job, kind: str) -> None:
    target = build_target(kind, job.root)
    await job.submit({"plugin": "csv", "path": job.write("csv", CSV)}, target.sink)
    assert (await job.run(full_refresh=True)).state == "succeeded"
    file = job.root / (target.sink.get("path") or target.sink["url"]).rpartition("/")[2]
    run_sqlite(file, "INSERT INTO orders VALUES (9, 'mine')")
    with pytest.raises(Unconfirmed, match="somebody else"):
        await job.run(full_refresh=True)
    assert target.read_ids() == [1, 2, 9]


@pytest.mark.parametrize("has_streams", [False, True])
async def test_a_doubt_of_the_publish_step_is_shown(job: Job, table: Target, *, has_streams: bool) -> None:
    source = {"plugin": "csv", "path": job.write("csv", CSV)}
    sink = table.sink
    if has_streams:
        run_sqlite(job.root / "tables.db", "CREATE TABLE orders AS SELECT 1 AS id")
        source = {"plugin": "sql", "path": "tables.db", "schema": "main"}
        sink = sink | {"table": "{stream}"}
    assert not (await job.submit(source, sink)).warnings
    for statement in ("ALTER TABLE orders ADD memo text", "UPDATE orders SET memo = 'mine'"):
        run_sqlite(job.root / table.sink["path"], statement)
    task = await job.run()
    assert task.state != "succeeded"
    assert "has values in memo" in str(task)


async def test_a_compaction_of_a_lake_table_is_not_an_edit(job: Job) -> None:
    lake = build_target("delta", job.root)
    await job.submit({"plugin": "csv", "path": job.write("csv", CSV)}, lake.sink)
    before = await compute_fingerprint(job, lake, "")
    DeltaTable(job.root / lake.sink["path"]).optimize.z_order(["id"])
    assert await compute_fingerprint(job, lake, "") != before
    assert await compute_fingerprint(job, lake, before) == before


@pytest.mark.parametrize(
    ("suffix", "good", "failed"),
    [
        ("csv", CSV, [b"", b"\n\n", PAGE, b"id,name\n1,a,b\n", "id,name\n1,北京\n".encode("gbk"), b"Bad Gateway"]),
        ("csv", CSV, [b'{\n"error": "denied"\n}\n', b'<?xml version="1.0"?>\n<Error><Code>NoSuchKey</Code></Error>\n']),
        ("csv.gz", gzip.compress(CSV, mtime=0), [b"", gzip.compress(b"", mtime=0)]),
        ("json", JSON, [b"", b"[]", b"{}", b'{"error": "quota"}', b'[{"message": "Not Found", "status": 404}]', PAGE]),
        ("jsonl", JSONL, [b"", b'{"success": false, "message": "no"}\n', PAGE]),
        ("parquet", encode_parquet([1, 2]), [b"", encode_parquet([])]),
        ("xml", b"<r><o><id>1</id></o><o><id>2</id></o></r>", [b"<r/>", b"<Error><Code>AccessDenied</Code></Error>"]),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
async def test_a_failed_export_replaces_nothing(
    job: Job, table: Target, suffix: str, good: bytes, failed: list[bytes]
) -> None:
    source = {"plugin": suffix.partition(".")[0], "path": job.write(suffix, good)}
    assert (await job.submit(source, table.sink, retry={"attempts": 1})).state == "succeeded"
    for content in failed:
        job.write(suffix, content)
        assert ((await job.run()).state, table.read_ids()) == ("failed", [1, 2]), content
    job.write(suffix, good)
    assert (await job.run()).state == "succeeded"


async def test_a_failed_response_replaces_nothing(job: Job, table: Target) -> None:
    bodies = [JSON, b"[]", b"", b'{"code": 401, "message": "Session expired"}', b'{"error": {"type": "busy"}}']

    async def respond(_: web.Request) -> web.Response:
        return web.Response(body=bodies[0], content_type="application/json")

    app = web.Application()
    app.router.add_get("/", respond)
    async with HttpServer(app, host="127.0.0.1") as server:
        await job.submit({"plugin": "http", "url": str(server.make_url("/"))}, table.sink, retry={"attempts": 1})
        while bodies[1:]:
            del bodies[0]
            assert ((await job.run()).state, table.read_ids()) == ("failed", [1, 2]), bodies[0]


@pytest.mark.parametrize(
    ("sink", "more", "state", "ids"),
    [
        ({"mode": "append"}, {}, "succeeded", [1, 2]),
        (UPSERT, {}, "succeeded", [1, 2]),
        (UPSERT | {"on_delete": "delete"}, {}, "failed", [1, 2]),
        (UPSERT | {"on_delete": "soft_delete"}, {}, "failed", [1, 2]),
        (UPSERT | {"on_delete": "delete"}, {"expect": {"records": 0}}, "succeeded", []),
        ({}, {"expect": {"records": 0}}, "succeeded", []),
    ],
)
async def test_only_a_run_that_would_remove_rows_fails(
    job: Job, table: Target, sink: dict[str, Any], more: dict[str, Any], state: str, ids: list[int]
) -> None:
    await job.submit({"plugin": "csv", "path": job.write("csv", CSV)}, table.sink | sink, **more)
    job.write("csv", b"")
    assert ((await job.run()).state, table.read_ids()) == (state, ids)


async def test_an_input_that_was_always_empty_goes_on(job: Job) -> None:
    source = {"plugin": "csv", "path": job.write("csv", b"id,name\n")}
    assert (await job.submit(source, build_target("parquet", job.root).sink)).state == "succeeded"
    assert (await job.run()).state == "succeeded"


async def test_an_empty_database_table_is_copied_without_a_warning(job: Job, table: Target) -> None:
    path = job.root / job.write("db", b"")
    run_sqlite(path, "CREATE TABLE t AS SELECT 1 AS id")
    await job.submit({"plugin": "sql", "path": path.name, "table": "t"}, table.sink)
    run_sqlite(path, "DELETE FROM t")
    run = await job.run()
    assert (run.state, [*run.warnings], table.read_ids()) == ("succeeded", [], [])


@pytest.mark.parametrize("mode", [{}, UPSERT], ids=["replace", "upsert"])
@pytest.mark.parametrize("kind", ["sqlite", "sqlalchemy", "delta", "iceberg"])
async def test_an_empty_database_table_gets_a_table_in_the_sink(job: Job, kind: str, mode: dict[str, Any]) -> None:
    target = build_target(kind, job.root)
    path = job.root / job.write("db", b"")
    run_sqlite(path, "CREATE TABLE t (id integer PRIMARY KEY)")
    run = await job.submit({"plugin": "sql", "path": path.name, "table": "t"}, target.sink | mode)
    assert (run.state, target.read_ids()) == ("succeeded", [])


async def test_a_table_whose_rows_are_all_rejected_stays_while_the_others_go_on(job: Job, table: Target) -> None:
    path = job.root / job.write("db", b"")
    for name in ("orders", "items"):
        run_sqlite(path, f"CREATE TABLE {name} AS SELECT '1' AS id")
    source = {"plugin": "sql", "path": path.name, "schema": "main"}
    cast = [{"plugin": "fields", "types": {"id": "integer"}}]
    await job.submit(source, table.sink | {"table": "{stream}"}, transform=cast)
    run_sqlite(path, "UPDATE orders SET id = 'none'")
    run_sqlite(path, "UPDATE items SET id = '2'")
    assert "table orders failed: no row is usable" in str((await job.run()).error)
    assert (table.read_ids(), run_sqlite(job.root / table.sink["path"], "SELECT id FROM items")) == ([1], [2])


async def test_a_repair_from_an_empty_file_needs_a_confirmation(job: Job, table: Target) -> None:
    source = {"plugin": "csv", "path": job.write("csv", CSV)}
    await job.submit(source, table.sink | UPSERT | {"on_delete": "delete"})
    job.write("csv", b"id,name\n")
    for repair in (job.client.diff, job.client.start_diff):  # the second is refused before it starts
        with pytest.raises(Unconfirmed, match=r"delete all rows.*orders: 2 rows"):
            await repair(job.name, repair=True)
    assert table.read_ids() == [1, 2]
    assert (await job.client.diff(job.name, repair=True, yes=True)).state == "repaired"
    assert table.read_ids() == []


async def test_one_of_several_files_that_has_become_empty_stops_each_run(job: Job, table: Target) -> None:
    job.write("a.csv", CSV)
    job.write("b.csv", b"id,name\n3,c\n")
    job.write("c.csv", b"")
    await job.submit({"plugin": "csv", "path": f"{job.name}-in.*.csv", "min_age": 0}, table.sink)
    second = await job.run()
    assert (second.state, second.warnings) == ("succeeded", [])

    job.write("b.csv", b"id,name\n")
    for _ in range(2):
        assert "b.csv: no rows" in str((await job.run()).error)
    assert table.read_ids() == [1, 2, 3]
    job.write("b.csv", b"id,name\n4,d\n")
    assert (await job.run()).state == "succeeded"
    assert table.read_ids() == [1, 2, 4]
