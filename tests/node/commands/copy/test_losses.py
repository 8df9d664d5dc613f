"""Without a terminal, a copy or a repair that would destroy data changes nothing."""

import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
from pymongo import MongoClient
from redis import Redis

from plugins.files.writing.commits import OWNER_FILE
from tests.node.commands.copy.conftest import COMMAND, locate_state, read_error, read_result, read_tree, run_copy
from tests.node.commands.copy.sqlite_files import run_sql

pytestmark = [pytest.mark.core, pytest.mark.slow]
ROWS = "SELECT id, name FROM t ORDER BY id"


def repair_copy(*arguments: str) -> tuple[int, str]:
    done = subprocess.run(
        [COMMAND[0], "diff", *arguments, "--repair"], input="", capture_output=True, text=True, check=False
    )
    return done.returncode, done.stderr


@pytest.fixture
def _shop() -> None:
    run_sql("shop.db", "CREATE TABLE t (id integer PRIMARY KEY, name text)")
    run_sql("shop.db", "INSERT INTO t VALUES (1, 'a'), (2, 'b')")


def test_an_empty_file_does_not_replace_a_single_file() -> None:
    Path("t.csv").write_text("id\n1\n")
    read_result("t.csv", "copy.csv")
    Path("t.csv").write_text("id\n")
    code, message = read_error("t.csv", "copy.csv")
    assert (code, "--set expect.records=0" in message) == ("empty-input", True)
    assert Path("copy.csv").read_text() == "id\n1\n"


def test_a_file_that_repeats_a_json_key_is_not_equal_to_its_copy() -> None:
    Path("t.jsonl").write_text('{"id": 1, "name": "a", "name": "b"}\n')
    assert "repeats a key" in str(read_result("t.jsonl", "copy.db"))
    assert run_sql("copy.db", ROWS) == [(1, "b")]
    done = subprocess.run([COMMAND[0], "diff", "t.jsonl", "copy.db"], capture_output=True, text=True, check=False)
    assert (done.returncode, "repeats a key" in done.stdout) == (3, True)


def test_a_function_that_changes_json_with_a_repeated_key_is_reported() -> None:
    run_sql("shop.db", "CREATE TABLE t (id integer PRIMARY KEY, changed json, kept json)")
    run_sql("shop.db", """INSERT INTO t VALUES (1, '{"a":1,"a":2}', '{"a":1,"a":2}')""")
    Path("f.py").write_text("def run(row):\n    row['changed']['b'] = 3\n    return row\n")
    result = str(read_result("shop.db", "copy.db", "--transform", "f.py:run"))
    assert run_sql("copy.db", "SELECT changed, kept FROM t") == [('{"a":2,"b":3}', '{"a":1,"a":2}')]
    assert [name for name in ("changed", "kept") if f"{name}: a JSON object that repeats" in result] == ["changed"]


@pytest.mark.parametrize(("statement", "is_lost"), [("del row['doc']", False), ("row['body'] = row.pop('doc')", True)])
def test_a_function_that_only_drops_json_with_a_repeated_key_is_not_reported(statement: str, *, is_lost: bool) -> None:
    run_sql("shop.db", "CREATE TABLE t (id integer PRIMARY KEY, doc json)")
    run_sql("shop.db", """INSERT INTO t VALUES (1, '{"a":1,"a":2}')""")
    Path("f.py").write_text(f"def run(row):\n    {statement}\n    return row\n")
    result = str(read_result("shop.db", "copy.db", "--transform", "f.py:run"))
    assert run_sql("copy.db", "SELECT * FROM t") == [(1, '{"a":2}') if is_lost else (1,)]
    assert ("repeats a key" in result) == is_lost


def test_an_edit_is_noticed_also_after_a_failed_copy() -> None:
    Path("t.csv").write_text("id,name\n1,a\n")
    read_result("t.csv", "copy.db")
    Path("t.csv").write_text("")
    assert "the input is empty" in read_error("t.csv", "copy.db")[1]
    Path("t.csv").write_text("id,name\n1,b\n")
    run_sql("copy.db", "UPDATE t SET name = 'mine'")
    assert "somebody else has added or changed" in read_error("t.csv", "copy.db", code=2)[1]
    assert run_sql("copy.db", ROWS) == [(1, "mine")]


@pytest.mark.usefixtures("_shop")
def test_kept_rows_survive_a_refresh_a_plain_copy_a_repair_and_a_reload() -> None:
    arguments = ("shop.db", "copy.db", "--incremental", "id")
    read_result(*arguments)
    run_sql("shop.db", "UPDATE t SET id = 0, name = 'late' WHERE id = 1")
    assert "--reload" in read_error(*arguments, "--full-refresh", code=2)[1]
    assert "have kept" in read_error("shop.db", "copy.db", code=2)[1]
    code, message = repair_copy("shop.db", "copy.db")
    assert (code, "(t: 1 row)" in message, run_sql("copy.db", ROWS)) == (2, True, [(1, "a"), (2, "b")])
    read_result(*arguments, "--reload")
    read_result(*arguments)
    assert run_sql("copy.db", ROWS) == [(0, "late"), (1, "a"), (2, "b")]


@pytest.mark.usefixtures("_shop")
def test_a_repair_asks_before_it_deletes_a_row_that_took_the_place_of_another() -> None:
    read_result("shop.db", "copy.db")
    run_sql("copy.db", "UPDATE t SET id = 9, name = 'mine' WHERE id = 2")
    code, message = repair_copy("shop.db", "copy.db")
    assert (code, "somebody else" in message, run_sql("copy.db", ROWS)) == (2, True, [(1, "a"), (9, "mine")])


@pytest.mark.usefixtures("_shop")
def test_a_repair_neither_unmasks_a_copy_nor_overwrites_its_source() -> None:
    read_result("shop.db", "copy.db", "--set", 'transform=[{"plugin": "fields", "mask": {"name": "redact"}}]')
    before = [run_sql(file, ROWS) for file in ("shop.db", "copy.db")]
    for addresses, reason in ((("shop.db", "copy.db"), "other transforms"), (("copy.db", "shop.db"), "has not copied")):
        code, message = repair_copy(*addresses)
        assert (code, reason in message) == (2, True), message
    assert [run_sql(file, ROWS) for file in ("shop.db", "copy.db")] == before
    assert run_sql("shop.db", "SELECT name FROM sqlite_master") == [("t",)]


@pytest.mark.usefixtures("_shop")
def test_a_reload_still_holds_back_a_new_column() -> None:
    mask = 'transform=[{"plugin": "fields", "mask": {"name": "redact"}}]'
    arguments = ("shop.db", "copy.db", "--incremental", "id", "--set", mask)
    read_result(*arguments)
    run_sql("shop.db", "ALTER TABLE t ADD backup text DEFAULT 'private'")
    run_sql("shop.db", "INSERT INTO t (id, name) VALUES (0, 'late')")
    read_result(*arguments, "--reload")
    rows = run_sql("copy.db", "SELECT * FROM t")
    assert (len(rows), "private" in str(rows)) == (3, False)


@pytest.mark.usefixtures("_shop")
def test_a_reload_with_another_filter_removes_only_the_rows_that_fail_it() -> None:
    arguments = ("shop.db", "copy.db", "--incremental", "id", "--where")
    run_sql("shop.db", "INSERT INTO t (id, name) VALUES (3, 'a')")
    read_result(*arguments, "name = 'a'")
    run_sql("shop.db", "DELETE FROM t WHERE id = 3")
    assert read_result(*arguments, "name = 'b'", "--reload").warnings == []
    assert run_sql("copy.db", ROWS) == [(2, "b"), (3, "a")]


@pytest.mark.usefixtures("_shop")
def test_a_sample_by_key_keeps_the_complete_copy() -> None:
    arguments = ("shop.db", "copy.db", "--key", "id")
    read_result(*arguments)
    read_result(*arguments, "--limit", "1")
    assert run_sql("copy.db", ROWS) == [(1, "a"), (2, "b")]


@pytest.mark.usefixtures("_shop")
def test_a_repair_applies_the_function_of_the_copy() -> None:
    Path("names.py").write_text("def shout(row):\n    return row | {'name': row['name'].upper()}\n")
    arguments = ("shop.db", "copy.db", "--transform", "names.py:shout")
    read_result(*arguments)
    run_sql("shop.db", "UPDATE t SET name = 'c' WHERE id = 2")
    code, message = repair_copy(*arguments)
    assert (code, run_sql("copy.db", ROWS)) == (0, [(1, "A"), (2, "C")]), message


def test_a_copy_asks_before_it_overwrites_foreign_redis_hashes(redis: str) -> None:
    Path("t.csv").write_text("id,name\n1,a\n")
    arguments = ("t.csv", redis, "--set", 'sink.hash="foreign-user:{id}"')
    with Redis.from_url(redis) as client:
        client.hset("foreign-user:1", "name", "mine")
        assert "not known to be a copy of this source" in read_error(*arguments, code=2)[1]
        assert client.hgetall("foreign-user:1") == {b"name": b"mine"}
        read_result(*arguments, "--yes")
        assert client.hget("foreign-user:1", "name") == b"a"
        Path("t.csv").write_text("id,name\n1,b\n")
        read_result(*arguments)
        assert client.hget("foreign-user:1", "name") == b"b"


@pytest.mark.usefixtures("_shop")
def test_a_confirmed_repair_leaves_the_copy_of_an_older_version_untouched(mongodb: str) -> None:
    url = f"{mongodb}/older_copy?directConnection=true"
    read_result("shop.db", url)
    with MongoClient[dict[str, Any]](url) as client:
        database = client.get_default_database()
        older = '{"created_ms": 1, "request": "r", "generation": 0}'
        database["_collect_tasks"].update_many({}, {"$set": {"identity": older}})
        run_sql("shop.db", "UPDATE t SET name = 'new'")
        assert repair_copy("shop.db", url, "--yes")[0] == 1
        assert sorted(database.t.distinct("name")) == ["a", "b"]


def test_a_refused_call_keeps_the_parts_of_a_single_file_and_is_refused_again() -> None:
    run_sql("shop.db", "CREATE TABLE t AS SELECT 1 AS id UNION SELECT 2")
    arguments = ("shop.db", "t.jsonl", "--table", "t", "--incremental", "id")
    read_result(*arguments)
    run_sql("shop.db", "DELETE FROM t WHERE id = 1")
    shutil.rmtree(locate_state() / "copies")
    before = read_tree()
    assert read_error(*arguments, "--where", "id > 0", code=2)[0] == "unconfirmed"
    assert read_tree() == before
    (owner,) = Path().rglob(OWNER_FILE)
    owner.write_text('{"version": 2, "task": "copy"}')
    for _ in range(2):
        assert "the hidden folder .t.jsonl.collect beside it" in run_copy(*arguments).stderr
    assert Path("t.jsonl").read_bytes() == before["t.jsonl"]
