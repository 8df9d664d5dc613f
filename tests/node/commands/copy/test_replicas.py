"""An append gets each row once from a source that falls behind and catches up, or stops if it cannot tell."""

import random
from datetime import datetime, timedelta
from pathlib import Path

import duckdb
import pytest

from tests.node.commands.copy.conftest import read_error, read_result
from tests.node.commands.copy.nightly_copies import build_transform, open_mongodb
from tests.node.commands.copy.webhook import hook
from tests.plugins.databases import ScratchDatabase, query_sqlite

__all__ = ["hook"]

pytestmark = pytest.mark.slow

SOURCE = Path("a.db")
START = datetime.fromisoformat("2024-01-01")
KEYS = {"rowid": "id integer PRIMARY KEY", "index": "id int PRIMARY KEY", "none": "id int"}
APPEND = ("--table", "t", "--write-mode", "append", "--incremental")


def create_source(key="rowid"):
    query_sqlite(SOURCE, f"CREATE TABLE t ({KEYS[key]}, time timestamp, day date, note text)")


def make_row(number, minutes=None, note="x"):
    time = START + timedelta(minutes=number if minutes is None else minutes)
    return number, str(time), str(time.date()), note


def build_refill(rows):
    return "DELETE FROM t", f"INSERT INTO t VALUES {', '.join(map(repr, rows))}"


def show_rows(rows):
    query_sqlite(SOURCE, "; ".join(build_refill(rows)))


def read_copy(sink):
    if sink == "b.db":
        return query_sqlite(Path(sink), "SELECT id, note FROM t ORDER BY id, note")
    return duckdb.sql("SELECT id, note FROM 'lake/**/*.parquet' ORDER BY id, note").fetchall()


def make_history(dice, *, has_edits):
    """The contents of a table after each of its writes. Some are within an overlap of each other, or within a day."""
    rows, minutes, history = {}, 0, []
    for version in range(14):
        minutes += dice.choice([1, 1, 20, 900])
        number = dice.choice(list(rows)) if has_edits and rows and dice.random() < 0.3 else len(rows) + 1
        rows[number] = make_row(number, minutes, f"v{version}")
        history.append(list(rows.values()))
    return history


@pytest.mark.core("0-id-rowid-table", "0-time-index-files", "0-day-index-table")
@pytest.mark.parametrize("sink", ["b.db", "lake/"], ids=["table", "files"])
@pytest.mark.parametrize("key", ["rowid", "index"])
@pytest.mark.parametrize("cursor", ["id", "time", "day"])
@pytest.mark.parametrize("seed", range(2))
def test_a_replica_with_a_random_lag_gives_each_row_once(seed, cursor, key, sink):
    dice = random.Random(f"{seed}{cursor}{key}{sink}")
    history = make_history(dice, has_edits=cursor == "time")
    create_source(key)
    seen = set()
    for present in (4, 5, 7, 8, 9, 11, 12, 13, 13):
        rows = history[present - dice.choice([0, 0, 1, 3, 4])]
        show_rows(rows)
        assert read_result("a.db", sink, *APPEND, cursor).warnings == []
        seen |= {(number, note) for number, _, _, note in rows}

    show_rows(history[-1])
    read_result("a.db", sink, *APPEND, cursor)
    newest = {(number, note) for number, _, _, note in history[-1]}
    copied = read_copy(sink)
    assert len(copied) == len(set(copied))
    assert newest <= set(copied) <= seen | newest


@pytest.mark.core("postgresql")
@pytest.mark.parametrize("server", ["postgresql", "mariadb"])
def test_a_server_that_catches_up_gives_each_row_once(server, request):
    base = ScratchDatabase(request.getfixturevalue(server))
    base.run("CREATE TABLE t (id int PRIMARY KEY, time timestamp, day date, note text)")
    for count in (4, 1, 3, 5):
        base.run(*build_refill(map(make_row, range(1, count + 1))))
        read_result(base.url, "lake/", *APPEND, "time")
    assert read_copy("lake/") == [(number, "x") for number in range(1, 6)]


def test_a_collection_that_catches_up_gives_each_document_once(request):
    url, database = open_mongodb(request)
    for count in (4, 1, 3, 5):
        database.t.delete_many({})
        days = range(1, count + 1)
        database.t.insert_many({"_id": day, "id": day, "time": START + timedelta(day), "note": "x"} for day in days)
        read_result(url, "b.db", *APPEND, "time")
    assert read_copy("b.db") == [(number, "x") for number in range(1, 6)]


@pytest.mark.core("several tables")
@pytest.mark.parametrize("form", ["several tables", "targets", "renamed"])
def test_each_form_of_a_copy_gives_each_row_once(form):
    Path("list.csv").write_text("id\na\n")
    source, *options = {
        "several tables": ("a.db",),
        "targets": ("{target.id}.db", "--targets", "list.csv"),
        "renamed": ("a.db", "--table", "t", "--set", build_transform(rename={"time": "changed"})),
    }[form]
    create_source()
    query_sqlite(SOURCE, "CREATE TABLE other (id integer PRIMARY KEY, time timestamp)")
    for count in (4, 1, 3, 5):
        show_rows(map(make_row, range(1, count + 1)))
        read_result(source, "b.db", *options, "--write-mode", "append", "--incremental", "time")
    assert read_copy("b.db") == [(number, "x") for number in range(1, 6)]


@pytest.mark.core
@pytest.mark.parametrize("key", ["index", "none"])
def test_a_new_row_in_the_place_of_a_deleted_one_is_appended(key):
    """In SQLite, it has the same rowid and the same day."""
    create_source(key)
    for rows in ([make_row(1), make_row(2, 2000)], [make_row(1)], [make_row(1), make_row(3, 2000)]):
        show_rows(rows)
        assert read_result("a.db", "b.db", *APPEND, "day").warnings == []
    assert read_copy("b.db") == [(1, "x"), (2, "x"), (3, "x")]


@pytest.mark.core
def test_a_vacuum_repeats_no_row():
    create_source("none")
    show_rows(map(make_row, [1, 2, 3]))
    read_result("a.db", "b.db", *APPEND, "id")
    query_sqlite(SOURCE, f"DELETE FROM t WHERE id = 1; VACUUM; INSERT INTO t VALUES {make_row(4)}")
    read_result("a.db", "b.db", *APPEND, "id")
    assert read_copy("b.db") == [(number, "x") for number in range(1, 5)]


@pytest.mark.core("id")
@pytest.mark.parametrize("cursor", ["id", "time", "day"])
def test_rows_that_return_after_the_cursor_has_moved_are_not_repeated(cursor):
    create_source()
    for numbers in ([1, 2, 3], [1], [1, 4], [1, 2, 3, 4]):
        show_rows(map(make_row, numbers))
        read_result("a.db", "b.db", *APPEND, cursor)
    assert read_copy("b.db") == [(number, "x") for number in range(1, 5)]


@pytest.mark.core
def test_returning_rows_without_a_key_stop_the_copy():
    command = ("a.db", "b.db", *APPEND, "time")
    create_source("none")
    for count in (3, 1):
        show_rows(map(make_row, range(1, count + 1)))
        read_result(*command)

    show_rows(map(make_row, range(1, 5)))
    for _ in range(2):
        assert "seems to be restored" in read_error(*command)[1]
    assert read_copy("b.db") == [(1, "x"), (2, "x"), (3, "x")]

    read_result(*command, "--full-refresh", "--yes")
    assert (read_result(*command).warnings, len(read_copy("b.db"))) == ([], 4)


@pytest.mark.core("time")
@pytest.mark.parametrize("cursor", ["id", "time"])
def test_a_webhook_gets_new_rows_but_none_that_return(hook, cursor):
    command = ("a.db", hook.url, "--table", "t", "--incremental", cursor)
    create_source()
    for numbers in ([1, 2], [1], [1, 3, 4], [1]):
        show_rows(map(make_row, numbers))
        read_result(*command)

    show_rows(map(make_row, [1, 3, 4, 5]))
    for _ in range(2):
        assert "seems to be restored" in read_error(*command)[1]
    assert sorted(hook.posted) in ([1, 2, 3, 4], [1, 2, 3, 4, 5])  # another shard may post the new row before the stop
