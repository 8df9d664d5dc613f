import asyncio
import contextlib
import sqlite3
from pathlib import Path
from typing import Any

import pytest

from collect_node.plugin import CollectContext, Permanent, Range
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.shared.options.decoding import OptionErrors, decode_options
from plugins.sql.reading import scan
from plugins.sql.reading.source import SqlSource
from tests.plugins.sample_data import collect_run, make_request
from tests.support.waiting import HANG_TIMEOUT


def create_database_file(folder: Path, *statements: str) -> None:
    with contextlib.closing(sqlite3.connect(folder / "x.db")) as db, db:
        for statement in statements:
            db.execute(statement)
    db.close()


async def read_rows(folder: Path, hints: dict[str, Any] | None = None, **options: Any) -> list[dict[str, Any]]:
    chosen = SqlSource.Options(path="x.db", **options)
    _, records, _ = await collect_run(SqlSource, chosen, folder, make_request(hints=hints or {}))
    return records


async def test_values_are_json(tmp_path: Path) -> None:
    create_database_file(
        tmp_path,
        "CREATE TABLE t (id INTEGER PRIMARY KEY, v)",
        "INSERT INTO t VALUES (1, x'00ff'), (2, 9e999), (3, 1.5), (4, NULL), (5, 'é'), (6, 9007199254740993)",
    )
    read_records = await read_rows(tmp_path, table="t")
    assert [record["v"] for record in read_records] == ["AP8=", "inf", 1.5, None, "é", 9007199254740993]


async def test_text_that_is_not_utf8_is_set_aside(tmp_path: Path) -> None:
    create_database_file(
        tmp_path,
        "CREATE TABLE t (id INTEGER PRIMARY KEY, v TEXT)",
        "INSERT INTO t VALUES (1, 'a'), (2, CAST(x'ff41' AS TEXT)), (3, '\u00e9')",
    )
    chosen = SqlSource.Options(path="x.db", table="t")
    _, records, rejected = await collect_run(SqlSource, chosen, tmp_path, make_request())
    assert records == [{"id": 1, "v": "a"}, {"id": 3, "v": "\u00e9"}]
    assert [(letter.raw, letter.code) for letter in rejected] == [({"id": 2, "v": "\ufffdA"}, "encoding")]


async def test_the_rowid_orders_rows_whose_primary_key_is_null(tmp_path: Path) -> None:
    create_database_file(
        tmp_path,
        "CREATE TABLE t (k TEXT PRIMARY KEY, v)",
        "INSERT INTO t VALUES (NULL, 1), (NULL, 2), ('a', 3)",
    )
    assert [record["v"] for record in await read_rows(tmp_path, table="t", key="rowid")] == [1, 2, 3]


async def test_keys_of_every_storage_class(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each page ends at another kind of value, including text that is not UTF-8."""
    monkeypatch.setattr(scan, "PAGE_ROWS", 1)
    keys = [
        "NULL",
        "NULL",
        "1.5",
        "9e999",
        "'inf'",
        "CAST(x'ff41' AS TEXT)",
        "CAST(x'ff42' AS TEXT)",
        "x'00'",
        "x'01'",
    ]
    values = ", ".join(f"({key}, {number})" for number, key in enumerate(keys))
    create_database_file(tmp_path, "CREATE TABLE t (k PRIMARY KEY, v)", f"INSERT INTO t VALUES {values}")
    source, request = SqlSource(), make_request()
    options = SqlSource.Options(path="x.db", table="t")
    await source.initialize(make_context(options, roots=FolderRoots(tmp_path)))
    [plan] = await source.plan(request)
    batches = [batch async for batch in source.collect(CollectContext(request=request, shard=plan, batch_records=1))]
    await source.shutdown()
    assert [record["v"] for batch in batches for record in batch.records] == [0, 1, 2, 3, 4, 7, 8]
    assert [letter.raw["v"] for batch in batches for letter in batch.rejected] == [5, 6]


async def test_a_query_may_end_in_a_comment(tmp_path: Path) -> None:
    create_database_file(tmp_path, "CREATE TABLE t (k INTEGER PRIMARY KEY)", "INSERT INTO t VALUES (1)")
    assert await read_rows(tmp_path, query="SELECT k FROM t -- all", key="k") == [{"k": 1}]


@pytest.mark.parametrize("shards", [1, 3, 50])
async def test_shards_by_key_range_cover_negative_and_sparse_keys(tmp_path: Path, shards: int) -> None:
    keys = [-1000, -3, -2, 0, 1, 2, 500, 10**12]
    create_database_file(
        tmp_path,
        "CREATE TABLE t (k INTEGER PRIMARY KEY)",
        f"INSERT INTO t VALUES ({'),('.join(map(str, keys))})",
    )
    read_records = await read_rows(tmp_path, {"shards": shards}, table="t")
    assert [record["k"] for record in read_records] == keys


async def test_a_shard_says_where_its_keys_begin_so_that_its_progress_is_known(tmp_path: Path) -> None:
    create_database_file(tmp_path, "CREATE TABLE t (k INTEGER PRIMARY KEY)", "INSERT INTO t VALUES (1001), (1100)")
    plans, records, _ = await collect_run(
        SqlSource, SqlSource.Options(path="x.db", table="t"), tmp_path, make_request()
    )
    assert [(plan.start, plan.end) for plan in plans] == [(1000, 1100)]
    assert len(records) == 2


async def test_names_are_quoted_and_checked(tmp_path: Path) -> None:
    name = 'we"ird; --'
    quoted = '"' + name.replace('"', '""') + '"'
    create_database_file(
        tmp_path, f"CREATE TABLE {quoted} ({quoted} TEXT)", f"INSERT INTO {quoted} VALUES ('a'), ('b')"
    )
    assert await read_rows(tmp_path, table=name, key=name) == [{name: "a"}, {name: "b"}]
    with pytest.raises(Permanent, match="has no table 'werid; --'; did you mean"):
        await read_rows(tmp_path, table="werid; --")
    with pytest.raises(Permanent, match="has no field 'x'"):
        await read_rows(tmp_path, table=name, key="x")


@pytest.mark.parametrize(
    ("options", "part"),
    [
        ({"query": "DELETE FROM t", "key": "k"}, "syntax error"),
        ({"query": "SELECT 1 AS k; DROP TABLE t", "key": "k"}, "syntax error"),
    ],
)
async def test_errors_name_the_problem(tmp_path: Path, options: dict[str, Any], part: str) -> None:
    create_database_file(
        tmp_path,
        "CREATE TABLE t (k)",
        "INSERT INTO t VALUES (1)",
        "CREATE VIEW v AS SELECT * FROM t",
    )
    with pytest.raises(Permanent, match=part):
        await read_rows(tmp_path, **options)
    assert await read_rows(tmp_path, table="t") == [{"k": 1}]


@pytest.mark.parametrize("call", ["fts3_tokenizer('simple')", "load_extension('x')"])
async def test_a_query_cannot_load_code(tmp_path: Path, call: str) -> None:
    create_database_file(tmp_path)
    with pytest.raises(Permanent, match=r"not authorized|prohibited"):
        await read_rows(tmp_path, query=f"SELECT 1 AS k, {call} AS v", key="k")


ENDLESS = "WITH RECURSIVE n(k) AS (SELECT 1 UNION ALL SELECT k + 1 FROM n) SELECT max(k) AS k FROM n"


async def test_a_query_has_a_time_limit(tmp_path: Path) -> None:
    create_database_file(tmp_path)
    with pytest.raises(Permanent, match=r"interrupted after 0.2 s; raise timeout"):
        await read_rows(tmp_path, query=ENDLESS, key="k", timeout=0.2)


async def test_a_cancelled_query_ends(tmp_path: Path) -> None:
    create_database_file(tmp_path)
    source = SqlSource()
    options = SqlSource.Options(path="x.db", query=ENDLESS, key="k")
    await source.initialize(make_context(options, roots=FolderRoots(tmp_path)))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(source.plan(make_request()), 0.5)
    await asyncio.wait_for(source.shutdown(), HANG_TIMEOUT)


async def test_a_missing_file_is_not_made(tmp_path: Path) -> None:
    with pytest.raises(Permanent, match="no such file"):
        await read_rows(tmp_path, table="t")
    assert not (tmp_path / "x.db").exists()


async def test_a_missing_range_field_is_an_error(tmp_path: Path) -> None:
    create_database_file(tmp_path, "CREATE TABLE t (k)")
    request = make_request(mode="range", range=Range(field="z", from_=1, to=5))
    with pytest.raises(Permanent, match="has no field 'z'"):
        await collect_run(SqlSource, SqlSource.Options(path="x.db", table="t"), tmp_path, request)


@pytest.mark.parametrize("options", [{"schema": "*"}, {"table": "a", "query": "b", "key": "c"}])
def test_invalid_options_are_refused(options: dict[str, str]) -> None:
    with pytest.raises(OptionErrors):
        decode_options(SqlSource.Options, {"path": "x", **options})


async def test_an_oversized_row_is_refused(tmp_path: Path) -> None:
    """One value of a gigabyte, which a query can make of nothing, took a worker 7.6 GB."""
    create_database_file(tmp_path, "CREATE TABLE t (id INTEGER PRIMARY KEY)", "INSERT INTO t VALUES (1)")
    for value in ("zeroblob(1000000000)", "randomblob(900000000)", "hex(zeroblob(60000000))"):
        with pytest.raises(Permanent, match="a row is longer than 67108864 bytes"):
            await read_rows(tmp_path, query=f"SELECT id, {value} AS v FROM t", key="id")


@pytest.mark.costly
async def test_pages_of_large_rows_have_fewer_rows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scan, "MAX_PAGE_BYTES", 10_000)
    wide = "SELECT value AS k, CASE WHEN value % 7 THEN 'x' ELSE hex(zeroblob(2000)) END AS v FROM generate"
    create_database_file(
        tmp_path,
        "CREATE VIEW generate AS WITH RECURSIVE n(value) AS"
        " (SELECT 1 UNION ALL SELECT value + 1 FROM n WHERE value < 300) SELECT value FROM n",
    )
    read_records = await read_rows(tmp_path, query=wide, key="k")
    assert [record["k"] for record in read_records] == list(range(1, 301))
    monkeypatch.setattr(scan, "MAX_TIED_PAGES", 2)
    with pytest.raises(Permanent, match="the rows of one key are larger than 20000 bytes; choose another key"):
        await read_rows(tmp_path, query=wide.replace("value AS k", "value / 100 AS k"), key="k")
