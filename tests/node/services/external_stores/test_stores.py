"""Real nodes and real servers. An outage is a relay between them that is closed."""

import asyncio
import gc
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from pamqp.commands import Basic
from pymongo import MongoClient

from collect_node import AsyncClient
from collect_node.plugin import Permanent
from collect_node.schema.tasks import Finding, Task
from node.config.config import ConfigError, load_config
from node.execution.host.roots import build_roots
from node.services.external_stores import mirror, service
from node.services.external_stores.rows import LETTERS, RUNS, TASKS
from tests.node.running import wait_for_task
from tests.node.services.tasks.overload import Overload
from tests.node.services.tenants.conftest import create_tenant
from tests.plugins.databases import ScratchDatabase
from tests.plugins.queues import ScratchQueue
from tests.scenarios.mesh import wait_until
from tests.support.external_stores import (
    SMALL_TASK,
    MongoDatabase,
    poll_in_thread,
    read_task_states,
    run_node,
    wait_for_store_warning,
)
from tests.support.relay import Relay

# pymongo leaves a socket to the garbage collector if a client is closed while its monitor connects
pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning")


@pytest.fixture(autouse=True)
def _hurry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mirror, "FLUSH_DELAY", 0.1)
    monkeypatch.setattr(mirror, "CLAIM_CHECK_INTERVAL", 0.5)
    monkeypatch.setattr(service, "RECONNECT_DELAY", 0.3)
    monkeypatch.setattr("plugins.mongodb.connection.CONNECT_TIMEOUT_MS", 6000)


def set_column(base: ScratchDatabase | MongoDatabase, table: str, column: str, value: int) -> None:
    if isinstance(base, ScratchDatabase):
        base.run(f"UPDATE {table} SET {column} = {value}")
        return
    with MongoClient[dict[str, Any]](base.url) as client:
        client.get_default_database()[table].update_many({}, {"$set": {column: value}})


@pytest.fixture(autouse=True)
def _no_garbage_for_other_tests() -> Iterator[None]:
    yield
    gc.collect()


async def verify_stores(client: AsyncClient, *, repair: bool = False) -> list[Finding]:
    return [line.finding async for line in client.verify_data(repair=repair) if line.finding and line.stage == "stores"]


@pytest.mark.parametrize("store", ["mysql", "postgresql", "mongodb"])
async def test_a_mirror_catches_up_and_is_verified(store: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    server = request.getfixturevalue("mariadb" if store == "mysql" else store)
    base = MongoDatabase(server) if store == "mongodb" else ScratchDatabase(server)
    async with Relay(base.url) as relay, run_node(tmp_path, "a", None, **{store: relay.url}) as (_, client):
        first = (await client.submit_task({**SMALL_TASK, "name": "first"})).id
        await poll_in_thread(lambda: read_task_states(base, RUNS) == {first: "succeeded"})

        relay.cut()
        second = (await wait_for_task(client, (await client.submit_task(SMALL_TASK)).id)).id
        await client.delete_task(first)
        await wait_for_store_warning(client)
        assert [finding.kind for finding in await verify_stores(client)] == ["unchecked"]
        relay.open = True
        await wait_for_store_warning(client, wanted=False)
        await poll_in_thread(lambda: read_task_states(base) == {first: "deleted", second: "succeeded"})
        assert await verify_stores(client) == []

        set_column(base, RUNS, "records_written", 8)
        differences = await verify_stores(client)
        assert {finding.task for finding in differences} == {first, second}
        assert differences[0].what.endswith("in collect_runs has records_written 8, not 7")

        set_column(base, TASKS, "version", 1 << 60)  # as if a later steward had written them
        await client.delete_task(second)
        third = (await client.submit_task(SMALL_TASK)).id
        await poll_in_thread(lambda: read_task_states(base).get(third) == "succeeded")
        assert read_task_states(base)[second] == "succeeded"

        assert {finding.repaired for finding in await verify_stores(client, repair=True)} == {True}
        assert read_task_states(base)[second] == "deleted"
        assert [run["records_written"] for run in base.read_table(RUNS)] == [7, 7, 7]


@pytest.mark.parametrize("store", ["mysql", "postgresql", "mongodb"])
async def test_an_older_mirror_gets_batch_and_label(store: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    server = request.getfixturevalue("mariadb" if store == "mysql" else store)
    base = MongoDatabase(server) if store == "mongodb" else ScratchDatabase(server)
    source = {"plugin": "http", "url": "https://example.org/größe?page=7"}
    spec = {**SMALL_TASK, "source": source, "batch": "pages", "schedule": "2999-01-01"}

    def has_both_columns() -> bool:
        rows = [(row.get("batch"), row.get("label")) for row in base.read_table(TASKS)]
        return rows == [("pages", "example.org/größe?page=7")]

    async with Relay(base.url) as relay, run_node(tmp_path, "a", None, **{store: relay.url}) as (_, client):
        assert await verify_stores(client) == []  # the tables exist from here on
        await client.submit_task(spec)
        await poll_in_thread(has_both_columns)

        relay.cut()
        if isinstance(base, ScratchDatabase):
            await asyncio.to_thread(base.run, f"ALTER TABLE {TASKS} DROP COLUMN batch, DROP COLUMN label")
        else:
            set_column(base, TASKS, "label", 0)
        await client.delete_task((await client.list_tasks()).items[0].id)  # the write notices the outage
        await wait_for_store_warning(client)
        relay.open = True
        await poll_in_thread(has_both_columns)
        assert await verify_stores(client) == []


async def test_a_consumer_learns_each_end_with_its_message_id(rabbitmq: str, tmp_path: Path) -> None:
    events = ScratchQueue(rabbitmq)

    def list_ends() -> list[dict[str, Any]]:
        ends = [event["data"] for event in events.peek_messages()]
        return [end | {"task": task} for end in ends for task in end.get("ids") or [end["task"]]]

    async with events.open_channel() as channel:
        await channel.queue_declare("collect.tasks", durable=True, arguments={"x-max-length": 100})
        await channel.exchange_declare("collect.events", exchange_type="topic", durable=True)
        await channel.queue_bind(events.name, "collect.events", "*.succeeded")
        async with run_node(tmp_path, "a", rabbitmq=rabbitmq) as (_, client):
            bulk = await client.submit_bulk(f"{json.dumps(SMALL_TASK)}\n".encode() * 600, batch="bulk")
            for number in range(20):
                body = json.dumps({**SMALL_TASK, "batch": "queued", **({"name": "one"} if number == 0 else {})})
                properties = Basic.Properties(message_id=f"m{number}")
                await channel.basic_publish(body.encode(), routing_key="collect.tasks", properties=properties)
            await poll_in_thread(lambda: len(list_ends()) >= 620)

    ends = await asyncio.to_thread(list_ends)
    assert sorted(end["task"] for end in ends if end["batch"] == "bulk") == sorted(map(str, bulk.ids))
    assert sorted(end["message_id"] for end in ends if end["batch"] == "queued") == sorted(f"m{n}" for n in range(20))


async def test_the_next_steward_writes_what_a_node_left_out(postgresql: str, tmp_path: Path) -> None:
    base = ScratchDatabase(postgresql)
    async with run_node(tmp_path, "a", postgresql=base.url) as (first, client):
        async with run_node(tmp_path, "b", first):
            ids = [(await client.submit_task(SMALL_TASK)).id for _ in range(20)]
            for task_id in ids:
                await wait_for_task(client, task_id)
            assert any("has no [stores.postgresql]" in task_id.what for task_id in await verify_stores(client))
        await poll_in_thread(lambda: read_task_states(base) == dict.fromkeys(ids, "succeeded"))


async def test_documents_have_the_details(mongodb: str, tmp_path: Path) -> None:
    base, file = MongoDatabase(mongodb), tmp_path / "in.jsonl"
    file.write_text('{"id": 1}\n{"big": 18446744073709551615, "odd": {"$ref": 1, "\\u0000": 2}}\n')
    sink = {"plugin": "sql", "path": "out.db", "table": "t", "types": {"big": "integer"}}
    task = {"name": "odd", "source": {"plugin": "jsonl", "path": "in.jsonl"}, "sink": sink}
    async with run_node(tmp_path, "a", mongodb=base.url) as (_, client):
        submitted = await client.submit_task(task)
        await poll_in_thread(
            lambda: read_task_states(base, RUNS) == {submitted.id: "partial"} and base.read_table(LETTERS)
        )
        (stored,), (run,), (letter,) = map(base.read_table, (TASKS, RUNS, LETTERS))
        assert (stored["spec"], stored["errors"][0]["code"]) == (submitted.spec, "type")
        assert run["shards"][0]["state"] == "succeeded"
        assert letter["record"] == {"big": "18446744073709551615", "odd": '{"$ref":1,"\\u0000":2}'}

        file.write_text('{"id": 1, "big": 1}\n')
        await client.submit_task(task)
        await poll_in_thread(lambda: not base.read_table(LETTERS))


@pytest.mark.campaign
async def test_tasks_from_a_queue_and_events_outlast_an_outage(rabbitmq: str, tmp_path: Path) -> None:
    events = ScratchQueue(rabbitmq)

    def succeeded() -> set[str]:
        return {event["data"]["task"] for event in events.peek_messages()}

    async def put(body: bytes, **properties: Any) -> None:
        await channel.basic_publish(body, routing_key="collect.tasks", properties=Basic.Properties(**properties))

    async with events.open_channel() as channel, Relay(rabbitmq) as relay:
        await channel.queue_declare("collect.tasks", durable=True, arguments={"x-max-length": 100})
        await channel.exchange_declare("collect.events", exchange_type="topic", durable=True)
        await channel.queue_bind(events.name, "collect.events", "task.succeeded")
        async with run_node(tmp_path, "a", rabbitmq=relay.url) as (_, client):
            await put(json.dumps(SMALL_TASK).encode(), message_id="1")
            await poll_in_thread(succeeded)

            relay.cut()
            await wait_for_store_warning(client)
            await wait_for_task(client, (await client.submit_task(SMALL_TASK)).id)
            await put(json.dumps(SMALL_TASK).encode(), message_id="1")
            await put(json.dumps({**SMALL_TASK, "priority": 77}).encode(), message_id="2")
            await put(
                b'source.plugin = "bench"\nsink.plugin = "discard"', content_type="application/toml; charset=utf-8"
            )
            relay.open = True
            await poll_in_thread(lambda: len(succeeded()) >= 3)
            assert len((await client.list_tasks()).items) == 3

            refused = asyncio.Queue[Any]()
            await channel.basic_consume("collect.refused", refused.put, no_ack=True)
            about = (await asyncio.wait_for(refused.get(), 120)).header.properties
            assert about.message_id == "2"
            assert json.loads(about.headers["problem"])["errors"][0]["pointer"] == "/priority"

            await create_tenant(client, "spent", records_per_day=0)  # it must not block the queue until midnight
            await put(json.dumps({**SMALL_TASK, "tenant": "spent"}).encode())
            about = (await asyncio.wait_for(refused.get(), 120)).header.properties
            assert json.loads(about.headers["problem"])["status"] == 429


async def test_a_task_stays_in_the_queue_while_the_node_is_overloaded(
    rabbitmq: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = ScratchQueue(rabbitmq)
    async with queue.open_channel() as channel:
        await channel.queue_declare("collect.tasks", durable=True, arguments={"x-max-length": 100})

    async with queue.open_channel() as channel, run_node(tmp_path, "a", rabbitmq=rabbitmq) as (app, client):
        overload = Overload(app, monkeypatch)
        await overload.begin()
        await channel.basic_publish(json.dumps(SMALL_TASK).encode(), routing_key="collect.tasks")
        await overload.end(after_refusals=2)

        async def list_succeeded() -> list[Task]:
            return (await client.list_tasks(state=["succeeded"])).items

        await wait_until(list_succeeded, "the task has run")
        assert len((await client.list_tasks()).items) == 1


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ('url = "mysql://me:hunter2@db/reports"', "stores.mysql.password_file"),
        ('url = "mysql://me@db"', "a URL like mysql://user@host/database"),
        ('tls = "on"', "needs stores.mysql.url"),
    ],
)
def test_a_mistake_names_the_remedy_and_no_password(text: str, words: str, tmp_path: Path) -> None:
    (tmp_path / "node.toml").write_text(f"[stores.mysql]\n{text}")
    with pytest.raises(ConfigError, match=words) as raised:
        load_config(None, {}, {}, cwd=tmp_path)
    assert "hunter2" not in str(raised.value)


def test_no_task_reads_the_password(tmp_path: Path) -> None:
    (tmp_path / "word").write_text("hunter2\n")
    (tmp_path / "node.toml").write_text('[stores.rabbitmq]\nurl = "amqp://me@mq"\npassword_file = "word"')
    config = load_config(None, {}, {}, cwd=tmp_path)
    assert config.stores["rabbitmq"].read_password() == "hunter2"
    with pytest.raises(Permanent):
        build_roots(config).resolve("word")


async def test_an_erasure_names_the_mirror_of_its_dead_letters(mongodb: str, tmp_path: Path) -> None:
    base = MongoDatabase(mongodb)
    (tmp_path / "in.jsonl").write_text('{"who": "bob"}\n{"who": "eve"}\nbroken, ann\n')
    spec = {"source": {"plugin": "jsonl", "path": "in.jsonl"}, "sink": {"plugin": "jsonl", "path": "out"}}
    async with run_node(tmp_path, "a", mongodb=base.url) as (_, client):
        await wait_for_task(client, (await client.submit_task(spec)).id)
        await poll_in_thread(lambda: base.read_table(LETTERS))
        assert [report.problem for report in await client.erase_records("who", ["bob"], yes=True)] == [None]
        [report] = await client.erase_records("who", ["ann"], yes=True)
        assert "[stores.mongodb]" in str(report.problem)
        await verify_stores(client, repair=True)
        assert await asyncio.to_thread(base.read_table, LETTERS) == []
