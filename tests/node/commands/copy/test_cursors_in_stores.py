"""An incremental command without a state folder continues from folders, buckets, lakes, MongoDB and journals."""

import contextlib
import json
import os
import shutil
import sqlite3
import subprocess
import tempfile
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from redis import Redis

from collect_node.plugin import Record
from node.spec.toml import format_task_file
from tests.node.commands.copy.conftest import COMMAND
from tests.plugins.buckets import Files
from tests.plugins.shared.tables.stores import STORES, MongoStore, SqlStore

pytestmark = pytest.mark.slow
TABLES = ["delta", "iceberg", "mongodb", "sqlalchemy", "clickhouse"]
SECRETS = {"COLLECT_SECRET_MASK": "a key that is long enough for a mask", "COLLECT_SECRET_S3": "secret"}


class Store(NamedTuple):
    sink: dict[str, Any]
    read_rows: Callable[[], list[Record]]
    drop_rows: Callable[[], object]

    def read_ids(self) -> list[int]:
        return sorted(int(row["id"]) for row in self.read_rows())


def parse_files(files: dict[str, bytes]) -> list[Record]:
    return [json.loads(line) for name, data in files.items() if name.endswith(".jsonl") for line in data.splitlines()]


@pytest.fixture(params=["folder", "bucket", *TABLES])
def store(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Store:
    monkeypatch.chdir(tmp_path)
    if request.param == "folder":
        return Store(
            {"plugin": "jsonl", "path": "items"},
            lambda: parse_files({file.name: file.read_bytes() for file in Path("items").glob("*.jsonl")}),
            lambda: shutil.rmtree("items"),
        )
    if request.param == "bucket":
        bucket = Files(request.getfixturevalue("s3"))
        access = {"endpoint": bucket.url, "access_key": "me", "secret_key": {"secret": "S3"}}
        sink = {"plugin": "jsonl", "path": f"{bucket.base}/items", "s3": access}
        return Store(sink, lambda: parse_files(bucket.read_files("items")), lambda: Files(bucket.url))
    store = STORES[request.param](request.getfixturevalue)

    def drop_rows() -> None:
        """The state of the sink stays."""
        if isinstance(store, SqlStore):
            store.fetch_rows("DROP TABLE items")
        elif isinstance(store, MongoStore):
            with store.open_collection("items") as collection:
                collection.drop()
        else:
            shutil.rmtree("items/_delta_log" if request.param == "delta" else "items/metadata")

    sink = {"plugin": request.param, **store.locate_table("items")}
    return Store(sink, lambda: store.read_table("items"), drop_rows)


def change_source(script: str) -> None:
    with contextlib.closing(sqlite3.connect("source.db")) as db:
        db.executescript(f"CREATE TABLE IF NOT EXISTS items (id INTEGER PRIMARY KEY, mail TEXT); {script}")


def add_rows(*ids: int) -> None:
    change_source("".join(f"INSERT INTO items (id, mail) VALUES ({key}, 'ada@example.org');" for key in ids))


def write_task(sink: dict[str, Any], **settings: Any) -> None:
    source = {"plugin": "sql", "path": "source.db", "table": "items"}
    task = {"mode": "incremental", "incremental": {"field": "id"}, "source": source, "sink": sink}
    Path("task.toml").write_text(format_task_file(task | settings))


def copy_afresh(*options: str) -> int:
    """Run the task in an empty home folder, and return the number of rows that it has copied."""
    with tempfile.TemporaryDirectory() as home:
        command = [*COMMAND, "task.toml", "-o", "json", *options]
        env = os.environ | SECRETS | {"HOME": home}
        done = subprocess.run(command, env=env, input="", capture_output=True, text=True, check=False, timeout=300)
    assert done.returncode == 0, done.stderr
    return int(json.loads(done.stdout)["rows"])


def test_an_append_stores_each_row_once(store: Store) -> None:
    write_task(store.sink | {"mode": "append"})
    with ThreadPoolExecutor() as hosts:
        for ids in ([1, 2], [3]):
            add_rows(*ids)
            assert sum(hosts.map(lambda _: copy_afresh(), range(2))) == len(ids)
    assert store.read_ids() == [1, 2, 3]
    store.drop_rows()
    assert copy_afresh() == 3
    change_source("DELETE FROM items WHERE id > 1")
    copy_afresh("--full-refresh", "--yes")
    add_rows(2)
    assert (copy_afresh(), store.read_ids()) == (1, [1, 2])


def test_the_store_counts_rejected_rows(store: Store) -> None:
    write_task(store.sink, transform=[{"plugin": "fields", "types": {"mail": "int64"}}])
    change_source("INSERT INTO items VALUES (1, 'ada'), (2, '7')")
    results = []
    for _ in range(3):
        with tempfile.TemporaryDirectory() as home:
            command = [*COMMAND, "task.toml", "--quiet"]
            done = subprocess.run(command, env=os.environ | SECRETS | {"HOME": home}, capture_output=True, check=False)
        results.append((done.returncode, b"earlier calls have rejected 1 row" in done.stderr))
    assert (results, store.read_ids()) == ([(3, False), (0, True), (0, True)], [2])


def test_a_masked_copy_continues_and_holds_back_a_new_column(store: Store) -> None:
    write_task(store.sink, transform=[{"plugin": "fields", "mask": {"mail": "hash"}, "mask_key": {"secret": "MASK"}}])
    add_rows(1, 2, 3)
    copy_afresh()
    add_rows(4)
    change_source("ALTER TABLE items ADD copied TEXT; UPDATE items SET copied = mail")
    assert copy_afresh() <= 2  # an upsert reads the row at its cursor again
    assert store.read_ids() == [1, 2, 3, 4]
    assert "ada@" not in str(store.read_rows())


def test_a_refresh_by_another_job_voids_the_cursor(store: Store) -> None:
    write_task(store.sink | {"mode": "append"})
    add_rows(1, 2)
    copy_afresh()
    change_source("UPDATE items SET id = id + 10")
    copy_afresh("--set", "name=other", "--full-refresh", "--yes")
    change_source("UPDATE items SET id = id - 10")
    copy_afresh("--yes")
    assert store.read_ids() == [1, 2, 11, 12]


def test_a_redis_list_continues_after_it_was_consumed(redis: str) -> None:
    write_task({"plugin": "redis", "url": redis, "list": (key := uuid.uuid4().hex)})
    with Redis.from_url(redis) as client:
        for number in (1, 2):
            add_rows(number)
            copy_afresh()
            assert client.llen(key) == 1
            client.delete(key)


def test_a_kafka_topic_gets_only_the_new_rows(kafka: str) -> None:
    write_task({"plugin": "kafka", "url": kafka, "topic": uuid.uuid4().hex, "partitions": 1})
    for number in (1, 2):
        add_rows(number)
        assert copy_afresh() == 1
