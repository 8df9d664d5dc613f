"""DuckDB as sink and source. DuckDB's own SELECT is the oracle."""

import asyncio
import contextlib
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import duckdb
import pyarrow as pa
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from collect_node.plugin import Columns, Field, Permanent, Retryable, Schema, build_schema
from collect_node.plugin.testing import FolderRoots, SinkTarget, check_failure, check_sink, check_source, make_context
from node.spec import addresses
from plugins.duckdb import session as duckdb_session
from plugins.duckdb import types as duckdb_types
from plugins.duckdb.file import open_shared_file
from plugins.sql.reading.source import SqlSource
from plugins.sql.writing.sink import SqlSink
from plugins.sql.writing.writer import MIN_PLAIN_INSERT_ROWS
from tests.node.features.diff.routes import Route, summarize
from tests.plugins.databases import query_file
from tests.plugins.generated_types import TYPES, generate_values
from tests.plugins.sql.writing.loader import Loader, to_columns
from tests.plugins.sql.writing.warehouse import Warehouse
from tests.support.duckdb_locks import open_as_analyst

pytestmark = [pytest.mark.core, pytest.mark.slow]


@pytest.fixture
def db(tmp_path: Path) -> Loader:
    return Loader(Warehouse(tmp_path, "duckdb"))


@pytest.mark.parametrize("mode", ["append", "replace", "upsert"])
@pytest.mark.campaign("append")
async def test_the_sink_keeps_the_contract(tmp_path: Path, mode: str) -> None:
    def create_target(name: str) -> SinkTarget:
        def read_rows() -> list[dict[str, Any]]:
            file = tmp_path / f"{name}.duckdb"
            exists = query_file(file, "FROM duckdb_tables() WHERE table_name = 't'")
            return [row for (row,) in query_file(file, "SELECT t FROM s.t")] if exists else []

        options, key = SqlSink.Options(path=f"{name}.duckdb", schema="s", table="t"), ["id"] * (mode == "upsert")
        return SinkTarget(options=options, stored=read_rows, roots=FolderRoots(tmp_path), mode=mode, key=key)

    await check_sink(SqlSink, create_target, seeds=1)


@pytest.mark.parametrize("key", ["(id)", "(name)", "(day, id)", ""])
async def test_the_source_keeps_the_contract(tmp_path: Path, key: str) -> None:
    query_file(
        tmp_path / "a.duckdb",
        f"CREATE TABLE t (id int, name text COLLATE NOCASE, day date{key and ', PRIMARY KEY '}{key}); INSERT INTO t "
        "SELECT n, chr(65 + n % 2 * 32) || n // 2, DATE '2024-01-01' + n%2 FROM (SELECT range::int n FROM range(4))",
    )
    expected = [
        row for (row,) in query_file(tmp_path / "a.duckdb", "SELECT {id: id, name: name, day: day::text} FROM t")
    ]
    options = SqlSource.Options(path="a.duckdb", table="t")
    await check_source(SqlSource, options, roots=FolderRoots(tmp_path), expected=expected, sizes=(1, 1000))


@settings(max_examples=8, deadline=None, suppress_health_check=list(HealthCheck))
@given(data=st.data(), columnar=st.booleans())
def test_generated_values_arrive_exactly(tmp_path_factory: pytest.TempPathFactory, data: Any, columnar: bool) -> None:
    folder, kinds = tmp_path_factory.mktemp("types"), data.draw(st.lists(TYPES, min_size=6, max_size=6))
    fields = [Field(f"c{at}", kind) for at, kind in enumerate(kinds)]
    rows = [{"id": n} | {at.name: data.draw(generate_values(at.type)) for at in fields} for n in range(3)]
    schema = Schema((*build_schema(id="int64").fields, *fields))
    db, columns = Loader(Warehouse(folder, "duckdb")), to_columns(rows, schema)
    assert asyncio.run(db.load(columns if columnar else rows, schema, "upsert")) == []
    with duckdb.connect(folder / "a.db") as oracle:
        for field in fields:
            if str(duckdb_types.choose_column(field).type).count("struct<") != str(field.type).count("struct<"):
                continue  # DuckDB cannot have such members, so the struct is JSON
            if "duration" not in str(field.type) and "decimal256" not in str(columns.table[field.name].type):
                oracle.register("given", columns.table.select(["id", field.name]))
                same = f"t.{field.name} IS NOT DISTINCT FROM given.{field.name}"
                assert oracle.sql(f"SELECT count(*) FROM t JOIN given USING (id) WHERE {same}").fetchall() == [(3,)]


@pytest.mark.parametrize(("copies", "key"), [(11, ""), (11, "ALTER TABLE t ADD PRIMARY KEY (id)")])
@pytest.mark.campaign("11-")
async def test_all_of_duckdbs_types_survive_a_copy(tmp_path: Path, copies: int, key: str) -> None:
    """DuckDB's own table of extreme values. From 32 rows on, they travel as columns."""
    extremes = f"SELECT row_number() OVER () AS id, COLUMNS(* EXCLUDE (range)) FROM test_all_types(), range({copies})"
    query_file(tmp_path / "a.duckdb", f"CREATE TABLE t AS {extremes}; {key}")
    source, sink = ({"plugin": "sql", "path": f"{name}.duckdb", "table": "t"} for name in "ab")
    await (route := Route(tmp_path, source, sink, ["id"])).copy()
    assert (route.refused, summarize(await route.compare())) == ([], set())
    for name, declared, *_ in query_file(tmp_path / "a.duckdb", "DESCRIBE t"):
        select = f'SELECT "{name}"::text FROM t ORDER BY id'
        original, copied = (query_file(tmp_path / f"{at}.duckdb", select) for at in "ab")
        assert copied == original, declared


async def test_nested_types_stay_nested_and_widen(db: Loader) -> None:
    await db.load([{"id": 1, "v": [{"a": 1}]}], build_schema(("id",), id="int8", v="list<struct<a: int8>>"), "upsert")
    schema = build_schema(("id",), id="int64", v="list<struct<a: int32, b: map<text, date>>>", n="text")
    await db.load([{"id": 2**40, "v": [{"a": 999, "b": {"k": "2024-01-31"}}], "n": "x"}], schema, "upsert")
    assert db.read_columns() == {"id": "BIGINT!*", "v": "STRUCT(a INTEGER, b MAP(VARCHAR, DATE))[]", "n": "VARCHAR"}
    assert db.run_sql("SELECT v[1].a, v[1].b['k']::text FROM t") == [(1, None), (999, "2024-01-31")]


@pytest.mark.parametrize("mode", ["append", "upsert"])
async def test_large_integers_and_fractions_share_a_column_of_text(db: Loader, mode: str) -> None:
    for number, value in enumerate((2**53 + 1, 0.5)):
        assert await db.load([{"id": number, "n": value}], Schema(), mode) == []
    assert db.run_sql("SELECT n FROM t") == [("0.5",), (str(2**53 + 1),)]


async def test_the_last_row_of_a_key_wins(db: Loader) -> None:
    rows = Columns(pa.table({"id": [n % 10 for n in range(5000)], "v": range(5000)}))
    await db.load(rows, build_schema(id="int64", v="int64"), "upsert")
    assert db.run_sql("FROM t") == [(n, 4990 + n) for n in range(10)]


@pytest.mark.parametrize("keys", [MIN_PLAIN_INSERT_ROWS, 100])
@pytest.mark.parametrize("stored_key", [-1, 7])
async def test_a_large_first_upsert_keeps_the_last_row_of_each_key(db: Loader, keys: int, stored_key: int) -> None:
    db.run_sql(f"CREATE TABLE t (id bigint PRIMARY KEY, v bigint); INSERT INTO t VALUES ({stored_key}, -1)")
    rows = [{"id": n % keys, "v": n} for n in range(MIN_PLAIN_INSERT_ROWS)]
    assert not await db.load(Columns(pa.Table.from_pylist(rows)), build_schema(id="int64", v="int64"), "upsert")
    expected = {stored_key: -1} | {row["id"]: row["v"] for row in rows}
    assert sorted(db.run_sql("FROM t")) == sorted(expected.items())


async def test_refused_rows_become_dead_letters(db: Loader) -> None:
    db.run_sql("CREATE TABLE t (id int PRIMARY KEY, v int CHECK (v % 7 <> 0))")
    for mode, ids in (("append", range(30)), ("upsert", range(30, 60))):
        letters = await db.load([{"id": n, "v": n} for n in ids], Schema(), mode)
        assert sorted(row["id"] for row in letters) == [n for n in ids if not n % 7]
    assert sorted(db.run_sql("SELECT id FROM t")) == [(n,) for n in range(60) if n % 7]


async def test_a_writer_waits_for_an_analyst(db: Loader, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(duckdb_session, "ALERT_AFTER", 0)
    idle = await db.open_sink(mode="append")
    db.run_sql("SELECT 1")  # waits until the idle sink has let go of the file
    with open_as_analyst(tmp_path / "a.db") as pid:
        with monkeypatch.context() as patch:
            patch.setattr(duckdb_session, "BUSY_TIMEOUT", 0)
            with pytest.raises(Retryable, match=f"waiting for a.db: .*PID {pid}"):
                await db.load([{"id": 1}], Schema(), "append")
        db.told.clear()
        loading = asyncio.create_task(db.load([{"id": 2}], Schema(), "append"))
        while not db.told:
            await asyncio.sleep(0.01)
        assert f"PID {pid}" in db.told[0]
    await loading
    assert f"resolved: {db.told[0]}" in db.told
    await idle.shutdown()
    assert db.run_sql("FROM t") == [(2,)]


async def test_a_writer_waits_quietly_for_another_task(
    db: Loader, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(duckdb_session, "ALERT_AFTER", -1)
    monkeypatch.setattr(duckdb_session, "BUSY_TIMEOUT", 0)
    with contextlib.closing(open_shared_file(tmp_path / "a.db")) as file:
        file.acquire(writes=True)
        try:
            with pytest.raises(Retryable, match="it is the turn of another task"):
                await db.load([{"id": 1}], Schema(), "append")
        finally:
            file.release()
    assert not db.told


WORKER = """
import os, sys

def main():
    import duckdb

    with duckdb.connect("a.db"):
        print(os.getpid(), flush=True)
        sys.stdin.read()

if __name__ == "__main__":
    os.wait() if os.fork() else main()
"""


@pytest.mark.parametrize("is_fork", [False, True])
async def test_nobody_is_told_to_close_a_worker(
    db: Loader, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_fork: bool
) -> None:
    monkeypatch.setattr(duckdb_session, "ALERT_AFTER", -1)
    monkeypatch.setattr(duckdb_session, "BUSY_TIMEOUT", 0)
    (tmp_path / "worker.py").write_text(WORKER)
    arguments = ["worker.py"] if is_fork else ["-m", "collect_node.launcher", "worker"]
    process = await asyncio.create_subprocess_exec(
        sys.executable, *arguments, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    assert process.stdin is not None
    assert process.stdout is not None
    if is_fork:  # this process stands for another fork of the same command
        monkeypatch.setattr(os, "getppid", lambda: process.pid)
    try:
        pid = int(await process.stdout.readline())
        with pytest.raises(Retryable, match=rf"it is the turn of another worker \(PID {pid}\)"):
            await db.load([{"id": 1}], Schema(), "append")
    finally:
        process.stdin.close()
        await process.wait()
    assert not db.told


ESCAPES = [
    "SELECT * FROM read_text('{secret}')",
    "SELECT * FROM '{secret}'",
    "SELECT * FROM glob('{secret}')",
    "SELECT * FROM read_csv('http://127.0.0.1:9/a.csv')",
    "SELECT * FROM sqlite_scan('{secret}', 't')",
    "SELECT * FROM query('FROM read_text(''{secret}'')')",
    "SELECT * FROM hidden",
    "SELECT * FROM values_of_python",
    "SELECT * FROM arrow_scan(1, 1, 1)",
]
STATEMENTS = [
    "COPY t TO '{secret}'",
    "ATTACH '{secret}.duckdb'",
    "EXPORT DATABASE '{secret}.export'",
    "INSTALL httpfs",
    "LOAD '{secret}'",
    "SET enable_external_access = true",
    "RESET lock_configuration",
    "CALL enable_logging(storage = 'file', storage_path = '{secret}.log')",
]


async def test_sql_reaches_nothing_but_the_file(tmp_path: Path) -> None:
    (root := tmp_path / "root").mkdir()
    (secret := tmp_path / "secret.csv").write_text("a\n1\n")
    query_file(root / "a.duckdb", f"CREATE TABLE t AS SELECT 1 AS a; CREATE VIEW hidden AS FROM '{secret}'")
    for query in (*ESCAPES, "SELECT 1) AS a; DROP TABLE t; SELECT * FROM (SELECT 1"):
        options = SqlSource.Options(path="a.duckdb", query=query.format(secret=secret))
        assert isinstance(await check_failure(SqlSource, options, roots=FolderRoots(root)), Permanent), query
    sink = SqlSink()
    await sink.initialize(make_context(SqlSink.Options(path="a.duckdb", table="t"), roots=FolderRoots(root)))
    for script in (*ESCAPES[:1], *STATEMENTS, "BEGIN; DELETE FROM t"):
        with pytest.raises(Permanent):
            await sink.execute_sql(script.format(secret=secret), 60)
    await sink.execute_sql("INSERT INTO t VALUES (2); INSERT INTO t VALUES (3)", 60)
    assert query_file(root / "a.duckdb", "FROM t") == [(1,), (2,), (3,)]
    (root / "a.duckdb.wal").symlink_to(secret)
    with pytest.raises(Permanent, match="is a link"):
        await sink.execute_sql("SELECT 1", 60)
    assert (sorted(os.listdir(tmp_path)), secret.read_text()) == (["root", "secret.csv"], "a\n1\n")  # noqa: PTH208


async def test_another_kind_of_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "a.duckdb").write_text("a,b\n" * 9999)
    error = await check_failure(SqlSource, SqlSource.Options(path="a.duckdb", table="t"), roots=FolderRoots(tmp_path))
    assert (error.code, "not a valid DuckDB" in str(error)) == ("unusable", True)


def test_the_suffix_or_the_scheme_chooses_duckdb() -> None:
    for address in ("shop.duckdb", "duckdb:shop.duckdb", "duckdb:shop.db", "duckdb:///shop"):
        options = {name: value for name, value in addresses.build_sink(address).items() if name != "plugin"}
        assert SqlSink.Options(**options, table="t").parsed_url.dialect.schemes == ("duckdb",)


def test_sql_cannot_read_the_proxy_of_the_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HTTP_PROXY", "http://user:swordfish@proxy")
    file = open_shared_file(tmp_path / "a.duckdb")
    settings = file.acquire(writes=True).execute("SELECT value FROM duckdb_settings()").fetchall()
    file.release()
    file.close()
    assert "swordfish" not in str(settings)


@pytest.mark.parametrize(("before", "version"), [("nothing", "v1.0.0+"), ("log", "v1.0.0+"), ("file", "v2.0.0+")])
def test_only_a_new_file_gets_the_old_storage_format(tmp_path: Path, before: str, version: str) -> None:
    path = tmp_path / "a.duckdb"
    if before == "log":
        Path(f"{path}.wal").touch()
    elif before == "file":
        duckdb.connect(path, config={"storage_compatibility_version": "v2.0.0"}).close()
    with contextlib.closing(open_shared_file(path)) as file:
        db = file.acquire(writes=True)
        try:
            db.execute("CREATE TABLE t AS SELECT 1")
        finally:
            file.release()
    assert query_file(path, "SELECT tags.storage_version FROM duckdb_databases() WHERE path NOT NULL") == [(version,)]
