"""A new column of an incremental copy gives a warning only if the copy lacks values of the source."""

from pathlib import Path

import pytest

from plugins.sql.reading.new_columns import MAX_SEARCHED_ROWS
from tests.node.commands.copy.copy_warnings import copy_afresh, select_messages
from tests.plugins.databases import open_session, query_sqlite

pytestmark = pytest.mark.slow

GAP = "are NULL in the earlier rows: "


@pytest.mark.parametrize("options", [(), ("--table", "t", "--write-mode", "append")])
@pytest.mark.parametrize("server", [pytest.param("sqlite", marks=pytest.mark.core), "postgresql", "mariadb"])
def test_only_columns_with_missing_values_are_named(
    server: str, options: tuple[str, ...], request: pytest.FixtureRequest
) -> None:
    with open_session(request, server, Path.cwd()) as source:
        command = (source.url, "out.db", "--incremental", "n", *options)
        source.run("CREATE TABLE t (id int PRIMARY KEY, n int)")
        source.run("INSERT INTO t VALUES (1, 1), (2, 2)")
        copy_afresh(*command)

        source.run("ALTER TABLE t ADD unused int")
        assert copy_afresh(*command) == []

        columns = {"at_cursor": 2, "below": 1, "later": 3}
        source.run("INSERT INTO t VALUES (3, 3, NULL)")
        for column, key in columns.items():
            source.run(f"ALTER TABLE t ADD {column} int")
            source.run(f"UPDATE t SET {column} = 7 WHERE id = {key}")
        for _ in range(2):
            named = select_messages(copy_afresh(*command), GAP)
            missing = [name for name in columns if not query_sqlite(Path("out.db"), f"SELECT 1 FROM t WHERE {name}")]
            assert named == [", ".join(missing)]

        query_sqlite(Path("out.db"), "ALTER TABLE t DROP later")
        source.run("INSERT INTO t (id, n) VALUES (4, 4)")
        assert "later" in select_messages(copy_afresh(*command), GAP)


def test_a_table_that_is_too_large_to_search_warns_once() -> None:
    numbers = f"WITH s(n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM s WHERE n < {MAX_SEARCHED_ROWS}) SELECT n FROM s"
    query_sqlite(Path("in.db"), f"CREATE TABLE t (id INTEGER PRIMARY KEY); INSERT INTO t {numbers}")
    command = ("in.db", "out.duckdb", "--table", "t", "--incremental", "id")
    copy_afresh(*command)

    query_sqlite(Path("in.db"), "ALTER TABLE t ADD note TEXT")
    assert [select_messages(copy_afresh(*command), GAP) for _ in range(2)] == [["note"], []]
