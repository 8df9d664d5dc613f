"""Debezium's format in both directions, on the real broker. Messages that Debezium wrote and PostgreSQL judge them."""

import contextlib
import json
import sqlite3
import tomllib
import uuid
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest

from tests.docs.tasks import TASKS
from tests.node.commands.copy.conftest import run_copy
from tests.plugins.databases import ScratchDatabase
from tests.plugins.kafka import events
from tests.plugins.kafka.events import Message
from tests.plugins.kafka.registry import ImitatedRegistry, encode_avro, run_registry
from tests.plugins.kafka.topics import ScratchTopic
from tests.plugins.lakes.formats import FORMATS
from tests.support.following import LOG, follow_source, wait_for
from tests.support.kafka_copies import ONCE, RECORDED, WORKLOAD, _home, copy, drop_slots
from tests.support.psql import create_database, run_psql

__all__ = ["_home"]


ODD_VALUES = """
    CREATE TABLE odd (id int PRIMARY KEY, amount numeric NOT NULL, span interval, grid int[], clock timetz, bits varbit,
        ratios float8[], "a ""b" text);
    ALTER TABLE odd ALTER ratios SET STORAGE EXTERNAL;
    INSERT INTO odd SELECT id, 'NaN', '1 year 1 month', '{{1},{2}}', '10:00+02', '0010', array_fill(0.5, '{400}'), 'x'
    FROM generate_series(1, 3) AS id
"""


@pytest.fixture
def registry() -> Iterator[ImitatedRegistry]:
    with run_registry() as running:
        yield running


@pytest.fixture(scope="module")
def shop(postgresql: str) -> str:
    """The database after the recorded workload."""
    return create_database(postgresql, ";".join([*WORKLOAD.setup, *WORKLOAD.changes]))


def read_rows(database: str, table: str) -> list[str]:
    return run_psql(database, f'SELECT own::text FROM "{table}" AS own ORDER BY 1')


def read_types(database: str, table: str) -> list[str]:
    columns = (
        f"""FROM pg_attribute WHERE attrelid = '"{table}"'::regclass AND attnum > 0 AND atttypid > 0 ORDER BY attnum"""
    )
    return run_psql(database, f"SELECT format_type(atttypid, atttypmod) {columns}")


def edit_payload(message: Message, **changes: Any) -> Message:
    document = json.loads(message.value or "")
    return message._replace(value=json.dumps(document | {"payload": document["payload"] | changes}))


def list_events(table: str, operations: str) -> list[Message]:
    messages = RECORDED[f"shop.public.{table}"]
    return [
        message for message in messages if message.value and json.loads(message.value)["payload"]["op"] in operations
    ]


def get_id(message: Message) -> int:
    return int(json.loads(message.key or "")["payload"]["id"])


def test_we_write_the_events_that_debezium_has_written(postgresql_logical: str, kafka: str) -> None:
    database = create_database(postgresql_logical, ";".join(WORKLOAD.setup))
    arguments = (database, kafka, *ONCE, "--set", "sink.topic_prefix=shop")
    copy(*arguments)
    for statement in WORKLOAD.changes:
        run_psql(database, statement)
    assert "does not fit" not in copy(*arguments)
    drop_slots(database)
    for name in events.TOPICS.values():
        theirs = RECORDED[topic := f"shop.public.{name}"]
        ours = events.wait_for_events(kafka, topic, len(events.summarize_messages(theirs)))
        events.assert_same_events(ours, theirs, ignored=("txId", "db"))


def test_our_topics_lose_no_value_and_show_no_masked_one(postgresql_logical: str, postgresql: str, kafka: str) -> None:
    people = "CREATE TABLE people (id int PRIMARY KEY, email text); ALTER TABLE people REPLICA IDENTITY FULL"
    database = create_database(postgresql_logical, f"{ODD_VALUES}; {people}; INSERT INTO people VALUES (1, 'ann@x')")
    prefix = f"t{uuid.uuid4().hex[:8]}"
    settings = ['sink.topic_config={"cleanup.policy": "compact"}', "sink.partitions=3", f"sink.topic_prefix={prefix}"]
    settings.append('streams.people.transform=[{"plugin": "fields", "mask": {"email": "redact"}}]')
    arguments = (database, kafka, *ONCE, *(f"--set={setting}" for setting in settings))
    assert "odd.amount: NaN or infinity in a decimal column does not fit" in copy(*arguments)
    run_psql(database, "UPDATE people SET email = 'bob@x'; UPDATE people SET id = 2")
    run_psql(database, "CREATE TEMP TABLE kept AS TABLE odd; TRUNCATE odd; INSERT INTO odd TABLE kept LIMIT 2")
    run_psql(database, "UPDATE odd SET amount = 1; UPDATE odd SET id = 7, amount = 'Infinity' WHERE id = 1")
    copy(*arguments)
    drop_slots(database)
    messages = events.wait_for_events(kafka, f"{prefix}.public.people", 5)
    assert "@x" not in repr(messages)
    assert sorted((get_id(message), message.value is None) for message in messages)[-2:] == [(1, True), (2, False)]
    events.wait_for_events(kafka, f"{prefix}.public.odd", 13)
    mirror = create_database(postgresql)
    copy(f"{kafka}/{prefix}.public.odd", mirror, "--sink-table", "odd")
    assert read_rows(mirror, "odd") == read_rows(database, "odd")


def test_the_changes_of_mysql_become_events_too(mariadb: str, kafka: str) -> None:
    database = ScratchDatabase(mariadb)
    database.run("CREATE TABLE t (id bigint unsigned PRIMARY KEY, span time(6), day date)")
    database.run("INSERT INTO t VALUES (1, '-838:59:58.5', '2024-01-02')")
    arguments = (database.url, kafka, "--follow", "--set", "source.idle_timeout=0.1")
    copy(*arguments)
    database.run("UPDATE t SET day = NULL", "DELETE FROM t")
    copy(*arguments)
    *messages, tombstone = events.wait_for_events(kafka, f"{database.name}.{database.name}.t", 4)
    row = {"id": 1, "span": -3_020_398_500_000, "day": 19724}
    payloads = [json.loads(message.value or "")["payload"] for message in messages]
    assert [(payload["op"], payload["before"], payload["after"]) for payload in payloads] == [
        ("r", None, row),
        ("u", row, row | {"day": None}),
        ("d", row | {"day": None}, None),
    ]
    assert (tombstone.key, tombstone.value) == (messages[0].key, None)


@pytest.mark.campaign
def test_a_masked_primary_key_must_be_named_as_the_key(postgresql_logical: str, postgresql: str, kafka: str) -> None:
    """The load of a table with a key overlaps with its changes, which only events with a key can bear."""
    setup = "CREATE TABLE cards (number text PRIMARY KEY, uses int)"
    setup += "; INSERT INTO cards VALUES ('1234-0001', 1), ('1234-0002', 2)"
    mask = '--set=streams.cards.transform=[{"plugin": "fields", "mask": {"number": "last4"}}]'
    refused = create_database(postgresql_logical, setup)
    assert "set --key to the fields that identify a row" in run_copy(refused, kafka, *ONCE, mask).stderr
    drop_slots(refused)
    database = create_database(postgresql_logical, setup)
    prefix = f"t{uuid.uuid4().hex[:8]}"
    keyed = (database, kafka, *ONCE, mask, f"--set=sink.topic_prefix={prefix}", '--set=streams.cards.key=["number"]')
    copy(*keyed)
    run_psql(database, "UPDATE cards SET uses = 7 WHERE uses = 1; DELETE FROM cards WHERE uses = 2")
    copy(*keyed)
    mirror = create_database(postgresql)
    events.wait_for_events(kafka, f"{prefix}.public.cards", 5)
    copy(f"{kafka}/{prefix}.public.cards", mirror, "--sink-table", "cards")
    assert read_rows(mirror, "cards") == ["(***0001,7)"]
    copy(*keyed, "--full-refresh", "--stream", "cards", "--yes")
    drop_slots(database)
    messages = events.wait_for_events(kafka, f"{prefix}.public.cards", 7)
    assert [json.loads(message.value or "")["payload"]["op"] for message in messages[5:]] == ["t", "r"]


@pytest.mark.parametrize("table", events.TOPICS)
@pytest.mark.campaign("pairs")
def test_a_topic_of_debezium_is_mirrored(kafka: str, postgresql: str, shop: str, table: str) -> None:
    """The orders arrive in two parts. Their second part comes twice, as after a crash of Debezium."""
    topic = ScratchTopic(kafka, 3)
    mirror = create_database(postgresql)
    messages = RECORDED[f"shop.public.{events.TOPICS[table]}"]
    for part in (messages[:9], messages[9:] * 2) if table == "orders" else (messages,):
        events.send_messages(topic, part)
        output = copy(topic.url, mirror, "--sink-table", table)
        assert ("warning" in output) == (table == "no key"), output
    assert read_rows(mirror, table) == read_rows(shop, table)
    differences = {*zip(read_types(shop, table), read_types(mirror, table), strict=True)}
    assert {own for own, copied in differences if own != copied} <= {
        "character varying(9)",
        "character(3)",
        "json",
        "bit(9)",
    }


def test_avro_events_feed_a_sink_that_cannot_keep_omitted_values(
    kafka: str, shop: str, registry: ImitatedRegistry
) -> None:
    topic = ScratchTopic(kafka, 2)
    convert = registry.convert_message
    messages = [(convert(key), convert(value), headers) for key, value, headers in RECORDED["shop.public.orders"]]
    events.send_messages(topic, messages[:9])
    assert "set registry_url" in copy(topic.url, "delta:lake", code=1)
    arguments = (topic.url, "delta:lake", "--set", f"source.registry_url={registry.url}")
    copy(*arguments)
    events.send_messages(topic, messages[9:])
    copy(*arguments)
    rows = sorted(FORMATS["delta"].read(Path.cwd(), "lake").to_pylist(), key=lambda row: row["id"])
    columns = "id, note, price, body, doc, convert_from(blob, 'utf8'), tags[1]"
    copied = [
        [*(row[name] for name in ("id", "note", "price", "body", "doc")), row["blob"].decode(), *row["tags"]]
        for row in rows
    ]
    assert ["|".join(map(str, row)) for row in copied] == run_psql(shop, f"SELECT {columns} FROM orders ORDER BY id")


def test_the_types_of_the_mysql_connector_are_restored(kafka: str, postgresql: str) -> None:
    topic = ScratchTopic(kafka, 2)
    events.send_messages(topic, RECORDED["mysql.shop.kinds"])
    copy(topic.url, mirror := create_database(postgresql))
    assert run_psql(mirror, f"SELECT id, note FROM {topic.name} ORDER BY id") == ["3|", "4|last", "5|é"]
    assert run_psql(mirror, f"SET timezone = utc; SELECT * FROM {topic.name} WHERE id = 5")[-1].split("|") == [
        *("5", "-3", "4294967295", "0.5", "12.50", "é", "\\x00ff", "2024-01-02", "-838:59:58.000001"),
        *("2024-01-02 03:04:05", "2024-01-02 03:04:05.000006", "2024-01-02 03:04:05.5+00", "2024", "ok", "x,y"),
        *('{"a": 1}', "t", "259"),
    ]


def test_a_mirror_is_right_or_says_so_whatever_happens_to_its_topic(kafka: str) -> None:
    def read_ids() -> list[int]:
        with contextlib.closing(sqlite3.connect("out/shop.db")) as database:
            return [number for (number,) in database.execute("SELECT id FROM orders ORDER BY id")]

    topic = ScratchTopic(kafka, 2)
    Path("task.toml").write_text(TASKS["debezium-1"])
    arguments = ("task.toml", f"--set=source.url={topic.url}", "--set=source.idle_timeout=0.01")
    rows = [edit_payload(message, ts_ns=time) for time, message in enumerate(list_events("pairs", "rc")[:6], 1)]
    [truncation] = list_events("pairs", "t")
    events.send_messages(topic, [rows[0], rows[3], rows[4]], partition=0)
    copy(*arguments)
    assert read_ids() == sorted(map(get_id, [rows[0], rows[3], rows[4]]))

    # The truncation arrives after later rows. Compaction has left only the tombstone of a delete.
    events.send_messages(topic, [rows[1], edit_payload(truncation, ts_ns=3)], partition=1)
    events.send_messages(topic, [(rows[4].key, None, {})], partition=0)
    copy(*arguments)
    assert read_ids() == [get_id(rows[3])]

    renamed = rows[5]._replace(value=(rows[5].value or "").replace('"note"', '"remark"'))
    events.send_messages(topic, [renamed, (b"{}", b"garbage", {})], partition=0)
    output = copy(*arguments, code=3)
    assert "1 rejected: partition 0, offset 5" in output
    assert ("no longer have note" in output, "now have remark" in output) == (True, True), output

    events.send_messages(topic, rows[:2], partition=0)
    topic.expire(0, 7)
    assert "has lost messages that were not read yet" in copy(*arguments, code=1)
    assert read_ids() == sorted(map(get_id, [rows[3], rows[5]]))
    assert "the oldest messages" in copy(*arguments, "--full-refresh", "--yes", code=3)
    copy(*arguments, "--full-refresh", "--yes", "--set=expect.dismiss=lost-messages")


@pytest.mark.campaign
def test_a_call_with_follow_continues_one_without_and_the_reverse(kafka: str, postgresql: str, shop: str) -> None:
    messages = RECORDED["shop.public.pairs"]
    topic = ScratchTopic(kafka, 2)
    arguments = (topic.url, mirror := create_database(postgresql), "--sink-table", "pairs")
    with follow_source(*arguments, ready="Following"):  # nothing tells yet that the topic is for change events
        events.send_messages(topic, messages[:-2])
        wait_for(lambda: "Following changes" in LOG.read_text())
    events.send_messages(topic, messages[-2:])
    assert "Ctrl-C" not in copy(*arguments)
    assert read_rows(mirror, "pairs") == read_rows(shop, "pairs")
    assert "continues where the command ended" in copy(*arguments, "--set=schedule=every 1h", "--save", "pairs.toml")
    saved = tomllib.loads(Path("pairs.toml").read_text())
    assert (saved["source"]["plugin"], saved["schedule"]) == ("kafka-changes", "every 1h")
    with follow_source(*arguments):
        events.send_messages(topic, [edit_payload(*list_events("pairs", "t"), ts_ns=2**62)])
        wait_for(lambda: not read_rows(mirror, "pairs"))


def test_events_without_a_schema_are_refused(kafka: str) -> None:
    topic = ScratchTopic(kafka)
    topic.send([json.loads(message.value or "")["payload"] for message in list_events("kinds", "r")])
    assert "value.converter.schemas.enable=true" in copy(topic.url, "m.db", code=1)


def test_plain_avro_records_of_several_versions_are_read(kafka: str, registry: ImitatedRegistry) -> None:
    price = {"name": "price", "type": {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}}
    place = {"type": "record", "name": "shop.Place", "fields": [{"name": "city", "type": "string"}]}
    first = {"type": "record", "name": "shop.Sale", "fields": [{"name": "id", "type": "int"}, price]}
    fields = [{"name": "id", "type": "long"}, price]
    registry.documents["/subjects/place/versions/1"] = {"schema": json.dumps(place)}
    reference = {"name": "shop.Place", "subject": "place", "version": 1}
    header = registry.register(
        first | {"fields": [*fields, {"name": "place", "type": "Place"}]}, references=[reference]
    )
    second = first | {"fields": [*fields, {"name": "place", "type": place}]}
    old = registry.encode_record(first, {"id": 1, "price": Decimal("12.50")})
    new = header + encode_avro(second, {"id": 2**40, "price": Decimal("-0.01"), "place": {"city": "Bern"}})
    topic = ScratchTopic(kafka)
    topic.send([old, new, old[:-1], old + b"!", b"\0\0\0\1\0unknown"])
    arguments = (topic.url, "sales/", "--format", "parquet", "--set", f"source.registry_url={registry.url}/locked")
    assert "check registry_auth" in copy(*arguments, code=1)
    login = '--set=source.registry_auth={"type": "basic", "user": "reader", "password": "secret"}'
    assert copy(*arguments, login, code=3).count("1 rejected") == 3
    assert pq.read_table([*Path("sales").glob("*/*.parquet")]).to_pylist() == [
        {"id": 1, "price": Decimal("12.50"), "place": None},
        {"id": 2**40, "price": Decimal("-0.01"), "place": {"city": "Bern"}},
    ]
