"""The global settings of a server, and its `init_connect`, neither cut a result nor break an ordinary job."""

import json
from pathlib import Path
from typing import Any

import pytest

from node.config.stores import StoreConfig
from node.services.external_stores.rows import COLUMNS, TASKS, MirrorRow
from node.services.external_stores.sql import SqlStore
from tests.node.commands.copy.conftest import _home
from tests.plugins.databases import ScratchDatabase
from tests.plugins.mysql.jobs import assert_same_rows, copy_changes, create_user_url, run_collect, set_globals

__all__ = ["_home"]

pytestmark = pytest.mark.slow
SERVERS = ["mariadb", "mysql8", "mysql9"]
GUARDS: dict[str, Any] = {
    "sql_select_limit": 1,
    "max_join_size": 1,
    "sql_safe_updates": 1,
    "group_concat_max_len": 4,
    "max_sort_length": 64,
    "autocommit": 0,
    "completion_type": "RELEASE",
    "sql_auto_is_null": 1,
    "sql_quote_show_create": 0,
    "default_storage_engine": "MyISAM",
    "default_tmp_storage_engine": "MEMORY",
    "explicit_defaults_for_timestamp": 0,
    "lc_messages": "de_DE",
    "sql_mode": "ANSI,TRADITIONAL,NO_BACKSLASH_ESCAPES,HIGH_NOT_PRECEDENCE",
    "init_connect": "SET NAMES latin1; SET autocommit = 0, time_zone = '+05:00'",
}
SHOP = (
    "SET NAMES utf8mb4",
    "CREATE TABLE items (id int PRIMARY KEY, name text CHARSET utf8mb4, photo blob, at timestamp NOT NULL, day date)",
    "INSERT INTO items VALUES (1, 'é😀', x'005c270aff', '2020-01-01', '2020-01-01'), (2, '', '', '2020-01-02', NULL)",
    r"INSERT INTO items VALUES (3, 'a\\''b', NULL, '2020-01-03', NULL)",
    "CREATE TABLE visits (n int, note text)",
    "INSERT INTO visits VALUES (1, 'a'), (1, 'a'), (2, NULL), (3, 'c')",
)
CHANGES = (
    "UPDATE items SET id = 4, photo = x'5c00' WHERE id = 2",
    "DELETE FROM items WHERE id = 3",
    "DELETE FROM visits WHERE n < 3 LIMIT 2",
)
QUERIES = ("SELECT * FROM items", "SELECT * FROM visits")


def choose_guards(name: str) -> dict[str, Any]:
    if name != "mariadb":
        return GUARDS
    return GUARDS | {"sql_mode": f"{GUARDS['sql_mode']},EMPTY_STRING_IS_NULL,ORACLE", "max_recursive_iterations": 2}


@pytest.fixture(params=SERVERS)
def name(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def source(name: str, request: pytest.FixtureRequest) -> ScratchDatabase:
    base = ScratchDatabase(request.getfixturevalue(name))
    base.run(*SHOP)
    return base


@pytest.mark.core("mariadb", "mysql8")
def test_a_copy_is_whole_and_a_diff_sees_all_rows(name: str, source: ScratchDatabase) -> None:
    sink = ScratchDatabase(source.server)
    urls = create_user_url(source), create_user_url(sink)
    with set_globals(source.server, choose_guards(name)):
        run_collect("copy", *urls)
    assert_same_rows(source, sink, *QUERIES)
    tables = "FROM information_schema.tables WHERE table_schema = DATABASE()"
    assert sink.fetch_rows(f"SELECT DISTINCT engine AS name {tables}") == [{"name": "InnoDB"}]

    source.run(*CHANGES)
    with set_globals(source.server, choose_guards(name)):
        run_collect("diff", *urls, code=1)
        run_collect("copy", *urls)
    assert_same_rows(source, sink, *QUERIES)

    sink.run("UPDATE items SET name = 'other'")  # it must not set the timestamp
    assert_same_rows(source, sink, "SELECT id, at FROM items")


def test_changes_are_followed(name: str, source: ScratchDatabase) -> None:
    sink = ScratchDatabase(source.server)
    urls = create_user_url(source), create_user_url(sink)
    for statements in ((), CHANGES, ("ALTER TABLE items ADD born date", "UPDATE items SET born = '2001-02-03'")):
        source.run(*statements)
        with set_globals(source.server, choose_guards(name)):
            assert "loaded again" not in copy_changes(*urls)
        assert_same_rows(source, sink, *QUERIES)


def test_a_database_is_migrated(name: str, source: ScratchDatabase) -> None:
    source.run("CREATE TABLE parts (id int PRIMARY KEY, item int, FOREIGN KEY (item) REFERENCES items (id))")
    sink = ScratchDatabase(source.server)
    urls = create_user_url(source), create_user_url(sink)
    with set_globals(source.server, choose_guards(name)):
        run_collect("migrate", *urls, "--yes")
    assert_same_rows(source, sink, *QUERIES, "SHOW CREATE TABLE items", "SHOW CREATE TABLE parts")


@pytest.mark.core("mariadb")
def test_a_query_keeps_its_dialect_and_its_whole_result(name: str, source: ScratchDatabase) -> None:
    query = (
        "WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < 900) "
        """SELECT group_concat("n" || 'x' ORDER BY n) AS listed FROM numbers"""
    )
    url = create_user_url(source)
    with set_globals(source.server, choose_guards(name) | {"sql_select_limit": 0}):
        run_collect("copy", url, "out.jsonl", "--query", query)
    assert json.loads(Path("out.jsonl").read_text()) == {"listed": ",".join(f"{n}x" for n in range(1, 901))}


async def test_the_archive_stores_and_reads_all_rows(name: str, source: ScratchDatabase) -> None:
    ids = ["a", "b", "é😀"]
    rows = [dict.fromkeys(COLUMNS[TASKS]) | {"id": each, "task": each, "version": 1} for each in ids]
    store = SqlStore(StoreConfig(url=create_user_url(source)))
    with set_globals(source.server, choose_guards(name)):
        await store.open()
        try:
            await store.write(TASKS, [MirrorRow(TASKS, row, dict) for row in rows])
            assert len(await store.read(TASKS, ids, ["id"])) == len(ids)
            await store.delete(TASKS, ["a"])
        finally:
            await store.close()
    assert sorted(row["id"] for row in source.read_table(TASKS)) == ids[1:]


def test_a_log_of_statements_stops_a_sink_with_its_remedy_but_no_source(source: ScratchDatabase) -> None:
    sink = ScratchDatabase(source.server)
    with set_globals(source.server, {"binlog_format": "STATEMENT"}):
        run_collect("copy", source.url, "shop.db")
        assert "SET GLOBAL binlog_format = 'ROW'" in run_collect("copy", "shop.db", sink.url, code=1)
    with set_globals(source.server, {"binlog_format": "MIXED"}):
        run_collect("copy", "shop.db", sink.url)
    assert_same_rows(source, sink, QUERIES[1])
