"""The statements of a SQL step, on real databases."""

import asyncio
from pathlib import Path

import pytest

from collect_node.plugin import CollectError, Permanent
from collect_node.plugin.testing import make_context
from node.execution.host.roots import FolderRoots
from plugins.sql.writing.sink import SqlSink, SqlSinkOptions
from tests.plugins.databases import SERVERS, open_session


async def execute_script(folder: Path, url: str, script: str) -> None:
    sink = SqlSink()
    await sink.initialize(make_context(SqlSinkOptions(url=url, table="t"), roots=FolderRoots({"default": folder})))
    await sink.execute_sql(script, 60)


@pytest.mark.parametrize("server", [*SERVERS, "sqlite"])
async def test_all_statements_run_or_the_step_fails(
    request: pytest.FixtureRequest, tmp_path: Path, server: str
) -> None:
    with open_session(request, server, tmp_path) as (url, run):
        script = """-- a comment; with a semicolon
            CREATE TABLE t (a varchar(20)); SELECT 1; INSERT INTO t VALUES ('50%s; ? $1');
            CREATE VIEW v AS SELECT a FROM t;
        """
        await execute_script(tmp_path, url, script)
        with pytest.raises(Permanent, match="missing"):
            await execute_script(tmp_path, url, "BEGIN; DELETE FROM t; SELECT 1; SELECT * FROM missing; COMMIT")
        with pytest.raises(Permanent, match="add COMMIT"):
            await execute_script(tmp_path, url, "BEGIN; DELETE FROM t; SELECT 1")
        await execute_script(tmp_path, url, "OPTIMIZE TABLE t; -- done" if server == "mariadb" else "VACUUM")
        assert [row[0] for row in run("SELECT a FROM v")] == ["50%s; ? $1"]


@pytest.mark.costly
@pytest.mark.parametrize("server", [*SERVERS, "sqlite"])
async def test_an_interrupted_statement_ends(request: pytest.FixtureRequest, tmp_path: Path, server: str) -> None:
    endless = {
        "sqlite": "WITH RECURSIVE n(a) AS (SELECT 1 UNION ALL SELECT a FROM n) SELECT count(*) FROM n",
        "mariadb": "SELECT sleep(1000)",
        "postgresql": "SELECT pg_sleep(1000)",
    }[server]
    with open_session(request, server, tmp_path) as (url, run):
        run("CREATE TABLE t (a int)")
        run("INSERT INTO t VALUES (1)")
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.5):
                await execute_script(tmp_path, url, f"BEGIN; UPDATE t SET a = 5; {endless}; COMMIT")
        await execute_script(tmp_path, url, "UPDATE t SET a = a + 1")
        assert [row[0] for row in run("SELECT a FROM t")] == [2]


@pytest.mark.parametrize(
    "script",
    [
        "ATTACH '{other}' AS other",
        "ATTACH '' || '{other}' AS other",
        "VACUUM INTO '{other}'",
        "VACUUM INTO '' || '{other}'",
        "SELECT load_extension('{other}')",
        "PRAGMA Temp_Store_Directory = '{other.parent}'",
        "PRAGMA main.writable_schema = 1",
    ],
)
async def test_sqlite_stays_within_its_file(tmp_path: Path, script: str) -> None:
    with pytest.raises(CollectError, match="authoriz"):
        await execute_script(tmp_path, "sqlite:own.db", script.format(other=tmp_path / "other.db"))
    assert not (tmp_path / "other.db").exists()
