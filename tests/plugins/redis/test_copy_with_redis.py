"""`collect copy` with a Redis stream that loses entries, and a list that would get rows again."""

import contextlib
import json
import shutil
import sqlite3
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from redis import Redis

from tests.node.commands.copy.conftest import _home, locate_state, read_error, read_result, run_copy

__all__ = ["_home"]

pytestmark = [pytest.mark.processes, pytest.mark.core]


@pytest.fixture
def client(redis: str) -> Iterator[Any]:
    with Redis.from_url(redis, decode_responses=True) as connection:
        yield connection


def test_only_entries_that_were_trimmed_unread_make_a_copy_partial(redis: str, client: Any) -> None:
    key = uuid.uuid4().hex
    settings = ("source.plugin=redis-stream", f"source.key=s{key}", "source.idle_timeout=0.1")
    command = (redis, "out.db", "--sink-table", "t", *(f"--set={setting}" for setting in settings))

    def add_entries(*numbers: int) -> None:
        for number in numbers:
            client.xadd(f"s{key}", {"n": number}, maxlen=2, approximate=False)

    add_entries(1, 2, 3)
    assert read_result(*command).warnings == []
    add_entries(4, 5)
    assert read_result(*command).warnings == []

    add_entries(6, 7, 8)
    done = run_copy(*command)
    assert (done.returncode, "expect.dismiss=lost-messages" in done.stderr) == (3, True), done.stderr
    assert read_result(*command).warnings == []

    add_entries(9, 10, 11)
    read_result(*command, "--set=expect.dismiss=lost-messages")
    with contextlib.closing(sqlite3.connect("out.db")) as db:
        assert sorted(int(number) for (number,) in db.execute("SELECT n FROM t")) == [2, 3, 4, 5, 7, 8, 10, 11]


def test_a_full_copy_asks_for_a_mode_before_it_doubles_a_list(redis: str, client: Any) -> None:
    key = f"l{uuid.uuid4().hex}"
    for name in ("a.csv", "b.csv"):
        Path(name).write_text("id\n1\n")
    sink = (redis, "--sink-table", key)
    read_result("a.csv", *sink)
    assert "--write-mode append" in read_error("a.csv", *sink, code=2)[1]
    assert client.llen(key) == 1

    client.lpop(key)
    assert read_result("a.csv", *sink).warnings == []  # its consumer has emptied the list
    assert read_result("a.csv", *sink, "--write-mode", "append").warnings == []
    assert read_result("b.csv", *sink).warnings == []
    assert client.llen(key) == 3


def test_a_table_without_the_cursor_is_sent_again_only_in_a_stated_mode(redis: str, client: Any) -> None:
    orders, codes = (f"{name}{uuid.uuid4().hex}" for name in ("orders", "codes"))
    command = ("shop.db", redis, "--incremental", "version")
    with contextlib.closing(sqlite3.connect("shop.db", isolation_level=None)) as db:
        db.execute(f"CREATE TABLE {orders} AS SELECT 1 AS version")
        db.execute(f"CREATE TABLE {codes} AS SELECT 'a' AS code")
        read_result(*command)
        db.execute(f"INSERT INTO {orders} VALUES (2)")

    for _ in range(2):
        errors = {table.name: table.error for table in read_result(*command, code=3).tables}
        assert f"--set streams.{codes}.mode=append" in (errors[codes] or "")
        assert client.llen(codes) == 1
        shutil.rmtree(locate_state())  # as in a new container

    for _ in range(2):
        warnings = read_result(*command, "--set", f"streams.{codes}.mode=append").warnings
    assert (warnings, client.llen(codes)) == ([], 3)
    assert [json.loads(row)["version"] for row in client.lrange(orders, 0, -1)] == [1, 2]
