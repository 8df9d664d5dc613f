"""An ordinary night neither fails a job nor repeats its notes."""

import json
import os
import shutil
import subprocess
import uuid
from pathlib import Path

import duckdb
import openpyxl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.node.commands.copy.conftest import COMMAND, locate_state, read_error, read_result, read_tree, run_copy
from tests.node.commands.copy.sqlite_files import run_sql
from tests.support.psql import create_database, run_psql
from tests.support.source_databases import create_shop
from tests.support.waiting import HANG_TIMEOUT

pytestmark = pytest.mark.slow
INBOX = ("--set", "mode=incremental", "--set", "source.min_age=0")
DROP = ("--set", 'transform=[{"plugin": "fields", "drop": ["secret"]}]')


@pytest.mark.parametrize(
    "options",
    [(), ("--incremental", "id", "--key", "id", "--where", "id > 0", *DROP)],
)
def test_an_empty_inbox_is_no_error(options: tuple[str, ...]) -> None:
    arguments = ("in/*.csv", "copy.db", "--sink-table", "t", *INBOX, *options)
    assert "no such file" in read_error(*arguments, code=2)[1]
    Path("in").mkdir()
    for day in (1, 2):
        done = run_copy(*arguments, "--quiet")
        assert (done.returncode, done.stderr) == (0, "")
        Path(f"in/{day}.csv").write_text(f"id,secret\n{day},x\n")
        assert read_result(*arguments).warnings == []
        Path(f"in/{day}.csv").rename(f"{day}.done")
    assert "the input is empty" in read_error(*arguments, "--full-refresh", "--yes")[1]
    assert run_sql("copy.db", "SELECT id FROM t ORDER BY id") == [(1,), (2,)]


@pytest.mark.parametrize("options", [(), ("--incremental", "id"), ("--table", "Sheet", "--incremental", "id")])
def test_an_inbox_of_workbooks_may_be_empty(options: tuple[str, ...]) -> None:
    arguments = ("in/**/*.xlsx", "copy.db", *INBOX, *options)
    assert "no such file" in read_error(*arguments, code=2)[1]
    Path("in").mkdir()
    book = openpyxl.Workbook()
    for row in (["id"], [1]):
        book.worksheets[0].append(row)
    book.copy_worksheet(book.worksheets[0])
    book.save("in/a.xlsx")
    read_result(*arguments)
    Path("in/a.xlsx").unlink()
    assert read_result(*arguments).warnings == []
    book.worksheets[0]["A2"] = 2
    book.save("in/b.xlsx")
    read_result(*arguments)
    shutil.rmtree(locate_state())
    read_result(*arguments)
    assert run_sql("copy.db", "SELECT id FROM Sheet") == [(1,), (2,)]


@pytest.mark.parametrize("sink", ["lake/", "copy.duckdb"])
def test_numbers_of_another_type_keep_their_columns(sink: str) -> None:
    for day, columns in enumerate([{"a": [1], "b": [0.5]}, {"a": [2.0, None], "b": [3, 4]}]):
        pq.write_table(pa.table(columns), f"{day}.parquet")
        assert read_result("*.parquet", sink, "--sink-table", "t", *INBOX).warnings == []
    with duckdb.connect("copy.duckdb") as db:
        rows = (db.read_parquet("lake/t/*.parquet") if sink == "lake/" else db.table("t")).order("b").fetchall()
    assert str(rows) == "[(1, 0.5), (2, 3.0), (None, 4.0)]"


@pytest.mark.parametrize("options", [(), ("--incremental", "id")])
def test_a_note_appears_when_it_is_new(options: tuple[str, ...]) -> None:
    def list_notes() -> list[str]:
        done = run_copy("shop.db", "copy.db", *options)
        assert done.returncode == 0, done.stderr
        return done.stderr.partition("Copied ")[2].splitlines()[1:]

    run_sql("shop.db", "CREATE TABLE t (id integer PRIMARY KEY, n integer DEFAULT 1)")
    run_sql("shop.db", "INSERT INTO t VALUES (1, 1)")
    assert list_notes() == ["Left out: 1 default"]
    assert list_notes() == []
    shutil.rmtree(locate_state())
    assert list_notes() == []
    run_sql("shop.db", "CREATE INDEX by_n ON t (n)")
    assert list_notes() == ["Left out: 1 index, 1 default"]
    shutil.rmtree(locate_state())
    run_sql("shop.db", "ALTER TABLE t ADD m integer DEFAULT 2" if options else "CREATE TABLE u (m integer DEFAULT 2)")
    assert list_notes() == ["Left out: 1 index, 2 defaults"]


def test_a_failed_table_is_an_error_but_no_destination() -> None:
    run_sql("shop.db", 'CREATE TABLE bad AS SELECT 1 AS ""')
    run_sql("shop.db", "CREATE TABLE good AS SELECT 1 AS id")
    source = {"plugin": "sql", "path": "shop.db", "schema": "main"}
    sink = {"plugin": "sql", "path": "copy.db", "table": "{stream}"}
    Path("job.json").write_text(json.dumps({"source": source, "sink": sink}))
    assert "Copied 1 row of 1 table to table good of copy.db in" in run_copy("job.json").stderr
    printed = run_copy("job.json", "--quiet").stderr
    assert "bad failed: " in printed
    assert "good" not in printed


def test_a_task_file_finds_its_passwords(postgresql: str, monkeypatch: pytest.MonkeyPatch) -> None:
    password = uuid.uuid4().hex
    shop = create_database(postgresql, "CREATE TABLE t AS SELECT 7 AS id; GRANT SELECT ON t TO PUBLIC")
    run_psql(shop, "DO $$BEGIN CREATE ROLE locked LOGIN; EXCEPTION WHEN duplicate_object THEN NULL; END$$")
    run_psql(shop, f"ALTER ROLE locked PASSWORD '{password}'; GRANT ALL ON SCHEMA public TO PUBLIC")
    source = {"plugin": "sql", "url": shop.replace("postgres@", "locked@"), "table": "t"}
    sink = {"plugin": "sql", "url": shop.replace("postgres@", "") + "?sslmode=disable", "table": "u", "mode": "append"}
    Path("job.json").write_text(json.dumps({"source": source, "sink": sink}))
    Path("pgpass").write_text(f"*:*:*:locked:{password}\n")
    Path("pgpass").chmod(0o600)
    monkeypatch.setenv("PGPASSFILE", "pgpass")
    monkeypatch.setenv("PGUSER", "locked")
    read_result("job.json")
    assert run_psql(shop, "SELECT id FROM u") == ["7"]
    assert password not in str(read_tree(locate_state()))
    monkeypatch.setenv("PGPASSWORD", "not-this-one")
    assert "PGPASSWORD or ~/.pgpass" in read_error("job.json")[1]
    enter_passwords([*COMMAND, "job.json", "--quiet"], [password] * 2)
    assert run_psql(shop, "SELECT id FROM u") == ["7", "7"]


def enter_passwords(command: list[str], passwords: list[str]) -> None:
    keyboard, terminal = os.openpty()
    with (
        subprocess.Popen(command, stdin=terminal, stderr=terminal, start_new_session=True) as process,
        os.fdopen(keyboard, "r+b", buffering=0) as screen,
    ):
        os.close(terminal)
        for password in passwords:
            shown = b""
            while b"Password for" not in shown:
                shown += screen.read(1000)
            screen.write(f"{password}\n".encode())
        assert process.wait(HANG_TIMEOUT) == 0


@pytest.mark.parametrize("system", ["sqlite", "duckdb", "postgresql", "mariadb"])
def test_decimals_keep_their_scale_in_csv(system: str, request: pytest.FixtureRequest) -> None:
    rows = ["15.00,0.0000000100,1.500", "-899.90,0.0000000000,0.000"]
    create = "CREATE TABLE t (a decimal(12,2), b decimal(14,10), c decimal(30,3))"
    shop = create_shop(system, request, [create, *(f"INSERT INTO t VALUES ({row})" for row in rows)])
    read_result(shop, "t.parquet", "-t", "t")
    for source, *options in [(shop,), (shop, "--compute", "a = a"), ("t.parquet",)]:
        done = run_copy(source, "-", "-t", "t", "--format", "csv", *options)
        assert sorted(done.stdout.split()[1:]) == sorted(rows), (source, options, done.stderr)
