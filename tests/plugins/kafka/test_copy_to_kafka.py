"""`collect copy` into Apache's broker."""

import json
import sqlite3
import uuid
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest

from tests.node.commands.copy.conftest import _home, locate_state, read_error, read_result, run_copy
from tests.plugins.kafka.consumers import decode_values, wait_for_messages

__all__ = ["_home"]

pytestmark = pytest.mark.processes


def test_a_file_becomes_masked_json_messages_in_the_order_of_each_key(kafka: str) -> None:
    topic = f"t{uuid.uuid4().hex[:12]}"
    rows = [{"id": number % 50, "version": number, "email": f"p{number}@example.org"} for number in range(3000)]
    large = {"id": 1, "version": 0, "email": "large@example.org", "text": "x" * 30_000}
    Path("orders.jsonl").write_text("\n".join(map(json.dumps, [*rows, large])))
    settings = ['transform=[{"plugin": "fields", "mask": {"email": "redact"}}]', "limits.shards=4", "sink.partitions=3"]
    settings.append('sink.topic_config={"max.message.bytes": 20000}')
    flags = [f"--set={setting}" for setting in settings]
    result = read_result("orders.jsonl", f"{kafka}/{topic}", "--key", "id", *flags, code=3)
    messages = wait_for_messages(kafka, topic, len(rows))
    versions: dict[bytes | None, list[int]] = {}
    for message, value in zip(messages, decode_values(messages), strict=True):
        versions.setdefault(message.key(), []).append(value["version"])
    assert versions == {str(key).encode(): [*range(key, 3000, 50)] for key in range(50)}
    letters = Path(result.dead_letters_file or "").read_text()
    assert (letters.count("\n"), "raise its max.message.bytes" in letters) == (1, True)
    assert "@example.org" not in letters + str([message.value() for message in messages])


def test_incremental_copies_send_each_row_once(kafka: str) -> None:
    """The rows at the cursor would come again in a sink that upserts. A namesake has a position of its own."""
    prefix = f"t{uuid.uuid4().hex[:12]}"

    def add_rows(path: str, *ids: int) -> None:
        with closing(sqlite3.connect(path)) as db, db:
            for table in ("orders", "notes"):
                db.execute(f"CREATE TABLE IF NOT EXISTS {table} (id integer PRIMARY KEY, day integer NOT NULL)")
                db.executemany(f"INSERT INTO {table} VALUES (?, ?)", [(number, number // 2) for number in ids])

    arguments = [f"{kafka}/{prefix}.{{stream}}", "--incremental", "day", "--key", "id"]
    Path("other").mkdir()
    add_rows("shop.db", 1, 2)
    add_rows("other/shop.db", 100)
    read_result("shop.db", *arguments)
    read_result("other/shop.db", *arguments)
    add_rows("shop.db", 3, 4)
    assert read_result("shop.db", *arguments).warnings == []
    locate_state().rename("lost")
    assert read_result("shop.db", *arguments).rows == 0
    refused = run_copy("shop.db", *arguments, "--where", "id > 0")
    assert (refused.returncode, "may store some twice" in refused.stderr) == (2, True)
    for table in ("orders", "notes"):
        keys = [message.key() for message in wait_for_messages(kafka, f"{prefix}.{table}", 5)]
        assert Counter(keys) == Counter([b"1", b"2", b"3", b"4", b"100"])


def test_the_next_call_continues_a_failed_one(kafka: str) -> None:
    """The first rows fill a transaction. Then one is too large, and no dead letter is allowed."""
    topic = f"t{uuid.uuid4().hex[:12]}"
    settings = ["errors.max=0", "limits.shards=1", "limits.batch_records=1"]
    arguments = ["shop.db", f"{kafka}/{topic}", "--table", "notes", "--incremental", "id"]
    arguments += [f"--set={setting}" for setting in settings]
    with closing(sqlite3.connect("shop.db", isolation_level=None)) as db:
        db.execute("CREATE TABLE notes (id integer PRIMARY KEY, body text)")
        db.executemany("INSERT INTO notes VALUES (?, ?)", [(number, "x" * 900_000) for number in range(1, 22)])
        db.execute("UPDATE notes SET body = body || body WHERE id = 21")
        read_result(*arguments, code=1)
        wait_for_messages(kafka, topic, 1)
        db.execute("REPLACE INTO notes VALUES (21, 'shorter'), (22, 'new')")
    result = read_result(*arguments, code=3)  # the dead letter of the first call is still listed
    assert (result.resumed, result.left_out) == (True, {})
    assert [int(message.key() or b"") for message in wait_for_messages(kafka, topic, 22)] == [*range(1, 23)]


def test_a_repeated_full_copy_needs_a_mode(kafka: str) -> None:
    topic = f"t{uuid.uuid4().hex[:12]}"
    Path("orders.csv").write_text("id\n1\n")
    read_result("orders.csv", f"{kafka}/{topic}")
    assert "--write-mode append" in read_error("orders.csv", f"{kafka}/{topic}", code=2)[1]
    read_result("orders.csv", f"{kafka}/{topic}", "--write-mode", "append")
    assert len(wait_for_messages(kafka, topic, 2)) == 2


def test_follow_needs_a_slot_that_stays_and_says_so_before_it_connects() -> None:
    _, message = read_error("postgresql://me@127.0.0.1:1/shop", "kafka://127.0.0.1:1", "--follow", code=2)
    assert message.startswith("--follow: this sink needs a replication slot that stays")
    assert message.endswith("; add --keep-slot")
