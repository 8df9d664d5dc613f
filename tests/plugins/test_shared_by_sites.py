"""Sinks other than SQL databases, when the sites of a task share their destination."""

import contextlib
import sqlite3
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import duckdb
import pyarrow.parquet as pq
import pytest
from pymongo import MongoClient
from pymongo.database import Database
from redis import Redis

from collect_node.plugin import Batch, Permanent, Record, SinkContext
from plugins.bridges.singer import TargetSink
from plugins.files.formats.csv_sink import CsvSink
from plugins.files.formats.jsonl import JsonlSink
from plugins.files.formats.parquet_sink import ParquetSink
from plugins.mongodb.sink import MongoSink
from plugins.redis.sink import RedisSink
from plugins.sql.writing.sink import SqlSink
from plugins.sqlalchemy.sink import SqlAlchemySink
from tests.plugins.buckets import open_place
from tests.plugins.lakes.formats import FORMATS, Lake
from tests.plugins.sites import MODES, Destination, Site, check_sites, crash

pytestmark = pytest.mark.filterwarnings("ignore:Exception ignored in. <socket:pytest.PytestUnraisableExceptionWarning")
"""The driver of MongoDB forgets a socket if its client is closed while it connects."""
FILE_SINKS: dict[str, Any] = {"parquet": ParquetSink, "csv": CsvSink, "jsonl": JsonlSink}


def read_files(folder: Path, suffix: str) -> list[Record]:
    reader = {"parquet": "read_parquet(?", "csv": "read_csv(?, all_varchar = true", "jsonl": "read_json(?"}[suffix]
    with duckdb.connect() as database:
        cursor = database.execute(f"FROM {reader}, union_by_name = true)", [f"{folder}/*/*.{suffix}"])
        return [dict(zip((at[0] for at in cursor.description), row, strict=True)) for row in cursor.fetchall()]


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["append", "replace", "history"])
@pytest.mark.parametrize("suffix", FILE_SINKS)
async def test_each_site_has_a_folder(suffix: str, mode: str, tmp_path: Path) -> None:
    folder = tmp_path / "out/t"
    files = Destination(FILE_SINKS[suffix], {"path": "out/{stream}"}, lambda: read_files(folder, suffix), tmp_path)
    sites = await check_sites(files, mode)
    if suffix == "parquet":
        stored = pq.read_table(folder)["_site"].to_pylist()
        assert sorted(stored) == sorted(site.name for site in sites for _ in site.rows)
    with pytest.raises(Permanent, match="belongs to task sales"):
        await Site(files, "paris", mode, task="other").run()
    assert not (folder / "paris").exists()


@pytest.mark.costly
async def test_each_site_has_a_single_file(tmp_path: Path) -> None:
    files = Destination(CsvSink, {"path": "out/t.csv"}, lambda: read_files(tmp_path / "out", "csv"), tmp_path)
    await check_sites(files, "replace")
    assert (tmp_path / "out/007/t.csv").is_file()


@pytest.mark.parametrize("name", ["s3", "sshd"])
async def test_each_site_has_a_remote_folder(name: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    place = open_place(request, name)

    def download_rows() -> list[Record]:
        place.download("t", folder := tmp_path / uuid.uuid4().hex)
        return read_files(folder, "jsonl")

    await check_sites(Destination(JsonlSink, {"path": f"{place.base}/t", **place.tables}, download_rows), "replace")


def open_lake(name: str, root: Path) -> Destination:
    kind = FORMATS[name]
    options = {"path": "{stream}", "compact_files": 3}
    return Destination(kind.sink, options, lambda: kind.read(root, "t").to_pylist(), root)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "mode"), [*(("delta", at) for at in MODES), ("iceberg", "sweep"), ("iceberg", "marks")]
)
async def test_sites_share_a_lake_table(name: str, mode: str, tmp_path: Path) -> None:
    await check_sites(open_lake(name, tmp_path), mode)


@pytest.mark.costly
@pytest.mark.parametrize("name", FORMATS)
async def test_a_site_widens_a_column_but_cannot_change_its_kind(name: str, tmp_path: Path) -> None:
    lake = open_lake(name, tmp_path)
    old, new, odd = (Site(lake, at, "replace") for at in ("old", "new", "odd"))
    old.columns["value"], odd.columns["value"] = "int32", "text"
    for site in (old, new, old):
        await site.run()
    with pytest.raises(Permanent, match="value"):
        await odd.run()
    assert sorted(lake.read(), key=repr) == sorted([*old.rows, *new.rows], key=repr)


@pytest.mark.costly
@pytest.mark.parametrize("column", ["", "a\0b"])
async def test_a_site_cannot_make_a_lake_table_unreadable(column: str, tmp_path: Path) -> None:
    good, bad = (Site(open_lake("delta", tmp_path), name, "append") for name in ("007", "7"))
    await good.run()
    with pytest.raises(Permanent, match="control character"):
        await bad.deliver([Batch("t", [{"id": 1, column: 2, "_site": "7"}], None, None)])
    await good.run()


@pytest.mark.parametrize("name", FORMATS)
async def test_sites_leave_a_foreign_lake_table_alone(name: str, tmp_path: Path) -> None:
    await Lake(FORMATS[name], tmp_path).load([{"id": 1}])
    before = sorted(tmp_path.rglob("*"))  # noqa: ASYNC240 -- a few files
    with pytest.raises(Permanent, match="sites of this task"):
        await Site(open_lake(name, tmp_path), "7", "replace").run()
    assert sorted(tmp_path.rglob("*")) == before  # noqa: ASYNC240 -- a few files


@pytest.fixture
def url(mongodb: str) -> str:
    return urlsplit(mongodb)._replace(path=f"/sites_{uuid.uuid4().hex}").geturl()


@pytest.fixture
def database(url: str) -> Iterator[Database[Record]]:
    with MongoClient[Record](url) as client:
        yield client.get_default_database()
        client.drop_database(client.get_default_database())


def open_collection(url: str, database: Database[Record], id_field: str = "id") -> Destination:
    def read_documents() -> Iterator[Record]:
        for document in database["t"].find():
            if id_field == "_id":
                assert "_source_id" in document or document["_id"]["_site"] == document["_site"]
                document["_id"] = document["_source_id"] if "_source_id" in document else document["_id"]["_id"]
            yield document

    return Destination(MongoSink, {"url": url, "collection": "{stream}"}, read_documents, id_field=id_field)


@pytest.mark.parametrize(
    ("mode", "id_field"),
    [
        *((at, "id") for at in MODES if at != "sweep"),
        *((at, "_id") for at in ("replace", "upsert", "mirror", "history")),
    ],
)
@pytest.mark.campaign("replace-_id", "upsert-_id", "marks-id", "history-id")
async def test_sites_share_a_collection(mode: str, id_field: str, url: str, database: Database[Record]) -> None:
    await check_sites(open_collection(url, database, id_field), mode)


async def test_the_next_writer_finishes_the_swap_of_a_site(
    url: str, database: Database[Record], monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = (Site(open_collection(url, database), name, "keyless") for name in ("007", "7"))
    for site in (first, second):
        await site.run()
    with monkeypatch.context() as patch:
        patch.setattr("plugins.mongodb.mirror.find_replaced", crash)
        with pytest.raises(InterruptedError):
            await first.run(4)
    for _ in range(2):
        async with first.open_sink() as sink:
            await sink.open(SinkContext(task=first.task, run=f"s{1:012d}", shard="0", mode="upsert", changes=True))
    assert [database["t"].count_documents({"_site": site}) for site in ("007", "7")] == [4, 6]


async def test_a_site_notices_its_own_loss_in_a_collection(url: str, database: Database[Record]) -> None:
    first, second = (Site(open_collection(url, database), name, "append") for name in ("007", "7"))
    for site in (first, second):
        await site.run()
    database["t"].delete_one({"_site": "007"})
    await second.run()
    async with first.open_sink() as sink:
        assert "5 documents of this site" in await sink.verify_published(first.task, accept=False)


async def test_a_mirror_notices_a_collection_that_was_made_again(url: str, database: Database[Record]) -> None:
    first, second = (Site(open_collection(url, database), name, "mirror") for name in ("007", "7"))
    await first.run()
    database["t"].drop()
    await second.run()
    with pytest.raises(Permanent, match="has been dropped"):
        await first.change(truncates=False)


@pytest.mark.parametrize("mode", ["replace", "mirror"])
@pytest.mark.parametrize("stream", ["payroll", "_collect_positions"])
async def test_sites_leave_a_foreign_collection_alone(
    mode: str, stream: str, url: str, database: Database[Record]
) -> None:
    database["payroll"].insert_one({"_id": 1, "_site": "7"})
    site = Site(open_collection(url, database), "7", mode)
    site.stream = stream
    with pytest.raises(Permanent, match="sites of this task"):
        await site.run()
    assert [*database["payroll"].find()] == [{"_id": 1, "_site": "7"}]
    assert [*database["payroll"].index_information()] == ["_id_"]


async def test_a_site_cannot_give_a_path_to_a_singer_target() -> None:
    site = Site(Destination(TargetSink, {"program": "target", "appends": True}, list), "7", "append")
    site.stream = "../other"
    async with site.open_sink() as sink:
        with pytest.raises(Permanent, match="for a path"):
            await sink.write(site.build_batch(site.generate_rows(1)))


@pytest.mark.parametrize(("template", "key"), [("{id}", "7:{id}"), ("row:{_site}:{id}", "row:7:{id}")])
async def test_the_hashes_of_sites_do_not_collide(template: str, key: str, redis: str) -> None:
    with contextlib.closing(Redis.from_url(redis, decode_responses=True)) as untyped:
        client: Any = untyped
        client.flushdb()

        def read_hashes() -> list[Record]:
            return [client.hgetall(name) for name in client.keys() if not name.startswith("_collect:")]  # noqa: SIM118 -- no dict

        sites = await check_sites(Destination(RedisSink, {"url": redis, "hash": template}, read_hashes), "upsert")
        assert client.hget(key.format(**sites[1].rows[0]), "_site") == "7"


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["replace", "mirror"])
@pytest.mark.parametrize("sink", ["sql", "sqlalchemy", "delta", "mongodb"])
async def test_a_scope_may_have_another_column(
    sink: str, mode: str, tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    def read_table() -> list[Record]:
        with contextlib.closing(sqlite3.connect(tmp_path / "t.db")) as connection:
            connection.row_factory = sqlite3.Row
            return [*map(dict, connection.execute("SELECT * FROM t"))]

    monkeypatch.setattr(Site, "column", "_target")
    monkeypatch.setattr("node.features.sites.jobs.rules.SITE", "_target")
    if sink == "sql":
        destination = Destination(SqlSink, {"path": "t.db", "table": "{stream}"}, read_table, tmp_path)
    elif sink == "sqlalchemy":
        options = {"url": "sqlite+pysqlite:///t.db", "table": "{stream}"}
        destination = Destination(SqlAlchemySink, options, read_table, tmp_path)
    elif sink == "mongodb":
        destination = open_collection(request.getfixturevalue("url"), request.getfixturevalue("database"))
    else:
        destination = open_lake(sink, tmp_path)
    await check_sites(destination, mode)
    assert "_site" not in repr([*destination.read()])
