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

from collect_node.plugin.data import MAX_VERIFIED_ROWS
from node.execution.jobs.shard_size import SHARD_BYTES
from node.execution.jobs.small_runs import MAX_RECORDS
from plugins.sql.reading.scan import FIRST_TEXT_ROWS, MAX_ESTIMATED_ROWS, MAX_SMALL_ROWS, PAGE_ROWS
from plugins.sql.reading.sizing import MIN_ROWS_TO_SHARD
from plugins.sql.reading.small_tables import MAX_TABLE_BYTES
from plugins.sql.writing.sink import MAX_ROWS_PER_COMMIT
from plugins.sql.writing.writer import MIN_PLAIN_INSERT_ROWS
from tests.node.cli.copy.conftest import read_result
from tests.node.cli.copy.test_statements import COUNTED, server
from tests.plugins.databases import ScratchDatabase, connect_session
from tests.support.servers import run_mariadb

__all__ = ["server"]

pytestmark = pytest.mark.slow

MAX_STATEMENTS = {
    "postgresql": {"full": 120, "incremental": 120, "prepared": 120, "parquet": 60},
    "mariadb": {"full": 160, "incremental": 160, "prepared": 170, "parquet": 60},
}
"""For each shard of a table. MariaDB needs four statements to describe a table, and up to five to read a page."""
MAX_GROUPED_STATEMENTS = 60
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
TINY = ("tiny0", "tiny1")
MEASURED = ("t0", "t1")
MARIADB_COUNTS = """
    SELECT left(argument, 200), IF(argument LIKE 'SET STATEMENT lock_wait_timeout = 0 %', -4, 1)
    FROM mysql.general_log WHERE command_type IN ('Query', 'Execute', 'Bulk_execute')"""
"""The holder of a snapshot polls for waiting locks, more often on a busy host. A poll and the four statements of its
transaction do not count.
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
        return MAX_STATEMENTS[system][route] * max(1, size // SHARD_BYTES)


def list_sizes() -> list[Size]:
    sizes = []
    for rows in sorted(ROW_THRESHOLDS):
        sizes += [Size(rows - 1), Size(rows + 1)]
    for size in BYTE_THRESHOLDS:  # bytes are only estimated, so these need a margin
        sizes += [Size(int(share * size / WIDE_ROW_BYTES), WIDE_ROW_BYTES) for share in (0.7, 1.1)]
    return sizes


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
                label = f"repeat(md5(concat(seq)), {size.width // 32})"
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
        read_counts=f"SELECT query, calls {COUNTED}",
    )


@pytest.fixture(scope="module")
def counted_mariadb() -> Iterator[Server]:
    with (
        tempfile.TemporaryDirectory() as folder,
        run_mariadb(Path(folder), "--general-log", "--log-output=TABLE") as url,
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
    flags = ["--incremental", "version"] if route == "incremental" else []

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
    return counts


def list_cases() -> Iterator[object]:
    """CI runs the full copy on both sides of the limit of a group. Only a campaign has all sizes on all routes."""
    for route in MAX_STATEMENTS["postgresql"]:
        for size in list_sizes():
            is_at_group_limit = abs(size.rows - MAX_SMALL_ROWS) == 1
            is_longest = size.rows > max(ROW_THRESHOLDS)
            marks = []
            if route == "full" and is_at_group_limit:
                marks.append(pytest.mark.core)
            if route != "full" and not (is_at_group_limit or is_longest):
                marks.append(pytest.mark.campaign)
            yield pytest.param(route, size, id=f"{route}-{size}", marks=marks)


@pytest.mark.parametrize(("route", "size"), list(list_cases()))
@pytest.mark.parametrize("system", MAX_STATEMENTS)
def test_a_table_of_this_size(request: pytest.FixtureRequest, system: str, route: str, size: Size) -> None:
    counted = request.getfixturevalue(f"counted_{system}")
    before = count_statements(counted, route, None)
    after = count_statements(counted, route, size)

    per_table = (after.total() - before.total()) / len(MEASURED)
    frequent = "\n".join(f"{calls / len(MEASURED):6} {text}" for text, calls in (after - before).most_common())
    assert before.total() > len(TINY), "the server does not count"
    assert per_table <= size.choose_limit(system, route), frequent
