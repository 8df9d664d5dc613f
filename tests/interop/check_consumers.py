"""Flink's `debezium-json` and Iceberg's `DebeziumTransform` read a workload with schema changes and a mask."""

import os
from collections import Counter
from pathlib import Path

import pytest

from tests.interop.downloads import CACHE, fetch_jars, run_program
from tests.plugins.kafka import events
from tests.support.kafka_copies import _home
from tests.support.kafka_feeds import Feed, feed
from tests.support.servers import find_program
from tests.support.waiting import block_until

__all__ = ["_home", "feed"]

pytestmark = pytest.mark.slow
ARTIFACTS = (
    "org.apache.kafka:connect-json:4.4.0",
    "org.apache.kafka:connect-transforms:4.4.0",
    "org.apache.flink:flink-json:1.20.4",
    "org.apache.flink:flink-table-runtime:1.20.4",
    "org.apache.flink:flink-core:1.20.4",
    "org.apache.iceberg:iceberg-kafka-connect-transforms:1.10.0",
)
ALTERATIONS = (
    "ADD archived boolean NOT NULL DEFAULT false",
    "DROP note",
    "ADD price decimal(9,2)",
    "ADD seen timestamp NOT NULL DEFAULT current_timestamp",
    "DROP archived",
)
INSERT = "INSERT INTO t (id, n, card) VALUES ({0}, 0, 'private-{0:04}')"


def run_consumers(messages: list[events.Message], *, has_schemas: bool) -> list[list[str]]:
    """Return the consumer, the operation, the id and the other values of each row that a consumer has made."""
    folders = [fetch_jars(CACHE / "consumers" / artifact.replace(":", "-"), artifact) for artifact in ARTIFACTS]
    java = (find_program("java"), "-XX:TieredStopAtLevel=1", "-cp", os.pathsep.join(f"{own}/*" for own in folders))
    lines = "\n".join(f"{message.key or ''}\t{message.value or ''}" for message in messages)
    output = run_program(*java, Path(__file__).with_name("Consumers.java"), str(has_schemas), stdin=lines.encode())
    return [line.split(" ", 3) for line in output.splitlines()]


@pytest.mark.parametrize("has_schemas", [True, False])
def test_flink_and_iceberg_end_with_the_rows_of_the_table(feed: Feed, *, has_schemas: bool) -> None:
    """Without schemas, the new columns are held back, as a mask does by default."""
    steps = [
        {"plugin": "fields", "mask": {"card": "last4"}},
        *[{"plugin": "schema", "new_fields": "evolve"}] * has_schemas,
    ]
    feed.set_options({"transform": steps, "sink.on_truncate": "alert"})
    feed.set_options({"sink.key_schema": has_schemas, "sink.value_schema": has_schemas})
    feed.create_table("t", "id int PRIMARY KEY, note text, n int NOT NULL, card varchar(20)")
    feed.send_changes(INSERT.format(1), INSERT.format(2))
    feed.send_changes("DELETE FROM t", "TRUNCATE t")
    for turn, alteration in enumerate(ALTERATIONS, 1):
        feed.database.run(
            *(INSERT.format(10 * turn + number) for number in range(3)),
            f"ALTER TABLE t {alteration}",
            f"UPDATE t SET n = n + id, card = concat(card, '{turn}')",
            f"UPDATE t SET id = id + 5 WHERE id = {10 * turn}",
            f"DELETE FROM t WHERE id = {10 * turn + 1}",
        )
    feed.send_changes(INSERT.format(9999))
    block_until(lambda: "***9999" in str(feed.read_messages("t", 1)[-1].value))
    messages = feed.read_messages("t", 1)
    assert "private" not in repr(messages)
    assert ('"seen"' in repr(messages[-1])) == has_schemas

    flink = Counter[tuple[str, str]]()
    iceberg: dict[str, str] = {}
    for consumer, operation, key, values in run_consumers(messages, has_schemas=has_schemas):
        if consumer == "flink":
            flink[key, values] += 1 if operation.startswith("+") else -1
        elif operation == "D":
            del iceberg[key]
        else:
            iceberg[key] = values
    rows = {str(row["id"]): f"{row['n']} ***{row['card'][-4:]}" for row in feed.database.fetch_rows("SELECT * FROM t")}
    assert (flink, iceberg) == (Counter(rows.items()), rows)
