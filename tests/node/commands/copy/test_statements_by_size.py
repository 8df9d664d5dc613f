"""Bounds the SQL statements for a table on both sides of each size from which it is copied in another way.

The server counts them, for the source and the sink together. The statements that a command sends only once are left
out: a copy of two tiny tables is subtracted from a copy of these and of the measured tables.
"""

import functools
import re
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import duckdb
import pytest

from collect_node._plugin.data import MAX_VERIFIED_ROWS
from node.execution.jobs.shard_size import SHARD_BYTES
from node.execution.jobs.small_runs import MAX_RECORDS
from plugins.mysql.dialect import Mysql
from plugins.postgresql.session import IMPLICIT_READ_COMMITTED
from plugins.sql.reading.scan import FIRST_TEXT_ROWS, MAX_ESTIMATED_ROWS, MAX_SMALL_ROWS, PAGE_ROWS
from plugins.sql.reading.sizing import MIN_ROWS_TO_SHARD
from plugins.sql.reading.small_tables import MAX_TABLE_BYTES
from plugins.sql.writing.sink import MAX_ROWS_PER_COMMIT
from plugins.sql.writing.writer import MIN_PLAIN_INSERT_ROWS
from tests.node.commands.copy.conftest import read_result
from tests.node.commands.copy.statement_counts import COUNTED, server
from tests.plugins.databases import ScratchDatabase, connect_session
from tests.support.servers import run_mariadb

__all__ = ["server"]

pytestmark = pytest.mark.slow

MAX_STATEMENTS = {"full": 120, "repeated": 120, "incremental": 120, "changed": 126, "prepared": 120, "parquet": 60}
"""For each shard of a table. "repeated" and "changed" are second runs, after a quarter of the rows has changed. The
latter reads up to three pages without a snapshot, and PostgreSQL takes the locks for each with a statement of its own.
It also reads the last overlap and the new one.
"""
MAX_MARIADB_STAGED_STATEMENTS = 135
"""A full copy of more bytes than one commit of MariaDB holds. Each commit adds seven statements, and a page three."""
MAX_GROUPED_STATEMENTS = 60
PAGE_STATEMENTS = 7
ROW_THRESHOLDS = {
    FIRST_TEXT_ROWS,
    PAGE_ROWS,
    MIN_PLAIN_INSERT_ROWS,
    MAX_SMALL_ROWS,
    MAX_RECORDS,
    MIN_ROWS_TO_SHARD,
    MAX_ROWS_PER_COMMIT,
    MAX_ESTIMATED_ROWS,
    MAX_VERIFIED_ROWS,
}
BYTE_THRESHOLDS = (MAX_TABLE_BYTES, 2 * SHARD_BYTES)
WIDE_ROW_BYTES = 960
OTHER_ROW_BYTES = 12
TINY = ("tiny0", "tiny1")
MEASURED = ("t0", "t1")
POSTGRESQL_COUNTS = f"SELECT query, CASE query WHEN '{IMPLICIT_READ_COMMITTED}' THEN -calls ELSE calls END {COUNTED}"
"""Leaves out the two statements that set up a connection. A pool closes idle ones, so a slow host opens more."""
MARIADB_COUNTS = """
    SELECT left(argument, 200), IF(argument LIKE 'SET STATEMENT lock_wait_timeout = 0 %', -4, 1)
    FROM mysql.general_log WHERE command_type IN ('Query', 'Execute', 'Bulk_execute')
    AND argument NOT RLIKE '^[[:space:]]*(SET (time_zone|SESSION|max_sort_length)|SELECT @@max_allowed_packet)'
    AND NOT (argument LIKE 'SET wait_timeout%' AND thread_id IN (
        SELECT thread_id FROM mysql.general_log WHERE argument LIKE 'START %CONSISTENT SNAPSHOT'))"""
"""Leaves out the statements whose number depends on the time that a copy takes. The holder of a snapshot renews it, and
polls for waiting locks in a transaction of four more statements. A pool closes idle connections, and sets up new ones.
"""


class Size(NamedTuple):
    """`width`: the bytes of the text in each row."""

    rows: int
    width: int = 32

    def __str__(self) -> str:
        return f"{self.rows}x{self.width}"

    def choose_limit(self, system: str, route: str) -> int:
        size = self.rows * self.width
        if self.rows < MAX_SMALL_ROWS and size < MAX_TABLE_BYTES:
            return MAX_GROUPED_STATEMENTS

        limit = MAX_STATEMENTS[route]
        is_staged = route in ("full", "repeated", "prepared")
        if system == "mariadb" and is_staged and size + self.rows * OTHER_ROW_BYTES > Mysql.column_commit_bytes:
            limit = MAX_MARIADB_STAGED_STATEMENTS
        elif route == "repeated" and self.rows >= MAX_ESTIMATED_ROWS:  # well above 100,000 rows, in a second page
            limit += PAGE_STATEMENTS
        return limit * max(1, size // SHARD_BYTES)


ORDINARY_SIZES = (Size(100_001), Size(100_000, 80))
"""About 4 MB and 9 MB."""


def list_sizes() -> list[Size]:
    sizes = []
    for rows in sorted(ROW_THRESHOLDS):
        sizes += [Size(rows - 1), Size(rows + 1)]
    for size in BYTE_THRESHOLDS:  # bytes are only estimated, so these need a margin
        sizes += [Size(int(share * size / WIDE_ROW_BYTES), WIDE_ROW_BYTES) for share in (0.7, 1.1)]
    return sorted({*sizes, *ORDINARY_SIZES})


class Server(NamedTuple):
    """A server that counts its statements, and the SQL that differs between systems."""

    url: str
    own_database: str
    numbers: str
    analyze: str
    reset_counts: str
    read_counts: str

    def create_database(self, tables: dict[str, Size], *, is_filled: bool = True) -> ScratchDatabase:
        database = ScratchDatabase(self.url)
        for name, size in tables.items():
            database.run(f"CREATE TABLE {name} (id int PRIMARY KEY, label text, version int)")
            if is_filled:
                label = f"rpad('', {size.width}, md5(concat(seq)))"
                rows = f"SELECT seq, {label}, seq FROM {self.numbers.format(size.rows)}"
                database.run(f"INSERT INTO {name} {rows}", f"{self.analyze} {name}")
        return database


@pytest.fixture(scope="module")
def counted_postgresql(server: str) -> Server:
    return Server(
        server,
        own_database="postgres",
        numbers="generate_series(1, {}) AS seq",
        analyze="ANALYZE",
        reset_counts="SELECT pg_stat_statements_reset()",
        read_counts=POSTGRESQL_COUNTS,
    )


@pytest.fixture(scope="module")
def counted_mariadb() -> Iterator[Server]:
    with (
        tempfile.TemporaryDirectory() as folder,
        run_mariadb(Path(folder), "--general-log", "--log-output=TABLE", "--skip-log-bin") as url,
    ):
        yield Server(
            url,
            own_database="mysql",
            numbers="seq_1_to_{}",
            analyze="ANALYZE TABLE",
            reset_counts="TRUNCATE mysql.general_log",
            read_counts=MARIADB_COUNTS,
        )


@functools.cache
def count_statements(server: Server, route: str, size: Size | None) -> Counter[str]:
    """Copy the tiny tables, and the measured ones if they have a size. Counts the statements by their beginning."""
    tables = dict.fromkeys(TINY, Size(1))
    if size:
        tables |= dict.fromkeys(MEASURED, size)
    shop = server.create_database(tables)
    copy = server.create_database(tables if route == "prepared" else {}, is_filled=False)
    flags = ["--incremental", "version"] if route in ("incremental", "changed") else []
    if route in ("repeated", "changed"):
        read_result(shop.url, copy.url, *flags)
        shop.run(*(f"UPDATE {name} SET version = version + 1000000 WHERE mod(id, 4) = 1" for name in tables))

    counts = Counter[str]()
    with connect_session(f"{server.url}/{server.own_database}") as session:
        session.run(server.reset_counts)
        read_result(shop.url, f"{copy.name}/" if route == "parquet" else copy.url, *flags)
        for text, calls in session.run(server.read_counts):
            counts[re.sub(r"\w*\d\w*|\s+", " ", text)[:100]] += calls

    totals = "SELECT count(*) AS n, sum(version) AS total, max(label) AS label FROM {}"
    for name in tables:
        [expected] = shop.fetch_rows(totals.format(name))
        if route == "parquet":
            assert duckdb.execute(totals.format(f"'{copy.name}/{name}/*.parquet'")).fetchone() == tuple(
                expected.values()
            )
        else:
            assert copy.fetch_rows(totals.format(name)) == [expected]

    with connect_session(f"{server.url}/{server.own_database}") as session:  # all cases together would need gigabytes
        for database in (shop, copy):
            session.run(f"DROP DATABASE {database.name}")
    return counts


def list_cases() -> Iterator[object]:
    """CI runs the full copy on both sides of the limit of a group. Only a campaign has all sizes on all routes."""
    for route in MAX_STATEMENTS:
        for size in list_sizes():
            is_at_group_limit = abs(size.rows - MAX_SMALL_ROWS) == 1
            marks = []
            if route == "full" and is_at_group_limit:
                marks.append(pytest.mark.core)
            if route != "full" and not (is_at_group_limit or size in ORDINARY_SIZES):
                marks.append(pytest.mark.campaign)
            yield pytest.param(route, size, id=f"{route}-{size}", marks=marks)


@pytest.mark.parametrize(("route", "size"), list(list_cases()))
@pytest.mark.parametrize("system", ["postgresql", "mariadb"])
def test_a_table_of_this_size(request: pytest.FixtureRequest, system: str, route: str, size: Size) -> None:
    counted = request.getfixturevalue(f"counted_{system}")
    before = count_statements(counted, route, None)
    after = count_statements(counted, route, size)

    per_table = (after.total() - before.total()) / len(MEASURED)
    frequent = "\n".join(f"{calls / len(MEASURED):6} {text}" for text, calls in (after - before).most_common())
    assert before.total() > len(TINY), "the server does not count"
    assert per_table <= size.choose_limit(system, route), frequent


@pytest.mark.parametrize("system", ["postgresql", "mariadb"])
def test_a_repeated_copy_notices_an_edit_of_a_long_table(request: pytest.FixtureRequest, system: str) -> None:
    counted = request.getfixturevalue(f"counted_{system}")
    shop = counted.create_database({"tiny": Size(1), "orders": Size(MAX_VERIFIED_ROWS + 1)})
    copy = counted.create_database({})
    read_result(shop.url, copy.url)

    copy.run(f"UPDATE orders SET label = 'edited' WHERE id = {MAX_VERIFIED_ROWS + 1}")
    question = str(read_result(shop.url, copy.url, code=2).error)
    assert "changed since the last copy (table orders" in question
    assert "tiny" not in question
