"""`collect copy --follow` continues from its sink, in a container that has no state folder."""

import contextlib
import signal
import sqlite3
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pymongo
import pytest

from tests.plugins.databases import ScratchDatabase
from tests.plugins.files.parquet_runs import query_duckdb
from tests.plugins.lakes.formats import FORMATS
from tests.plugins.shared.tables.stores import ClickHouseStore
from tests.support.following import LEFT, LOG, catch_up, follow_source, wait_for
from tests.support.psql import create_database, run_psql

pytestmark = pytest.mark.slow


@pytest.fixture
def shop(postgresql_logical: str) -> Iterator[str]:
    table = "CREATE TABLE {0} (n int PRIMARY KEY, mail text); ALTER TABLE {0} REPLICA IDENTITY FULL;"
    table += "INSERT INTO {0} VALUES (1, 'ada@example.org');"
    url = create_database(postgresql_logical, "".join(map(table.format, "abc")))
    yield url
    own = "database = current_database() AND NOT active"
    run_psql(url, f"SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE {own}")


def query_mirror(statement: str) -> list[Any]:
    with contextlib.closing(sqlite3.connect("m.db", isolation_level=None, timeout=60)) as db:
        return sorted(row[0] for row in db.execute(statement))


@pytest.mark.core
def test_postgresql_continues_in_the_same_slot(shop: str) -> None:
    with follow_source(shop, "m.db", "--keep-slot", code=-signal.SIGKILL):
        slots = run_psql(shop, LEFT)
    query_mirror("UPDATE a SET n = -1")  # a load would undo this
    for number in (2, 3):  # after a run that was killed, and after one that has ended
        run_psql(shop, f"INSERT INTO a VALUES ({number})")
        catch_up(shop, "m.db", "--keep-slot")
    assert (query_mirror("SELECT n FROM a"), run_psql(shop, LEFT)) == ([-1, 2, 3], slots)


def test_tables_are_added_refreshed_and_dropped(shop: str) -> None:
    copy: tuple[str, ...] = (shop, "m.db", "--keep-slot", "--table", "a", "--table", "b")
    catch_up(*copy)
    slots = run_psql(shop, LEFT)
    query_mirror("UPDATE a SET n = -1")
    copy += ("--table", "c")
    catch_up(*copy)
    for _ in range(2):
        query_mirror("UPDATE b SET n = -1")
        catch_up(*copy, "--full-refresh", "--stream", "b")
        assert [query_mirror(f"SELECT n FROM {table}") for table in "abc"] == [[-1], [1], [1]]
    catch_up(*copy, "--full-refresh")
    assert query_mirror("SELECT n FROM a") == [1]
    for table in "abc":
        query_mirror(f"DROP TABLE {table}")
    catch_up(*copy)
    assert query_mirror("SELECT n FROM a") == [1]
    catch_up(*copy, "--where", "n > 1", "--yes")
    assert (query_mirror("SELECT n FROM a"), run_psql(shop, LEFT)) == ([], slots)


@pytest.mark.parametrize("loss", ["DROP TABLE a", "DELETE FROM a"])
def test_a_table_that_is_loaded_again_is_no_gap(shop: str, loss: str) -> None:
    run_psql(shop, "INSERT INTO a VALUES (2), (3); INSERT INTO b VALUES (2), (3)")
    copy = (shop, "m.db", "--keep-slot")
    catch_up(*copy)
    query_mirror(loss)
    run_psql(shop, "DELETE FROM a WHERE n = 3")
    output = catch_up(*copy)
    assert "so it is loaded again" in output
    assert "lost-rows" not in output + catch_up(*copy)
    assert query_mirror("SELECT n FROM a") == [1, 2]


@pytest.mark.parametrize("sink", ["out/", "delta:out/", "iceberg:out/"])
def test_two_hosts_take_turns(shop: str, sink: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    with follow_source(shop, sink, "--keep-slot"):
        slots = run_psql(shop, LEFT)
    files = sorted(Path("out/b").rglob("*.parquet"))
    for number, home in enumerate(["other", "home", "other"], start=2):
        monkeypatch.setenv("HOME", str(tmp_path / home))
        run_psql(shop, f"INSERT INTO a VALUES ({number})")
        catch_up(shop, sink, "--keep-slot", is_fresh=False)
    if sink == "out/":
        numbers = [row[0] for row in query_duckdb("SELECT n FROM 'out/a/*.parquet'")]
    else:
        numbers = FORMATS[sink.partition(":")[0]].read(Path.cwd(), "out/a")["n"].to_pylist()
    assert (sorted(numbers), run_psql(shop, LEFT)) == ([1, 2, 3, 4], slots)
    assert sorted(Path("out/b").rglob("*.parquet")) == files


def test_a_new_column_stays_held_back_without_a_mask_key(shop: str) -> None:
    copy = (shop, "m.db", "--keep-slot", "--set", 'transform=[{"plugin": "fields", "drop": ["mail"]}]')
    catch_up(*copy)
    query_mirror("UPDATE b SET n = -1")
    run_psql(shop, "ALTER TABLE a ADD copied text; INSERT INTO a VALUES (2, '', 'ada@example.org')")
    assert "held back" in catch_up(*copy)
    assert (query_mirror("SELECT n FROM a"), query_mirror("SELECT n FROM b")) == ([1, 2], [-1])
    assert b"ada@" not in b"".join(file.read_bytes() for file in Path().glob("m.db*"))
    catch_up(*copy, "--accept-new")
    run_psql(shop, "INSERT INTO a VALUES (3, '', 'public')")
    assert "held back" not in catch_up(*copy)
    assert query_mirror("SELECT copied FROM a WHERE n = 3") == ["public"]


def test_the_clone_of_a_sink_does_not_take_the_slot(shop: str, postgresql_logical: str) -> None:
    mirror = create_database(postgresql_logical)
    catch_up(shop, mirror, "--keep-slot")
    catch_up(shop, mirror, "--keep-slot")
    name = run_psql(mirror, "SELECT current_database()")[0]
    run_psql(shop, f'CREATE DATABASE "{name}_clone" TEMPLATE "{name}"')
    catch_up(shop, mirror.replace(name, f"{name}_clone"), "--keep-slot", "--yes")
    assert len(run_psql(shop, LEFT)) == 4


def test_mysql_continues_and_overlapping_calls_store_each_change_once(
    mysql8: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def read_history() -> list[int]:
        return [row[0] for row in query_duckdb("SELECT n FROM 'out/a/*.parquet' ORDER BY n")]

    shop = ScratchDatabase(mysql8)
    shop.run("CREATE TABLE a (n int PRIMARY KEY)", "INSERT INTO a VALUES (1)")
    with follow_source(shop.url, "out/"):
        monkeypatch.setenv("HOME", str(tmp_path / "other"))
        LOG.rename("first.log")
        with follow_source(shop.url, "out/"):
            shop.run("INSERT INTO a VALUES (2)")
            wait_for(lambda: 2 in read_history())
    shop.run("INSERT INTO a VALUES (3)")
    catch_up(shop.url, "out/")
    assert read_history() == [1, 2, 3]


def test_mongodb_continues_with_a_mask_key(mongodb: str, monkeypatch: pytest.MonkeyPatch) -> None:
    name = uuid.uuid4().hex
    monkeypatch.setenv("COLLECT_SECRET_MASK_KEY", "a key that is long enough for a mask")
    mask = 'transform=[{"plugin": "fields", "mask": {"mail": "hash"}, "mask_key": {"secret": "MASK_KEY"}}]'
    copy = (*(f"{mongodb}/{name}{end}?directConnection=true" for end in ("", "_copy")), "--set", mask)
    with pymongo.MongoClient[dict[str, Any]](mongodb) as client:
        client[name].a.insert_one({"n": 1, "mail": "ada@example.org"})
        with follow_source(*copy):
            (mirror := client[f"{name}_copy"].a).update_one({}, {"$set": {"n": -1}})
        client[name].a.insert_one({"n": 2, "mail": "ada@example.org", "copied": "ada@example.org"})
        catch_up(*copy)
        assert (mirror.distinct("n"), len(mirror.distinct("mail")), mirror.distinct("copied")) == ([-1, 2], 1, [])


def test_a_journal_sink_continues(shop: str, clickhouse: int) -> None:
    store = ClickHouseStore(clickhouse)
    copy = (shop, store.locate_table("a")["url"], "--keep-slot")
    with follow_source(*copy):
        store.fill_column("a", "mail", "kept")
    run_psql(shop, "INSERT INTO a VALUES (2, 'new')")
    catch_up(*copy)
    assert sorted(row["mail"] for row in store.read_table("a")) == ["kept", "new"]
