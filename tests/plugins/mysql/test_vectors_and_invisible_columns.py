"""Vectors and invisible columns arrive by value, on each route."""

import json
from pathlib import Path

import pytest

from tests.node.commands.copy.conftest import _home
from tests.plugins.databases import ScratchDatabase
from tests.plugins.mysql.jobs import assert_same_rows, copy_changes, run_collect

__all__ = ["_home"]

pytestmark = pytest.mark.slow
SERVERS = ["mariadb", "mysql8", "mysql9"]
INVISIBLE = (
    "CREATE TABLE items (id int PRIMARY KEY, secret varchar(9) INVISIBLE, version int, doc json INVISIBLE)",
    "INSERT INTO items (id, secret, version, doc) VALUES (1, 'a', 1, '[1]'), (2, NULL, 2, NULL), (3, 'c', 3, '2')",
    "CREATE TABLE visits (n int, secret int INVISIBLE)",
    "INSERT INTO visits (n, secret) VALUES (1, 1), (1, 2)",
)
INVISIBLE_QUERIES = ("SELECT id, secret, version, doc FROM items", "SELECT n, secret FROM visits")
VECTORS = (
    "CREATE TABLE items (id int PRIMARY KEY, version int, e vector(3))",
    "INSERT INTO items VALUES (1, 1, to_vector('[1.5, -2, 3e30]')), (2, 2, NULL), (3, 3, to_vector('[0]'))",
    "CREATE TABLE visits (n int, e vector(2))",
    "INSERT INTO visits VALUES (1, to_vector('[1, 2]')), (1, to_vector('[-1, 0]')), (1, NULL), (2, to_vector('[3]'))",
)
VECTOR_QUERIES = ("SELECT id, hex(e) FROM items", "SELECT n, hex(e) FROM visits")


def create_pair(source: str, sink: str, statements: tuple[str, ...]) -> tuple[ScratchDatabase, ScratchDatabase]:
    pair = ScratchDatabase(source), ScratchDatabase(sink)
    pair[0].run(*statements)
    return pair


@pytest.fixture(params=SERVERS)
def server(request: pytest.FixtureRequest) -> str:
    return str(request.getfixturevalue(request.param))


# ---- invisible columns


@pytest.mark.core("mariadb")
def test_invisible_columns_are_copied_and_compared(server: str) -> None:
    source, sink = create_pair(server, server, INVISIBLE)
    run_collect("copy", source.url, sink.url)
    assert_same_rows(source, sink, *INVISIBLE_QUERIES)
    run_collect("diff", source.url, sink.url)

    source.run("UPDATE items SET secret = 'new' WHERE id = 1")
    assert "secret" in run_collect("diff", source.url, sink.url, code=1)


@pytest.mark.core("mysql8")
def test_changes_of_invisible_columns_need_no_load(server: str) -> None:
    source, sink = create_pair(server, server, INVISIBLE)
    copy_changes(source.url, sink.url)
    source.run(
        "UPDATE items SET secret = 'new', doc = '[2]' WHERE id = 2",
        "DELETE FROM visits WHERE secret = 2",
        "ALTER TABLE items ADD rating int INVISIBLE DEFAULT 7, MODIFY secret varchar(9)",
    )
    assert "loaded again" not in copy_changes(source.url, sink.url)
    assert_same_rows(source, sink, *INVISIBLE_QUERIES, "SELECT id, rating FROM items")


def test_invisible_columns_are_migrated(server: str, postgresql: str) -> None:
    source, sink = create_pair(server, server, INVISIBLE)
    run_collect("migrate", source.url, sink.url)
    assert_same_rows(source, sink, *INVISIBLE_QUERIES, "SELECT * FROM items")

    translated = ScratchDatabase(postgresql)
    run_collect("migrate", source.url, translated.url)
    assert_same_rows(source, translated, "SELECT id, secret FROM items", "SELECT n, secret FROM visits")


def test_a_sink_fills_its_invisible_columns_and_keeps_the_others(server: str) -> None:
    source, sink = create_pair(server, server, INVISIBLE)
    sink.run("CREATE TABLE items (id int PRIMARY KEY, secret text INVISIBLE, version int, memo text INVISIBLE)")
    run_collect("copy", source.url, sink.url, "--table", "items")
    sink.run("UPDATE items SET memo = 'mine'")
    source.run("UPDATE items SET secret = 'new'")
    run_collect("copy", source.url, sink.url, "--table", "items")
    assert sink.fetch_rows("SELECT DISTINCT secret, memo FROM items") == [{"secret": "new", "memo": "mine"}]


def test_the_period_of_a_versioned_table_is_no_obstacle(mariadb: str) -> None:
    table = (
        "CREATE TABLE items (id int PRIMARY KEY, n int, since timestamp(6) AS ROW START INVISIBLE, "
        "until timestamp(6) AS ROW END INVISIBLE, PERIOD FOR SYSTEM_TIME (since, until)) WITH SYSTEM VERSIONING"
    )
    source, sink = create_pair(mariadb, mariadb, (table, "INSERT INTO items VALUES (1, 1), (2, 2)"))
    run_collect("migrate", source.url, sink.url, "--accept", "history:*")
    assert_same_rows(source, sink, "SELECT * FROM items")

    mirror = ScratchDatabase(mariadb)
    for statement in ("DO 0", "UPDATE items SET n = 5 WHERE id = 1", "DELETE FROM items WHERE id = 2"):
        source.run(statement)
        copy_changes(source.url, mirror.url)
        assert_same_rows(source, mirror, "SELECT id, n FROM items")


# ---- vectors


@pytest.mark.core("mysql9")
@pytest.mark.parametrize("sink_server", SERVERS)
def test_vectors_are_copied_and_compared(mysql9: str, sink_server: str, request: pytest.FixtureRequest) -> None:
    source, sink = create_pair(mysql9, request.getfixturevalue(sink_server), VECTORS)
    run_collect("copy", source.url, sink.url)
    assert_same_rows(source, sink, *VECTOR_QUERIES)
    declared = sink.fetch_rows("SHOW COLUMNS FROM items LIKE 'e'")[0]["Type"]
    assert declared == ("vector(3)" if sink_server == "mysql9" else "longblob")
    run_collect("diff", source.url, sink.url)

    source.run("ALTER TABLE items MODIFY e vector(4)", "UPDATE items SET e = to_vector('[1, 2, 3, 4]') WHERE id = 1")
    run_collect("diff", source.url, sink.url, code=1)
    run_collect("copy", source.url, sink.url)
    assert_same_rows(source, sink, *VECTOR_QUERIES)


def test_an_incremental_copy_gains_a_vector(mysql9: str) -> None:
    source, sink = create_pair(mysql9, mysql9, VECTORS)
    command = ("copy", source.url, sink.url, "--table", "items", "--incremental", "version")
    run_collect(*command)
    source.run("ALTER TABLE items ADD f vector(1)", "UPDATE items SET e = to_vector('[9]'), f = e, version = 4 LIMIT 1")
    run_collect(*command)
    run_collect(*command)
    assert_same_rows(source, sink, "SELECT id, hex(e), hex(f) FROM items")


def test_changes_of_vectors_are_followed(mysql9: str) -> None:
    source, sink = create_pair(mysql9, mysql9, VECTORS)
    copy_changes(source.url, sink.url)
    source.run(
        "UPDATE items SET e = to_vector('[-7, 0]') WHERE id = 2",
        "DELETE FROM visits WHERE e IS NULL OR e = to_vector('[-1, 0]')",
        "ALTER TABLE items ADD f vector(2)",
        "UPDATE items SET f = to_vector('[1, 1]')",
    )
    assert "loaded again" not in copy_changes(source.url, sink.url)
    assert_same_rows(source, sink, *VECTOR_QUERIES, "SELECT id, hex(f) FROM items")


def test_vectors_are_migrated(mysql9: str, postgresql: str) -> None:
    source, sink = create_pair(mysql9, mysql9, VECTORS)
    run_collect("migrate", source.url, sink.url)
    assert_same_rows(source, sink, *VECTOR_QUERIES, "SHOW CREATE TABLE items")

    translated = ScratchDatabase(postgresql)
    run_collect("migrate", source.url, translated.url, "--accept", "type:*")
    assert_same_rows(source, translated, "SELECT id, e FROM items WHERE id = 2")
    stored = translated.fetch_rows("SELECT upper(encode(e, 'hex')) AS e FROM items ORDER BY id")
    assert stored == source.fetch_rows("SELECT hex(e) AS e FROM items ORDER BY id")


@pytest.mark.parametrize("value", [[1.5, 20], "[1.5, 2]", "abcd", "AAAA"])
def test_a_vector_column_never_stores_a_text_as_its_bytes(mysql9: str, value: object) -> None:
    sink = ScratchDatabase(mysql9)
    sink.run("CREATE TABLE items (id int PRIMARY KEY, e vector(4))")
    Path("items.jsonl").write_text(f"{json.dumps({'id': 1, 'e': value})}\n{json.dumps({'id': 2})}\n")
    run_collect("copy", "items.jsonl", sink.url, code=3)
    assert sink.read_table("items") == [{"id": 2, "e": None}]
