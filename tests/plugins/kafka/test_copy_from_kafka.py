"""`collect copy` and a node read Apache's broker. SQLite's and DuckDB's own clients read the copies."""

import asyncio
import contextlib
import json
import re
import shutil
import sqlite3
import tomllib
from pathlib import Path

import aiohttp
import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from redis import Redis

from collect_node import AsyncClient
from node.commands.cli.tasks.show import format_task
from tests.docs.tasks import TASKS
from tests.node.commands.copy.conftest import _home, read_result, run_copy
from tests.node.commands.migrate.conftest import dump_database
from tests.plugins.databases import query_file
from tests.plugins.files.parquet_runs import query_duckdb
from tests.plugins.kafka.topics import TIMEOUT, ScratchTopic, make_rows
from tests.scenarios.mesh import Mesh, wait_until
from tests.support.following import FAST_RETRIES, LOG, follow_source, wait_for
from tests.support.psql import create_database, run_psql
from tests.support.relay import Relay

__all__ = ["_home"]

pytestmark = pytest.mark.processes


def read_ids(file: str | Path, table: str) -> list[int] | None:
    with contextlib.closing(sqlite3.connect(file)) as database, contextlib.suppress(sqlite3.OperationalError):
        return [number for (number,) in database.execute(f'SELECT id FROM "{table}" ORDER BY id')]
    return None


def run_partial_copy(*arguments: str) -> str:
    """Return the output of a copy that must be partial, because messages have expired."""
    done = run_copy(*arguments)
    output = " ".join((done.stdout + done.stderr).split())
    assert (done.returncode, output.count("expired before they were read")) == (3, 1), output
    return output


def test_each_call_adds_the_new_messages_and_a_gap_is_reported_until_it_is_dismissed(kafka: str) -> None:
    topic = ScratchTopic(kafka, 2)
    topic.send(make_rows(0, 6000), partition=0)
    topic.send([{"id": 6000, "price": 1.5}, b"not json"], partition=1)
    assert read_result(topic.url, "lake/", code=3).dead_letters == 1
    topic.send(make_rows(6001, 6005), partition=0)
    topic.expire(0, 6002)

    def list_gaps(*flags: str) -> list[str]:
        return [text for text in read_result(topic.url, "lake/", *flags).warnings if "expired" in text]

    assert "set expect.dismiss=lost-messages" in run_partial_copy(topic.url, "lake/")
    (warning,) = list_gaps()
    assert list_gaps("--set", re.findall(r"expect\.dismiss=\S+", warning)[0]) == []
    assert "--yes" in run_copy(topic.url, "lake/", "--full-refresh").stderr
    files = f"read_parquet('lake/{topic.name}/*.parquet', union_by_name = true)"
    assert query_duckdb(f"SELECT id FROM {files} ORDER BY id") == [(n,) for n in [*range(6001), 6003, 6004]]


@pytest.mark.parametrize("sink", ['plugin = "sqlite", path = "o.db", table = "t"', 'plugin = "csv", path = "o.csv"'])
@pytest.mark.parametrize(("first", "ids"), [((), [0, 1, 2]), (("--set", "mode=full"), [1, 2])], ids=["new", "full"])
def test_a_task_file_without_a_mode_keeps_expired_messages_unless_it_has_begun_in_full(
    kafka: str, sink: str, first: tuple[str, ...], ids: list[int]
) -> None:
    topic = ScratchTopic(kafka)
    topic.send(make_rows(0, 2))
    Path("task.toml").write_text(f'source = {{ plugin = "kafka", url = "{topic.url}" }}\nsink = {{ {sink} }}')
    assert read_result("task.toml", *first).warnings == []

    topic.send(make_rows(2, 3))
    topic.expire(0, 1)
    if "sqlite" in sink:
        shutil.rmtree(Path.home())  # as in a new container
    warnings = read_result("task.toml").warnings
    assert ["has begun in the mode full" in text for text in warnings] == ([True] if first else [])
    stored = read_ids("o.db", "t") if "sqlite" in sink else [row[0] for row in query_duckdb("SELECT id FROM 'o.csv'")]
    assert stored == ids


def test_only_unread_messages_of_several_topics_make_a_copy_partial(kafka: str) -> None:
    topic = ScratchTopic(kafka)
    ScratchTopic(kafka, name=f"{topic.name}_2").send(make_rows(0, 1))
    command = (kafka, "shop.db", "--table", f"{topic.name}*")
    topic.send(make_rows(0, 4))
    topic.expire(0, 2)
    assert read_result(*command).warnings == []

    topic.send(make_rows(4, 6))
    topic.expire(0, 6)  # nothing is left to read
    assert f"table {topic.name}: up to 2 messages" in run_partial_copy(*command)

    topic.send(make_rows(6, 8))
    topic.expire(0, 7)
    assert read_result(*command, "--set", "expect.dismiss=lost-messages").warnings == []
    assert read_ids("shop.db", topic.name) == [2, 3, 7]


def test_following_reports_a_gap_and_goes_on(kafka: str) -> None:
    topic = ScratchTopic(kafka)
    topic.send(make_rows(0, 1))
    read_result(topic.url, "shop.db")
    topic.send(make_rows(1, 3))
    topic.expire(0, 2)
    with follow_source(topic.url, "shop.db", ready="Caught up", code=3):
        topic.send(make_rows(3, 4))
        wait_for(lambda: read_ids("shop.db", topic.name) == [0, 2, 3])
        assert "expired before they were read" in LOG.read_text()


def test_a_failed_run_of_several_topics_sends_no_message_twice(kafka: str, redis: str) -> None:
    """A function refuses one message, after Redis has got the earlier ones. That lasts for two calls."""
    good = ScratchTopic(kafka)
    bad = ScratchTopic(kafka, name=f"{good.name}_2")
    good.send(make_rows(0, 2))
    bad.send(make_rows(0, 12_000))
    condition = f"row['id'] != 11_999 or os.path.exists({str(Path('repaired').resolve())!r})"
    Path("check.py").write_text(f"import os\ndef check(row):\n    assert {condition}\n    return row\n")
    command = [kafka, redis, "--table", f"{good.name}*", "--transform", "check.py:check"]
    command += ["--set", "errors.dead_letters=false", "--set", "limits.batch_records=500"]

    with Redis.from_url(redis) as client:
        for _ in range(2):
            read_result(*command, code=3)
            assert 0 < client.llen(bad.name) < 12_000
        Path("repaired").touch()
        good.send(make_rows(2, 3))
        assert read_result(*command).warnings == []
        for topic, count in ((good, 3), (bad, 12_000)):
            assert list(map(json.loads, client.lrange(topic.name, 0, -1))) == make_rows(0, count)


def test_following_finds_new_messages_partitions_and_topics(kafka: str) -> None:
    first = ScratchTopic(kafka)
    first.send(make_rows(0, 3))
    with follow_source(kafka, "shop.db", "--table", f"{first.name}*", ready="Caught up: 3 rows"):
        second = ScratchTopic(kafka, name=f"{first.name}_2")
        second.send(make_rows(0, 2))
        wait_for(lambda: read_ids("shop.db", second.name) == [0, 1])
        first.add_partition()
        first.send(make_rows(3, 7))
        wait_for(lambda: read_ids("shop.db", first.name) == [*range(7)])
    assert "warning" not in LOG.read_text()
    second.send(make_rows(2, 3))
    assert read_result(kafka, "shop.db", "--table", f"{first.name}*").warnings == []
    assert (read_ids("shop.db", first.name), read_ids("shop.db", second.name)) == ([*range(7)], [0, 1, 2])


def test_a_failed_run_is_continued_and_reports_what_has_expired_since(kafka: str) -> None:
    topic = ScratchTopic(kafka)
    topic.send(make_rows(0, 4))
    condition = f"os.path.exists({str(Path('repaired').resolve())!r})"
    Path("check.py").write_text(f"import os\ndef check(row):\n    assert {condition}\n    return row\n")
    command = [topic.url, "shop.duckdb", "--transform", "check.py:check", "--set", "errors.dead_letters=false"]
    command += ["--set", "source.metadata._offset=offset"]
    read_result(*command, code=1)
    Path("repaired").touch()
    topic.send(make_rows(4, 6))
    topic.expire(0, 1)
    assert "expired before they were read (offsets 0 to 0 of partition 0)" in run_partial_copy(*command)
    assert query_file(Path("shop.duckdb"), f"SELECT * FROM {topic.name} ORDER BY id") == [(n, n) for n in range(1, 6)]


async def test_the_task_of_the_guide_shows_its_lag_here_and_in_kafka(kafka: str, tmp_path: Path) -> None:
    topic = ScratchTopic(kafka, 2)
    topic.send(make_rows(0, 5))
    spec = tomllib.loads(TASKS["kafka-1"]) | {"schedule": "every 365d"}
    del spec["source"]["password"]
    spec["source"] |= {"url": kafka, "topic": topic.name, "group": topic.name}
    mesh = Mesh(tmp_path / "mesh", "a")
    mesh.config.write_text(f'{mesh.config.read_text()}[network]\nallow = ["127.0.0.1"]\n')
    (node,) = mesh.nodes

    def read_group_offsets() -> list[int]:
        with Consumer(topic.config | {"group.id": topic.name}) as consumer:
            partitions = [TopicPartition(topic.name, partition) for partition in range(2)]
            return [partition.offset for partition in consumer.committed(partitions, TIMEOUT)]

    async def has_lag() -> bool:
        return (await client.get_task("orders")).lag_records == 7

    await asyncio.to_thread(read_group_offsets)  # the broker creates its topic for offsets at the first request
    async with mesh, AsyncClient([node.url]) as client:
        await client.submit(spec)
        await client.start_run("orders")
        await wait_until(lambda: asyncio.to_thread(lambda: read_group_offsets() == [3, 2]), "the group", 120, 0.2)
        topic.send(make_rows(5, 12))
        await wait_until(has_lag, "the lag", 120, 0.2)
        assert re.search(r"^lag .* 7 rows$", format_task(await client.get_task("orders"), {}), re.MULTILINE)
        headers = {"Authorization": f"Bearer {(node.data / 'api.token').read_text().strip()}"}
        async with aiohttp.request("GET", f"{node.url}/metrics/tasks", headers=headers) as answer:
            assert re.search(r"^collect_task_lag_records\{.*\} 7", await answer.text(), re.MULTILINE)
    assert read_ids(mesh.root / "out/shop.db", "orders") == [*range(5)]


def test_the_first_run_names_the_keys_and_headers_that_it_leaves_out(kafka: str) -> None:
    topic = ScratchTopic(kafka)

    def send_message() -> None:
        with Producer(topic.config) as producer:
            producer.produce(topic.name, b'{"id": 1}', b"tenant-7", headers={"trace": b"a"})
            assert producer.flush(TIMEOUT) == 0

    send_message()
    (warning,) = read_result(topic.url, "keys.db", "--set", 'source.metadata._key="key"').warnings
    assert 'metadata._headers = "headers"' in warning
    assert len(read_result(topic.url, "values.db").warnings) == 2
    send_message()
    assert read_result(topic.url, "values.db").warnings == []


@pytest.mark.campaign
async def test_following_outlasts_an_outage_during_its_first_run(kafka: str, postgresql: str) -> None:
    topic = ScratchTopic(kafka)
    topic.send([{"id": number, "note": "planted"} for number in range(300)])
    copy = create_database(postgresql)
    loop = asyncio.get_running_loop()
    options = ("--sink-table", "t", "--set", "limits.rate=20", "--set", "limits.batch_records=10", *FAST_RETRIES)

    def follow_through_outage() -> None:
        with follow_source(topic.url, relay.url, *options, ready=""):
            wait_for(lambda: any("planted" in line for line in dump_database(copy)))
            loop.call_soon_threadsafe(relay.cut)
            wait_for(lambda: "retrying: sink" in LOG.read_text())
            relay.open = True
            wait_for(lambda: run_psql(copy, "SELECT 1 FROM pg_tables WHERE tablename = 't'"))
            wait_for(lambda: run_psql(copy, "SELECT count(*), count(DISTINCT id) FROM t") == ["300|300"])

    async with Relay(copy) as relay:
        await asyncio.to_thread(follow_through_outage)
