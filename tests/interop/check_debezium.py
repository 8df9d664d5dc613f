"""Debezium and we follow the same workload in PostgreSQL, and we mirror the topics that Debezium has written."""

import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient

from tests.interop import oracle
from tests.interop.debezium import Connect, run_connect
from tests.node.commands.copy.conftest import run_copy
from tests.plugins.kafka import events
from tests.plugins.kafka.topics import TIMEOUT, build_config
from tests.support.servers import run_kafka

pytestmark = pytest.mark.slow
IS_RECORDING = bool(os.environ.get("RECORD_DEBEZIUM"))
MYSQL_TABLE = """
    CREATE TABLE kinds (id int PRIMARY KEY, tiny tinyint, large int unsigned, single float, price decimal(9,2),
        note varchar(9), bytes blob, day date, span time(6), second datetime, micro datetime(6), instant timestamp(6),
        born year, mood enum('sad', 'ok'), flags set('x', 'y'), doc json, flag bit(1), bits bit(9))"""
MYSQL_ROW = """
    INSERT INTO kinds VALUES ({}, -3, 4294967295, 0.5, 12.5, 'é', x'00ff', '2024-01-02', '-838:59:58.000001',
        '2024-01-02 03:04:05', '2024-01-02 03:04:05.000006', '2024-01-02 03:04:05.5', 2024, 'ok', 'x,y', '{{"a": 1}}',
        1, 259)"""
MYSQL_CHANGES = (
    MYSQL_ROW.format(2),
    "INSERT INTO kinds (id) VALUES (3), (4)",
    "UPDATE kinds SET id = 5 WHERE id = 2",
    "DELETE FROM kinds WHERE id = 1",
    "UPDATE kinds SET note = 'last' WHERE id = 4",
)


@pytest.fixture(autouse=True)
def _home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with run_kafka(tmp_path_factory.mktemp("kafka"), "auto.create.topics.enable=true") as url:
        yield url


@pytest.fixture(scope="module")
def connect(broker: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Connect]:
    with run_connect(tmp_path_factory.mktemp("connect"), broker.removeprefix("kafka://")) as running:
        yield running


def create_database(server: str, name: str) -> str:
    oracle.run_statement(f"{server}/postgres" if server.startswith("postgresql") else server, f"CREATE DATABASE {name}")
    return f"{server}/{name}"


def wait_for_topic(broker: str, connect: Connect, topic: str, is_complete: Callable[[str], bool]) -> None:
    """`is_complete` gets the last value of the topic."""
    deadline = time.monotonic() + TIMEOUT
    with AdminClient(build_config(broker)) as admin:
        while True:
            connect.check_connectors()
            messages = events.read_messages(broker, topic) if topic in admin.list_topics(timeout=TIMEOUT).topics else []
            if messages and is_complete(messages[-1].value or ""):
                return
            assert time.monotonic() < deadline, topic
            time.sleep(0.5)


def copy_once(*arguments: str) -> None:
    done = run_copy(*arguments)
    assert done.returncode == 0, done.stderr


def test_debezium_and_we_write_the_same_events_and_we_mirror_its_topics(
    postgresql_logical: str, broker: str, connect: Connect, kafka: str
) -> None:
    workload = events.generate_workload(seed := int(os.environ.get("SEED", time.time())), 4 if IS_RECORDING else 100)
    print(f"SEED={seed}")
    shop = create_database(postgresql_logical, "shop")
    oracle.run_statement(
        shop, ";".join([*workload.setup, "CREATE TABLE zz (id int PRIMARY KEY); INSERT INTO zz VALUES (1)"])
    )
    follow = (shop, kafka, "--follow", "--keep-slot", "--set", "source.idle_timeout=0.1")
    connect.follow_database(shop, "shop", {"skipped.operations": "none"})
    copy_once(*follow)
    wait_for_topic(broker, connect, "shop.public.zz", bool)
    for statement in (*workload.changes, "INSERT INTO zz VALUES (424242)"):
        oracle.run_statement(shop, statement)
    copy_once(*follow)
    wait_for_topic(broker, connect, "shop.public.zz", lambda value: '"id":424242' in value)
    names = {table: f"shop.public.{name}" for table, name in events.TOPICS.items()}
    topics = {topic: events.read_messages(broker, topic) for topic in names.values()}
    if IS_RECORDING:
        events.save_recording(workload, topics)
    mirror = create_database(postgresql_logical, "mirror")
    for table, topic in names.items():
        events.assert_same_events(events.read_messages(kafka, topic), topics[topic])
        copy_once(f"{broker}/{topic}", mirror, "--sink-table", table)
        rows = f'SELECT own::text FROM "{table}" AS own ORDER BY 1'
        assert oracle.run_statement(mirror, rows) == oracle.run_statement(shop, rows)


def test_a_topic_of_debeziums_mysql_connector_is_mirrored(mysql8: str, broker: str, connect: Connect) -> None:
    shop = create_database(mysql8, "shop")
    for statement in (MYSQL_TABLE, MYSQL_ROW.format(1)):
        oracle.run_statement(shop, statement)
    connect.follow_database(shop, "mysql")
    wait_for_topic(broker, connect, topic := "mysql.shop.kinds", bool)
    for statement in MYSQL_CHANGES:
        oracle.run_statement(shop, statement)
    wait_for_topic(broker, connect, topic, lambda value: '"note":"last"' in value)
    if IS_RECORDING:
        workload, topics = events.load_recording()
        events.save_recording(workload, topics | {topic: events.read_messages(broker, topic)})
    mirror = create_database(mysql8, "mirror")
    copy_once(f"{broker}/{topic}", mirror, "--sink-table", "kinds")
    columns = "id, tiny, large, single, price, note, bytes, day, span, second, micro, born, mood, flags, doc"
    rows = f"SELECT {columns}, CAST(instant AS datetime(6)) AS instant, flag + 0, bits + 0 FROM kinds ORDER BY id"
    assert oracle.run_statement(mirror, rows) == oracle.run_statement(shop, rows)


@pytest.mark.parametrize(("system", "server"), [("postgresql", "postgresql_logical"), ("mysql", "mysql8")])
def test_keys_with_defaults_have_debeziums_bytes(
    system: str, server: str, request: pytest.FixtureRequest, broker: str, connect: Connect, kafka: str
) -> None:
    shop = create_database(request.getfixturevalue(server), "defaults")
    for statement in events.build_keyed_table(system):
        oracle.run_statement(shop, statement)
    connect.follow_database(shop, f"keys_{system}", {"database.server.id": "4712"})
    topic = f"keys_{system}.{'defaults' if system == 'mysql' else 'public'}.keyed"
    follow = ["--follow", "--set=source.idle_timeout=0.1", f"--set=sink.topic_prefix=keys_{system}"]
    copy_once(shop, kafka, *follow, *["--keep-slot"] * (system == "postgresql"))
    wait_for_topic(broker, connect, topic, bool)
    [theirs] = events.read_messages(broker, topic)
    if IS_RECORDING:
        workload, topics = events.load_recording()
        events.save_recording(workload, topics | {f"keys_{system}": [theirs._replace(value=None)]})
    [ours] = events.wait_for_events(kafka, topic, 1)
    assert str(ours.key).split("},") == str(theirs.key).split("},")
