"""A generated workload for PostgreSQL, and the means to compare the topics that it leads to.

`debezium.json.gz` has such a workload with the messages that Debezium 3.7.1 wrote for it, and some from MySQL. To
record it again, run `RECORD_DEBEZIUM=1 make interop ONLY=debezium`.
"""

import gzip
import json
import random
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from confluent_kafka import Producer

from tests.plugins.kafka import consumers
from tests.plugins.kafka.topics import TIMEOUT, ScratchTopic

RECORDING = Path(__file__).with_name("debezium.json.gz")
TOPICS = {"kinds": "kinds", "orders": "orders", "pairs": "pairs", "no key": "no_key"}
"""A table -> the last part of its topic."""
PLACEHOLDER = "__debezium_unavailable_value"
INSTANTS = ["2024-02-29 03:04:05", "1969-12-31 23:59:59.5", "1500-01-01", "20000-01-01", "0044-03-15 10:00 BC"]
VALUES = {
    "boolean": ["t", "f"],
    "smallint": ["-32768", "7"],
    "bigint": ["9007199254740993", "-9223372036854775808"],
    "real": ["0.1", "3.4028235e38", "16777216", "NaN", "-Infinity"],
    "double precision": ["0.1", "1e300", "5e-324", "Infinity"],
    "numeric(9,2)": ["12.50", "-1.28", "1.28", "0", "-9999999.99"],
    "numeric(38,0)": ["9" * 38, "-1"],
    "numeric": ["-1.25", "100000", "0", "0.000000000000000000000000000001"],
    "text": ["", 'é "😀"\\\n%d', "null"],
    "varchar(9)": ["v"],
    "char(3)": ["abc"],
    "bytea": ["\\x", "\\x00ff"],
    "date": ["2024-01-02", "1500-01-01", "0044-03-15 BC", "infinity", "-infinity"],
    "time": ["10:00:00.000001", "00:00", "24:00"],
    "time(3)": ["10:00:00.5"],
    "timetz": ["10:00:00+00", "23:59:59.5+00"],
    "timestamp": [*INSTANTS, "2024-01-02 03:04:05.000006", "infinity", "-infinity"],
    "timestamp(3)": [*INSTANTS[:3], "infinity", "-infinity"],
    "timestamptz": [*INSTANTS, "2024-01-02 03:04:05.000006+02", "infinity"],
    "interval": ["26:00:00.5", "-00:00:01", "0"],
    "uuid": ["a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"],
    "json": ['{"a": 1}', "null"],
    "jsonb": ['{"a": 1.10, "b": [12345678901234567890.5]}', '"text"'],
    "xml": ["<a/>"],
    "bit(9)": ["100000011", "000000001", "000000000"],
    "point": ["(1,-2.5)"],
    "integer[]": ["{1,NULL}", "{}"],
    "text[]": ['{a,"b c"}'],
    "numeric(5,1)[]": ["{1.5,-0.1}"],
    "date[]": ["{2024-01-02}"],
    "timestamp[]": ['{"2024-01-02 03:04:05"}'],
}
"""The common types, with values that Debezium's format can hold."""
LARGE_COLUMNS = ("body", "doc", "blob", "tags")
SCHEMA = f"""
    CREATE TABLE kinds (id int PRIMARY KEY, {", ".join(f"c{index} {kind}" for index, kind in enumerate(VALUES))});
    CREATE TABLE orders (id serial PRIMARY KEY, note text NOT NULL, price numeric(9,2) NOT NULL,
        seen timestamptz NOT NULL, body text, doc jsonb, blob bytea, tags text[]);
    ALTER TABLE orders {", ".join(f"ALTER {name} SET STORAGE EXTERNAL" for name in LARGE_COLUMNS)};
    CREATE TABLE pairs (note text, day date, id int, PRIMARY KEY (id, day));
    CREATE TABLE "no key" (id int, note text);
    ALTER TABLE pairs REPLICA IDENTITY FULL;
    ALTER TABLE "no key" REPLICA IDENTITY FULL
"""
_POSTGRESQL_KEY = (
    *("serial", "int GENERATED ALWAYS AS IDENTITY", "smallint DEFAULT -1", "bigint DEFAULT 7", "int DEFAULT 1 + 2"),
    *("uuid DEFAULT md5('a')::uuid", "uuid DEFAULT 'a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11'", "boolean DEFAULT true"),
    *("text DEFAULT 'é''s'", "text DEFAULT md5('a')", "text DEFAULT 'a' || md5('a')", "varchar(9) DEFAULT ''"),
    *("char(2) DEFAULT 'de'", "numeric(9,2) DEFAULT 1.5", "numeric(9,2) DEFAULT abs(1)", "numeric DEFAULT 1"),
    *("date DEFAULT current_date", "date DEFAULT '2024-01-02'", "time DEFAULT '10:00'", "bytea DEFAULT 'a'"),
    *("timestamp DEFAULT now()", "timestamp(3) DEFAULT current_timestamp(3)", "timestamp DEFAULT '2024-01-02 03:04'"),
    *("timestamptz DEFAULT current_timestamp", "timestamptz DEFAULT '2024-01-02 03:04+02'", "float8 DEFAULT 0.5"),
    *("timestamp DEFAULT (now() AT TIME ZONE 'utc')", "inet DEFAULT '10.0.0.1'", "uuid DEFAULT gen_random_uuid()"),
)
_MYSQL_KEY = (
    *("bigint unsigned AUTO_INCREMENT", "int DEFAULT -1", "int unsigned DEFAULT 0", "mediumint unsigned DEFAULT 1"),
    *("tinyint DEFAULT 3", "tinyint(1) DEFAULT 1", "varchar(9) DEFAULT ''", "char(2) DEFAULT 'de'"),
    *("char(36) DEFAULT (uuid())", "decimal(9,2) DEFAULT 1.5", "date DEFAULT '2024-01-02'"),
    *("datetime DEFAULT current_timestamp", "datetime(6) DEFAULT '2024-01-02 03:04:05'"),
    *("timestamp DEFAULT current_timestamp", "timestamp(3) DEFAULT '2024-01-02 03:04:00.5'"),
    "binary(16) DEFAULT (uuid_to_bin(uuid()))",
)


def build_keyed_table(system: str) -> list[str]:
    """Return statements for the table `keyed` with one row. Its key has columns with all kinds of defaults."""
    kinds = _MYSQL_KEY if system == "mysql" else _POSTGRESQL_KEY
    columns = ", ".join(f"k{index} {kind}" for index, kind in enumerate(kinds))
    key = ", ".join(f"k{index}" for index in range(len(kinds)))
    return [f"CREATE TABLE keyed ({columns}, PRIMARY KEY ({key}))", "INSERT INTO keyed (k0) VALUES (1)"]


class Workload(NamedTuple):
    """Statements: those before the snapshot, and those after it."""

    setup: list[str]
    changes: list[str]


class Message(NamedTuple):
    key: str | None
    value: str | None
    headers: dict[str, str]


def generate_workload(seed: int, rounds: int) -> Workload:
    """In each round, each table gets two inserts, an update, a key change and a delete. Some are truncated halfway."""
    chance = random.Random(seed)
    numbers = iter(range(1, 10**6))
    rows: dict[str, list[int]] = {table: [] for table in TOPICS}

    def choose_values(table: str, number: int) -> str:
        large = f"repeat('{number:05}', 600)"
        if table == "kinds":
            return ", ".join(chance.choice(["NULL", *(f"'{value}'" for value in pool)]) for pool in VALUES.values())
        if table == "orders":
            return f"'n', {number}.5, '2024-01-02', {large}, to_jsonb({large}), {large}::bytea, ARRAY[{large}]"
        return "'new', '2024-01-02'" if table == "pairs" else "'new'"

    def insert_row(table: str) -> str:
        rows[table].append(number := next(numbers))
        values = choose_values(table, number)
        row = f"{values}, {number}" if table == "pairs" else f"{number}, {values}"
        return f'INSERT INTO "{table}" VALUES ({row})'

    def take_row(table: str) -> int:
        return rows[table].pop(chance.randrange(len(rows[table])))

    setup = [SCHEMA, *(insert_row(table) for table in TOPICS for _ in range(rounds))]
    changes = []
    for turn in range(rounds):
        for table in TOPICS:
            if turn == rounds // 2 and table in ("pairs", "no key"):
                changes.append(f'TRUNCATE "{table}"')
                rows[table] = []
            changes += [insert_row(table), insert_row(table)]
            change = "c0 = NOT c0" if table == "kinds" else f"note = 'turn {turn}'"
            changes.append(f'UPDATE "{table}" SET {change} WHERE id = {chance.choice(rows[table])}')
            changes.append(f'UPDATE "{table}" SET id = {(number := next(numbers))} WHERE id = {take_row(table)}')
            changes.append(f'DELETE FROM "{table}" WHERE id = {take_row(table)}')
            rows[table].append(number)
    return Workload(setup, changes)


def load_recording() -> tuple[Workload, dict[str, list[Message]]]:
    """Return the workload, and the messages of each topic."""
    recording = json.loads(gzip.decompress(RECORDING.read_bytes()))
    topics = {name: [Message(*message) for message in messages] for name, messages in recording["topics"].items()}
    return Workload(*recording["workload"]), topics


def read_messages(broker: str, topic: str) -> list[Message]:
    """Read the committed messages of a topic, without the headers that identify Debezium's process."""
    messages = []
    for message in consumers.read_messages(broker, topic):
        key, value = (None if part is None else part.decode() for part in (message.key(), message.value()))
        headers: Any = message.headers() or ()
        own = {name: text.decode() for name, text in headers if not name.startswith("__debezium.context.")}
        messages.append(Message(key, value, own))
    return messages


def wait_for_events(broker: str, topic: str, count: int) -> list[Message]:
    consumers.wait_for_messages(broker, topic, count)
    return read_messages(broker, topic)


def send_messages(topic: ScratchTopic, messages: Iterable[tuple[Any, Any, Any]], partition: int = -1) -> None:
    """By default a key decides the partition, and a message without a key goes to any."""
    with Producer(topic.config | {"enable.idempotence": True, "sticky.partitioning.linger.ms": 0}) as producer:
        for key, value, headers in messages:
            producer.produce(topic.name, value, key, partition, headers=headers)
        assert producer.flush(TIMEOUT) == 0


def summarize_messages(messages: Iterable[Message]) -> list[dict[str, Any]]:
    """Keep what must be equal: all but the times and the positions. Snapshots may have any order."""
    events = []
    for message in messages:
        event: dict[str, Any] = {"key": message.key, "headers": message.headers}
        if message.value is not None:
            document = json.loads(message.value)
            payload = document["payload"]
            event |= {name: payload[name] for name in ("op", "before", "after")}
            event |= {name: payload["source"][name] for name in ("connector", "name", "db", "schema", "table")}
            event |= {"fields": [*payload, *payload["source"]], "envelope": document["schema"]}
            if payload["op"] in "cud":
                event["txId"] = payload["source"]["txId"]
        if message.key is not None or message.value is not None:  # Debezium has tombstones even without a key
            events.append(event)
    snapshot = [event for event in events if event.get("op") == "r"]
    return sorted(snapshot, key=lambda event: event["after"]["id"]) + events[len(snapshot) :]


def assert_same_events(ours: Iterable[Message], theirs: Iterable[Message], *, ignored: Iterable[str] = ()) -> None:
    """After a key change, we write the large values for which Debezium has placeholders."""
    differences = []
    for own, other in zip(summarize_messages(ours), summarize_messages(theirs), strict=True):
        if "__debezium.oldkey" in other["headers"] and other["table"] == "orders":
            assert other["after"]["body"] == PLACEHOLDER
            own["after"] |= {name: other["after"][name] for name in LARGE_COLUMNS}
        for name in (own.keys() | other.keys()) - {*ignored}:
            differences += _list_differences(own.get(name), other.get(name), f"{other.get('op')}: {name}")
    assert not differences, "\n".join(dict.fromkeys(differences))


def _list_differences(own: Any, other: Any, path: str) -> list[str]:
    if isinstance(own, list) and isinstance(other, list):
        own, other = dict(enumerate(own)), dict(enumerate(other))
    if isinstance(own, dict) and isinstance(other, dict) and own.keys() == other.keys():
        return [text for name in own for text in _list_differences(own[name], other[name], f"{path}.{name}")]
    return [] if own == other else [f"{path}: we have {own!r:.300}, and Debezium has {other!r:.300}"]


def save_recording(workload: Workload, topics: Mapping[str, list[Message]]) -> None:
    RECORDING.write_bytes(gzip.compress(json.dumps({"workload": workload, "topics": topics}).encode(), mtime=0))
