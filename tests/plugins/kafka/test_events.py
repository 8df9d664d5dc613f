"""What consumers rely on in change events: they add up to the table, whatever happens to its columns and rows."""

import json
from pathlib import Path

import pytest

from tests.plugins.kafka import events
from tests.support.following import LOG, follow_source, wait_for
from tests.support.kafka_copies import RECORDED, _home, copy
from tests.support.kafka_feeds import ONCE, Feed, feed

__all__ = ["_home", "feed"]


def test_new_and_dropped_columns_send_no_row_again(feed: Feed) -> None:
    """Some changes are read long after their statements, and some at once."""
    feed.set_options({"sink.value_schema": False, "sink.key_schema": False, "sink.on_truncate": "alert"})
    feed.create_table("t", "id int PRIMARY KEY, a int, b int, c int")
    feed.send_changes("INSERT INTO t VALUES (1, 1, 1, 1)")
    feed.database.run(
        *("UPDATE t SET a = 2", "ALTER TABLE t DROP a", "ALTER TABLE t ADD brief int", "UPDATE t SET brief = 3"),
        *("ALTER TABLE t DROP brief", "ALTER TABLE t ADD d int DEFAULT 7", "UPDATE t SET b = 4"),
    )
    with follow_source(*feed.arguments):
        feed.database.run("ALTER TABLE t DROP b", "UPDATE t SET c = 5")
        feed.read_events("t", 5)
        feed.database.run(
            "ALTER TABLE t ADD e int GENERATED ALWAYS AS " + ("IDENTITY" if feed.is_postgresql else "(id)")
        )
        wait_for(lambda: LOG.read_text().count("the earlier messages lack") == 2)
        feed.database.run("TRUNCATE t", "INSERT INTO t (id) VALUES (2)")
        sent = feed.read_events("t", 6)
        wait_for(lambda: "table t was truncated" in LOG.read_text())
    assert "column d was added with a default" in LOG.read_text()
    assert [(operation, after) for operation, _, after in sent] == [
        ("r", {"id": 1, "a": 1, "b": 1, "c": 1}),
        ("u", {"id": 1, "a": 2, "b": 1, "c": 1}),
        ("u", {"id": 1, "b": 1, "c": 1, "brief": 3}),
        ("u", {"id": 1, "b": 4, "c": 1, "d": 7}),
        ("u", {"id": 1, "c": 5, "d": 7}),
        ("c", {"id": 2, "c": None, "d": 7, "e": 2}),
    ]
    assert feed.read_messages("t", 6)[0].key == '{"id":1}'


@pytest.mark.core
def test_old_rows_are_masked_and_a_large_row_costs_no_other_event(feed: Feed) -> None:
    step = {"plugin": "fields", "mask": {"card": "last4"}, "where": "n < 9"}
    feed.set_options({"streams.t.transform": [step], "streams.t.key": ["card"], "sink.value_schema": False})
    feed.set_options({"sink.topic_config": {"max.message.bytes": 5000}})
    feed.create_table("t", "card varchar(20) DEFAULT 'private-0001' PRIMARY KEY, n int, body text")
    feed.create_table("plain", "id int PRIMARY KEY, n int")
    feed.create_table("keyless", "n int, body text")
    feed.database.run("INSERT INTO plain VALUES (1, 1)", "INSERT INTO keyless VALUES (1, repeat('x', 3000))")
    feed.send_changes("INSERT INTO t (n) VALUES (1)")
    for table in ("t", "plain"):
        feed.database.run(f"ALTER TABLE {table} ADD held varchar(9) DEFAULT 'private'", f"UPDATE {table} SET n = 2")
    changes = ("n = 9", "n = 3", "body = repeat('x', 6000)", "body = NULL", "body = repeat('x', 6000)")
    feed.database.run(*(f"UPDATE t SET {change}" for change in changes), "DELETE FROM t", "UPDATE keyless SET n = 2")
    output = copy(*feed.arguments, *ONCE, code=3)
    first, second, third = ({"card": "***0001", "n": number, "body": None} for number in (1, 2, 3))
    shortened = third | {"body": events.PLACEHOLDER}
    assert feed.read_events("t", 8) == [
        *[("r", None, first), ("u", first, second), ("d", second, None), None],
        *[("c", None, third), ("u", shortened, third), ("d", shortened, None), None],
    ]
    assert feed.read_events("plain", 2)[1:] == [("u", {"id": 1, "n": 1}, {"id": 1, "n": 2})]
    assert [operation for operation, _, _ in feed.read_events("keyless", 3)] == ["r", "d", "c"]
    assert "so its row is missing or outdated there" in output
    [letters] = [path.read_text() for path in Path().rglob("*.jsonl") if "too-large" in path.read_text()]
    assert letters.count("\n") == 2
    assert "private" not in f"{output} {letters} {feed.read_messages('t', 8)}"


@pytest.mark.parametrize("feed", ["postgresql"], indirect=True)
def test_starting_over_without_a_snapshot_names_the_skipped_changes(feed: Feed) -> None:
    feed.create_table("t", "id int PRIMARY KEY")
    feed.database.run("INSERT INTO t VALUES (1)")
    copy(*feed.arguments, *ONCE, "--set=name=" + feed.prefix, f"--set=sink.topic_prefix=trial{feed.prefix}")
    feed.set_options({"source.initial_snapshot": False})
    assert "started over" not in feed.send_changes() + feed.send_changes("INSERT INTO t VALUES (2)")
    edited = (*feed.arguments, *ONCE, "--where=id > 0")
    feed.database.run("INSERT INTO t VALUES (3)")
    assert "would skip all changes since the last call" in copy(*edited, code=2)
    output = copy(*edited, "--yes")
    assert ("lacks any changes since its last position" in output, "appended all rows" in output) == (True, False)
    copy(*edited, "--full-refresh", "--stream=t")
    assert [json.loads(message.value or "")["payload"]["op"] for message in feed.read_messages("t", 5)] == [*"ctrrr"]


def test_the_schema_of_a_key_has_the_bytes_that_debezium_has_written(feed: Feed) -> None:
    system = "postgresql" if feed.is_postgresql else "mysql"
    feed.send_changes(*events.build_keyed_table(system))
    messages = (*feed.read_messages("keyed", 1), *RECORDED[f"keys_{system}"])
    ours, theirs = (str(message.key).rpartition('"name"')[0].split("},") for message in messages)
    assert ours == theirs
