"""What paging costs the server, and tables that the generator of `test_copies` does not make."""

import asyncio
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from collect_node._plugin.copies import RowSelection
from collect_node.plugin import CollectContext, Permanent, Record, ShardPlan
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.postgresql.dialect import Postgresql
from plugins.sql.reading import scan
from plugins.sql.reading.source import SqlSource
from plugins.sqlite.dialect import Sqlite
from tests.plugins.databases import ScratchDatabase, open_session, postgres
from tests.plugins.key_types import SETUP
from tests.plugins.sample_data import make_request

__all__ = ["postgres"]

COUNT = 4000
DIGITS = "(SELECT 0 AS d UNION ALL " + " UNION ALL ".join(f"SELECT {digit}" for digit in range(1, 20)) + ")"
NUMBERS = f"(SELECT a.d * 400 + b.d * 20 + c.d AS n FROM {DIGITS} a, {DIGITS} b, {DIGITS} c WHERE a.d < 10) AS numbers"


async def read_streams(url: str, folder: Path = Path(), **options: Any) -> dict[str, list[Record]]:
    """The records of each stream, read in pages of `scan.PAGE_ROWS`."""
    source, request = SqlSource(), make_request()
    await source.initialize(make_context(SqlSource.Options(url=url, **options), roots=FolderRoots(folder)))
    streams: dict[str, list[Record]] = {}
    try:
        for plan in await source.plan(request):
            async for batch in source.collect(CollectContext(request=request, shard=plan, batch_records=1)):
                streams.setdefault(batch.stream, []).extend(batch.records)
    finally:
        await source.shutdown()
    return streams


def count_visited_rows(plan: dict[str, Any]) -> int:
    """The rows that the scans of a PostgreSQL plan have read."""
    if "Relation Name" in plan:
        return int((plan["Actual Rows"] + plan.get("Rows Removed by Filter", 0)) * plan["Actual Loops"])
    return sum(map(count_visited_rows, plan.get("Plans", ())))


def record_visited_rows(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The server's own EXPLAIN ANALYZE counts the rows of each statement on `t`. Pages have 100 rows."""
    page, visited = Postgresql.fetch_page, list[int]()

    async def explain(db: Postgresql, statement: str, parameters: Sequence[Any], *rest: Any) -> Any:
        if 'FROM "t"' in statement:
            [[text]] = (await page(db, f"EXPLAIN (ANALYZE, FORMAT JSON) {statement}", parameters)).rows
            visited.append(count_visited_rows(json.loads(text)[0]["Plan"]))
        return await page(db, statement, parameters, *rest)

    monkeypatch.setattr(Postgresql, "fetch_page", explain)
    monkeypatch.setattr(scan, "PAGE_ROWS", 100)
    return visited


@pytest.mark.parametrize(
    ("columns", "values", "index"),
    [
        ("a uuid, b int", "md5(n::text)::uuid, 0", "a"),
        ("a numeric, b int", "n, 0", "a"),
        ("a date, b int", "'2000-01-01'::date + n, 0", "a"),
        ("a extensions.citext, b int", "md5(n::text), 0", "a"),
        ("a text, b int", "md5(n::text), 0", 'a COLLATE "und-x-icu"'),
        ("a stage_domain, b int", "'paid', n", "a, b"),
        ("a int, b timestamptz", "n % 2, to_timestamp(n)", "a, b"),
        ("a int, b int", "n / 10, n", "a, b DESC"),
    ],
)
async def test_postgresql_reads_each_row_about_once(
    postgres: ScratchDatabase, columns: str, values: str, index: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    postgres.run(
        *SETUP["postgresql"],
        f"CREATE TABLE t ({columns.replace(',', ' NOT NULL,')} NOT NULL)",
        f"CREATE UNIQUE INDEX ON t ({index})",
        f"INSERT INTO t SELECT {values} FROM {NUMBERS}",
        "ANALYZE t",
    )
    visited = record_visited_rows(monkeypatch)
    assert len((await read_streams(postgres.url, table="t"))["t"]) == COUNT
    assert COUNT <= sum(visited) < 3 * COUNT


async def test_postgresql_reads_a_shard_without_statistics_about_once(
    postgres: ScratchDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    postgres.run(
        "CREATE TABLE t (id int PRIMARY KEY, note text) WITH (autovacuum_enabled = false)",
        f"INSERT INTO t SELECT n, md5(n::text) FROM {NUMBERS}",
    )
    visited, source = record_visited_rows(monkeypatch), SqlSource()
    await source.initialize(make_context(SqlSource.Options(url=postgres.url, table="t")))
    try:
        context = CollectContext(request=make_request(), shard=ShardPlan(key="0"), batch_records=1)
        batches = source.read_rows("", RowSelection(above=-1, up_to=COUNT), context)
        assert sum([len(batch.records) async for batch in batches]) == COUNT
    finally:
        await source.shutdown()
    assert COUNT <= sum(visited) < 3 * COUNT


@pytest.mark.parametrize("server", ["mysql8", "mysql9", "mariadb"])
@pytest.mark.parametrize(
    ("columns", "values", "key"),
    [
        ("a enum('new', 'paid', 'closed'), b int", "1 + n % 3, n", "a, b"),
        ("a int, b varchar(40)", "n % 2, left(sha2(n, 256), 32)", "a, b"),
        ("a int, b int", "n % 2, n", "a, b DESC"),
        ("a float, b int", "n / 3, 0", "a"),
        ("a bit(16), b int", "n, 0", "a"),
        ("a time(6), b int", "sec_to_time(n), 0", "a"),
        ("a binary(16), b int", "unhex(left(sha2(n, 256), 32)), 0", "a"),
    ],
)
@pytest.mark.campaign("*mysql[89]*")
async def test_mysql_reads_each_row_about_once(
    request: pytest.FixtureRequest,
    server: str,
    columns: str,
    values: str,
    key: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(scan, "PAGE_ROWS", 100)
    with open_session(request, server, Path()) as session:
        session.run(f"CREATE TABLE t ({columns}, PRIMARY KEY ({key}))")
        session.run(f"INSERT INTO t SELECT {values} FROM {NUMBERS}")
        session.run("ANALYZE TABLE t")

        def count_reads() -> int:
            return sum(int(count) for _, count in session.run("SHOW GLOBAL STATUS LIKE 'Handler_read%'"))

        before = count_reads()
        assert len((await read_streams(session.url, table="t"))["t"]) == COUNT
        while (reads := count_reads() - before) < COUNT:  # a session adds its counts when it has ended
            await asyncio.sleep(0.01)
        assert reads < 3 * COUNT


@pytest.mark.parametrize(
    "definition",
    [
        "(a TEXT PRIMARY KEY, b)",
        "(a TEXT, b, PRIMARY KEY (a COLLATE NOCASE))",
        "(a, b, PRIMARY KEY (a, b)) WITHOUT ROWID",
        "(a, b, PRIMARY KEY (a, b DESC)) WITHOUT ROWID",
    ],
)
async def test_sqlite_searches_the_index(
    request: pytest.FixtureRequest, tmp_path: Path, definition: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    page, steps = Sqlite.fetch_page, list[str]()

    async def explain(db: Sqlite, statement: str, parameters: Sequence[Any], *rest: Any) -> Any:
        if ">" in statement:
            steps.extend(row[3] for row in await db.fetch_rows(f"EXPLAIN QUERY PLAN {statement}", *parameters))
        return await page(db, statement, parameters, *rest)

    monkeypatch.setattr(Sqlite, "fetch_page", explain)
    monkeypatch.setattr(scan, "PAGE_ROWS", 1000)
    with open_session(request, "sqlite", tmp_path) as session:
        session.run(f"CREATE TABLE t {definition}")
        session.run(f"INSERT INTO t SELECT 'k' || n, n FROM {NUMBERS}")
        assert len((await read_streams(session.url, tmp_path, table="t"))["t"]) == COUNT
    assert {step.split()[0] for step in steps} == {"SEARCH"}


async def test_a_schema_copy_has_each_row_once(postgres: ScratchDatabase) -> None:
    postgres.run(
        "CREATE TABLE parent (id int PRIMARY KEY)",
        "CREATE TABLE child (PRIMARY KEY (id)) INHERITS (parent)",
        "CREATE TABLE whole (id int PRIMARY KEY) PARTITION BY RANGE (id)",
        "CREATE TABLE part PARTITION OF whole DEFAULT",
        "CREATE SCHEMA other",
        "CREATE TABLE other.whole (id int PRIMARY KEY) PARTITION BY RANGE (id)",
        "CREATE TABLE guest PARTITION OF other.whole DEFAULT",
        *(f"INSERT INTO {name} VALUES ({id_})" for id_, name in enumerate(["parent", "child", "whole", "guest"])),
    )
    streams = await read_streams(postgres.url, schema="public")
    assert streams == {
        "parent": [{"id": 0}],
        "child": [{"id": 1}],
        "whole": [{"id": 2}],
        "guest": [{"id": 3}],
    }


@pytest.mark.parametrize("server", ["mysql8", "mysql9", "mariadb"])
async def test_keys_that_are_longer_than_mysql_sorts_by_default(
    request: pytest.FixtureRequest, server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scan, "PAGE_ROWS", 2)
    with open_session(request, server, Path()) as session:
        session.run("CREATE TABLE t (k text COLLATE utf8mb4_bin)")
        for end in "qwertyuiop":
            session.run(f"INSERT INTO t VALUES (concat(repeat('😀', 3000), '{end}'))")
        records = (await read_streams(session.url, table="t", key="k"))["t"]
        assert [record["k"][-1] for record in records] == sorted("qwertyuiop")
        session.run("INSERT INTO t VALUES (repeat('x', 4000))")
        with pytest.raises(Permanent, match="the key k is longer than 3072 characters"):
            await read_streams(session.url, table="t", key="k")


async def test_a_system_versioned_table_belongs_to_its_schema(mariadb: str) -> None:
    base = ScratchDatabase(mariadb)
    base.run("CREATE TABLE t (id int PRIMARY KEY) WITH SYSTEM VERSIONING", "INSERT INTO t VALUES (1)")
    assert await read_streams(base.url, schema=base.name) == {"t": [{"id": 1}]}


@pytest.mark.parametrize("first", ["number", "text"])
async def test_an_sqlite_union_of_columns_with_different_affinities(
    request: pytest.FixtureRequest, tmp_path: Path, first: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scan, "PAGE_ROWS", 2)
    parts = sorted(["number", "text"], reverse=first == "text")
    query = " UNION ALL ".join(f"SELECT {part} AS k, '{part}' || number AS v FROM t" for part in parts)
    with open_session(request, "sqlite", tmp_path) as session:
        session.run("CREATE TABLE t (number INTEGER, text TEXT)")
        session.run("INSERT INTO t VALUES (1, 1), (2, 2), (9, 9), (10, 10), (11, 11), (100, 100), (20, 20)")
        records = (await read_streams(session.url, tmp_path, query=query, key="k"))["query"]
        assert sorted(record["v"] for record in records) == sorted(v for _, v in session.run(query))
