"""Each sink deletes exactly the records that an erasure names."""

import csv
import io
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest
from pymongo import MongoClient
from redis import Redis

from collect_node.plugin import Batch, Checkpoint, Erasure, Permanent, Retryable, RunSummary, SinkContext
from collect_node.plugin.testing import make_context
from node.execution.host.roots import FolderRoots
from plugins.files.formats.csv_sink import CsvSink
from plugins.files.formats.jsonl import JsonlSink
from plugins.files.formats.parquet_sink import ParquetSink
from plugins.files.stores.store import FolderStore
from plugins.mongodb.sink import MongoSink
from plugins.redis.sink import RedisSink
from plugins.sql.writing.sink import SqlSink
from tests.plugins.buckets import Place, remote
from tests.plugins.databases import ScratchDatabase, base

__all__ = ["base", "remote"]

NEW, OLD = "2026-01-01T00:00:00Z", "2001-01-01T00:00:00Z"
ROWS = [("zoë", NEW), ("Zoe", NEW), ('two\n"lines"', None), ("old", OLD), ("zoë", NEW), ("five", NEW)]
RECORDS = [{"id": number, "who": who, "at": at} for number, (who, at) in enumerate(ROWS)]


class SinkUnderTest:
    """What a task has in a sink."""

    def __init__(self, kind: Any, root: Path = Path(), **options: Any) -> None:
        self._kind = kind
        self._context = make_context(kind.Options(**options), roots=FolderRoots({"default": root}))

    async def write_run(self, run: str = "1", stream: str = "a", records: Any = RECORDS, **mode: Any) -> None:
        sink = self._kind()
        await sink.initialize(self._context)
        await sink.open(SinkContext(task="t", run=run, shard="0", **mode))
        await sink.write(Batch(stream=stream, records=[dict(record) for record in records], start=None, end=1))
        await sink.commit(None, Checkpoint(1))
        await sink.publish(RunSummary(task="t", run=run, shards=["0"], records=len(records)))
        await sink.shutdown()

    async def erase(self, field: str, *values: str, task: str = "t", **more: Any) -> Any:
        sink = self._kind()
        await sink.initialize(self._context)
        try:
            return await sink.erase_records(Erasure(task=task, field=field, values=values, **more))
        finally:
            await sink.shutdown()

    async def find_remains(self, value: str) -> Any:
        sink = self._kind()
        await sink.initialize(self._context)
        try:
            return await sink.find_remains(Erasure(task="t", field="id", values=(value,)))
        finally:
            await sink.shutdown()

    async def check_erasure(self, read: Callable[[], Any], **mode: Any) -> None:
        await self.write_run(**mode)
        assert await self.erase("id", "no number", "05") == await self.erase("absent", "5") == 0
        assert await self.erase("$comment", "5") == 0
        assert [await self.erase("who", "zoë", plan=plan) for plan in (True, False, False)] == [2, 2, 0]
        assert await self.erase("id", "5") == 1
        assert await self.erase("at", before="2020-01-01T00:00:00.000Z", spares_shared=True) == 1
        assert sorted(row["who"] for row in read()) == ["Zoe", 'two\n"lines"']
        assert await self.erase("id", "1", "2") == 2
        assert list(read()) == []
        assert [len(await self.find_remains(value)) for value in ("1", "2")] == [1, 0], "the position is 1"


READERS: dict[Any, Callable[[bytes], Any]] = {
    JsonlSink: lambda data: map(json.loads, data.splitlines()),
    CsvSink: lambda data: csv.DictReader(io.StringIO(data.decode(), newline="")),
    ParquetSink: lambda data: pq.read_table(io.BytesIO(data), use_threads=False).to_pylist(),
}


@pytest.mark.costly
@pytest.mark.parametrize("kind", READERS)
async def test_records_are_erased_from_files(kind: Any, tmp_path: Path) -> None:
    def rows(pattern: str) -> Callable[[], Any]:
        return lambda: [row for path in tmp_path.glob(pattern) for row in READERS[kind](path.read_bytes())]

    await SinkUnderTest(kind, tmp_path, path=f"one.{kind.format}").check_erasure(rows("one.*"))
    await SinkUnderTest(kind, tmp_path, path="out", partition=["who"]).check_erasure(rows("out/who=*/*"))
    await SinkUnderTest(kind, tmp_path, path="deep", partition=["who", "id"]).check_erasure(rows("deep/who=*/*/*"))
    assert "zoë".encode() not in _read_all_bytes(tmp_path)


def _read_all_bytes(folder: Path) -> bytes:
    return b"".join(path.read_bytes() if path.is_file() else bytes(path) for path in folder.rglob("*"))


async def test_an_interrupted_erasure_is_finished_by_the_next(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    stored = SinkUnderTest(JsonlSink, tmp_path, path="out")
    await stored.write_run()
    assert await stored.erase("who", "zoë", task="another") == 0
    monkeypatch.setattr(FolderStore, "move_file", lambda *_: False)
    with pytest.raises(Retryable):
        await stored.erase("who", "zoë")
    monkeypatch.undo()
    assert await stored.erase("who", "zoë") == 2
    manifest = json.loads((tmp_path / "out" / "_manifest.json").read_text())
    assert (manifest["records"], manifest["erased"]) == (4, {"1": 2})


async def test_one_file_is_erased_if_a_run_was_published_between_two_attempts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stored = SinkUnderTest(JsonlSink, tmp_path, path="one.jsonl")
    await stored.write_run()
    monkeypatch.setattr(FolderStore, "move_file", lambda *_: False)
    with pytest.raises(Retryable):
        await stored.erase("who", "zoë")
    monkeypatch.undo()
    await stored.write_run("2", records=RECORDS[-1:])
    assert await stored.erase("who", "zoë") == 2
    assert "zoë".encode() not in _read_all_bytes(tmp_path)


async def test_a_file_that_was_taken_away_does_not_come_back(tmp_path: Path) -> None:
    stored = SinkUnderTest(JsonlSink, tmp_path, path="one.jsonl")
    await stored.write_run()
    (tmp_path / "one.jsonl").unlink()
    assert await stored.erase("at", before=NEW) == 1
    assert not (tmp_path / "one.jsonl").exists()


async def test_a_part_that_was_taken_away_does_not_stop_an_erasure(tmp_path: Path) -> None:
    stored = SinkUnderTest(JsonlSink, tmp_path, path="out")
    await stored.write_run("1")
    await stored.write_run("2")
    (tmp_path / "out" / "1~0~start.jsonl").unlink()
    assert await stored.erase("who", "zoë") == 2


@pytest.mark.campaign("*azurite*")
async def test_records_are_erased_from_a_bucket(remote: Place) -> None:
    stored = SinkUnderTest(JsonlSink, path=f"{remote.base}/out/one.jsonl", **remote.options)
    await stored.check_erasure(lambda: READERS[JsonlSink](remote.read_files("out")["one.jsonl"]))


@pytest.mark.parametrize("kind", ["text", "timestamp"])
async def test_records_are_erased_from_a_table(base: ScratchDatabase, kind: str) -> None:
    await SinkUnderTest(SqlSink, url=base.url, table="t", types={"at": kind}).check_erasure(
        lambda: base.read_table("t")
    )


async def test_records_are_erased_from_tables_of_earlier_runs(tmp_path: Path) -> None:
    stored = SinkUnderTest(SqlSink, tmp_path, path="a.db", table="{stream}")
    await stored.write_run("1", "a")
    await stored.write_run("2", "b")
    assert [await stored.erase("who", "zoë") for _ in range(2)] == [4, 0]
    assert await stored.erase("at", before="2020-01-01T00:00:00.000Z") == 2


async def test_records_are_erased_from_redis_hashes(redis: str) -> None:
    client: Any = Redis.from_url(f"{redis}/9", decode_responses=True)
    with client:
        stored = SinkUnderTest(RedisSink, url=f"{redis}/9", hash="erased[x]:{id}")
        client.hset("erased[x]:3:invoice", mapping={"id": 3, "at": OLD})  # of another program
        await stored.check_erasure(lambda: map(client.hgetall, client.keys("erased*:?")))
        assert client.exists("erased[x]:3:invoice")


@pytest.mark.filterwarnings("ignore:Exception ignored in. <socket:pytest.PytestUnraisableExceptionWarning")
async def test_records_are_erased_from_a_mongodb_collection(mongodb: str) -> None:
    with MongoClient[Any](mongodb) as client:
        stored = SinkUnderTest(MongoSink, url=f"{mongodb}/erasure", collection="c")
        await stored.check_erasure(client.erasure.c.find, mode="upsert", key=["id"])
        await stored.write_run("2", mode="upsert", key=["id"])
        with pytest.raises(Permanent, match="shared = true"):
            await stored.erase("at", before=NEW, task="another", spares_shared=True)
