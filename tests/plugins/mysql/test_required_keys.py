"""A server that demands a primary key in each table, or generates one, accepts the sink's own tables."""

import pytest

from collect_node.plugin.testing import make_context
from plugins.sql.connection import connect_database
from plugins.sql.writing.schema_manager import SchemaManager
from plugins.sql.writing.sink import SqlSinkOptions
from plugins.sql.writing.state import SHARD_COLUMN
from tests.node.commands.copy.conftest import _home
from tests.plugins.databases import ScratchDatabase
from tests.plugins.mysql.jobs import assert_same_rows, copy_changes, run_collect, set_globals
from tests.plugins.mysql.required_keys import REQUIRED, SYNC, copy_rows, name, sink

__all__ = ["_home", "name", "sink"]

pytestmark = pytest.mark.slow
GENERATED = {"sql_require_primary_key": 1, "sql_generate_invisible_primary_key": 1}


@pytest.mark.core("mysql8-new")
@pytest.mark.parametrize(
    "table", ["DO 0", "CREATE TABLE items (row_id serial PRIMARY KEY, id int UNIQUE)"], ids=["new", "own"]
)
def test_rows_are_upserted_and_deleted(name: str, sink: ScratchDatabase, table: str) -> None:
    sink.run(table)
    with set_globals(sink.server, REQUIRED[name]):
        copy_rows(sink, [{"id": 1}, {"id": 2}], *SYNC)
        copy_rows(sink, [{"id": 2}, {"id": 3}], *SYNC)
    assert sink.fetch_rows("SELECT id FROM items ORDER BY id") == [{"id": 2}, {"id": 3}]


@pytest.mark.core("mariadb")
def test_a_table_without_a_key_is_refused_with_a_remedy_that_works(name: str, sink: ScratchDatabase) -> None:
    with set_globals(sink.server, REQUIRED[name]):
        text = copy_rows(sink, [{"n": 1}, {"n": 1}], "--write-mode", "append", code=1)
        assert "table items: " in text
        assert f"({next(iter(REQUIRED[name]))})" in text
        assert "`row_id bigint AUTO_INCREMENT PRIMARY KEY`" in text

        sink.run("CREATE TABLE items (n int, row_id bigint AUTO_INCREMENT PRIMARY KEY)")
        copy_rows(sink, [{"n": 1}, {"n": 1}], "--write-mode", "append")
    assert sink.fetch_rows("SELECT n FROM items") == [{"n": 1}, {"n": 1}]


@pytest.mark.parametrize("mode", ["append", "replace"])
def test_an_older_table_without_a_key_still_gets_rows(name: str, sink: ScratchDatabase, mode: str) -> None:
    sink.run("CREATE TABLE items (n int)")
    with set_globals(sink.server, REQUIRED[name]):
        copy_rows(sink, [{"n": 1}, {"n": 1}], "--write-mode", mode)
    assert sink.read_table("items") == [{"n": 1}, {"n": 1}]


def test_a_key_may_be_too_long_for_a_primary_key(mariadb: str) -> None:
    sink = ScratchDatabase(mariadb)
    sink.run("CREATE TABLE items (id text UNIQUE)")
    copy_rows(sink, [{"id": "a"}, {"id": "b" * 5000}], *SYNC)
    copy_rows(sink, [{"id": "b" * 5000}], *SYNC)
    assert sink.read_table("items") == [{"id": "b" * 5000}]


async def test_the_staging_table_of_an_interrupted_run_gets_a_new_column(name: str, sink: ScratchDatabase) -> None:
    sink.run(f"CREATE TABLE staged (n int, {SHARD_COLUMN} text)", "INSERT INTO staged VALUES (1, 'a')")
    sink.run("CREATE TABLE items (n int, note text)")
    context = make_context(SqlSinkOptions(url=sink.url, table="items"))
    with set_globals(sink.server, REQUIRED[name]):
        async with await connect_database(context, target="items", pooled=False) as db:
            await SchemaManager(db, context).follow_table("items", "staged", ["n", "note"], ())
    assert sink.fetch_rows("SELECT n, note FROM staged") == [{"n": 1, "note": None}]


def test_a_mirror_exchanges_unique_values_and_moves_partial_rows(name: str, sink: ScratchDatabase) -> None:
    """Both need temporary tables."""
    source = ScratchDatabase(sink.server)
    table = "CREATE TABLE items (id int PRIMARY KEY, place int NOT NULL UNIQUE, note text)"
    sink.run(table)
    source.run(table, "INSERT INTO items VALUES (1, 1, 'a'), (2, 2, 'b'), (3, 3, 'c')")
    with set_globals(sink.server, REQUIRED[name]):
        copy_changes(source.url, sink.url)
        source.run(*(f"UPDATE items SET place = {place} WHERE id = {key}" for key, place in ((1, 9), (2, 1), (1, 2))))
        copy_changes(source.url, sink.url)
        source.run("SET binlog_row_image = 'MINIMAL'", "UPDATE items SET id = 4 WHERE id = 3")
        copy_changes(source.url, sink.url)
    assert_same_rows(source, sink, "SELECT * FROM items")


@pytest.mark.parametrize("name", ["mysql8", "mysql9"])
def test_a_generated_key_gives_way_to_a_real_one(sink: ScratchDatabase) -> None:
    with set_globals(sink.server, GENERATED):
        copy_rows(sink, [{"id": 1}, {"id": 1}])
        copy_rows(sink, [{"id": 2}, {"id": 2}])
        assert sink.read_table("items") == [{"id": 2}, {"id": 2}]
        copy_rows(sink, [{"id": 1}, {"id": 2}], *SYNC, "--full-refresh", "--yes")
        copy_rows(sink, [{"id": 2}, {"id": 3}], *SYNC)
    assert sink.read_table("items") == [{"id": 2}, {"id": 3}]


@pytest.mark.parametrize("name", ["mysql8", "mysql9"])
@pytest.mark.parametrize("command", ["copy", "migrate"])
def test_both_servers_generate_keys(sink: ScratchDatabase, command: str) -> None:
    source = ScratchDatabase(sink.server)
    with set_globals(sink.server, GENERATED):
        source.run("CREATE TABLE items (n int)", "INSERT INTO items VALUES (1), (2), (2)", "DELETE FROM items LIMIT 1")
        run_collect(command, source.url, sink.url)
        run_collect("diff", source.url, sink.url)
    assert_same_rows(source, sink, "SELECT my_row_id, n FROM items")


@pytest.mark.parametrize("name", ["mysql8", "mysql9"])
def test_a_mirror_fills_the_generated_key_of_a_prepared_table(sink: ScratchDatabase) -> None:
    source = ScratchDatabase(sink.server)
    source.run("CREATE TABLE older (n int)", "INSERT INTO older VALUES (1), (1)")
    with set_globals(sink.server, GENERATED):
        sink.run("CREATE TABLE items (n int)")
        source.run("CREATE TABLE items (n int)", "INSERT INTO items VALUES (1), (2), (2)", "DELETE FROM items LIMIT 1")
        copy_changes(source.url, sink.url)
        source.run("DELETE FROM items LIMIT 1", "INSERT INTO items VALUES (3)", "DELETE FROM older LIMIT 1")
        copy_changes(source.url, sink.url)
    assert_same_rows(source, sink, "SELECT my_row_id, n FROM items", "SELECT * FROM older")
