"""`collect copy` and `collect diff` with lake tables, judged by deltalake, pyiceberg, SQLite and psql."""

import contextlib
import sqlite3
import subprocess
from pathlib import Path

import pyarrow as pa
import pytest
from deltalake import DeltaTable

from tests.node.cli.copy.conftest import COMMAND, run_copy
from tests.node.cli.copy.test_follow import follow_source, wait_for
from tests.node.cli.copy.test_servers import create_database, run_psql
from tests.plugins.lakes.formats import FORMATS, read_delta

SHOP = """
    CREATE TABLE notes (id int PRIMARY KEY, n numeric, body text, at timestamptz DEFAULT now(), tag uuid, extra jsonb);
    ALTER TABLE notes ALTER body SET STORAGE EXTERNAL;
    INSERT INTO notes SELECT n, n / 3.0, repeat(n::text, 9000), now(), gen_random_uuid(), '{"a": [1]}'
    FROM generate_series(1, 9) n;
    CREATE TABLE tags (id int PRIMARY KEY); INSERT INTO tags VALUES (1); CREATE TABLE nothing (id int PRIMARY KEY)
"""
CHANGES = """
    UPDATE notes SET n = 0 WHERE id = 1; UPDATE notes SET id = 20 WHERE id = 2; DELETE FROM notes WHERE id = 3;
    TRUNCATE tags; INSERT INTO tags VALUES (2), (3); DELETE FROM tags WHERE id = 3; UPDATE tags SET id = 2
"""


def run_diff(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*COMMAND[:-1], "diff", *arguments], capture_output=True, text=True, check=False)


@pytest.mark.slow
def test_a_file_goes_into_a_table_and_back() -> None:
    Path("a.csv").write_text(text := "id,name\n1,a\n2,b\n")
    for arguments in (("a.csv", "delta:table"), ("a.csv", "table/"), ("table", "b.csv")):
        assert (result := run_copy(*arguments)).returncode == 0, result.stderr
    assert Path("b.csv").read_text() == text
    assert run_diff("a.csv", "table").returncode == 0
    DeltaTable("table").update({"name": "'x'"}, predicate="id = 1")
    assert run_diff("a.csv", "table").returncode == 1
    assert "--yes" in run_copy("b.csv", "table").stderr
    assert (result := run_copy("b.csv", "table", "--yes")).returncode == 0, result.stderr
    assert sorted(read_delta(Path(), "table")["name"].to_pylist()) == ["a", "b"]


@pytest.mark.slow
@pytest.mark.parametrize("lake_format", ["delta", "iceberg"])
def test_plain_files_are_not_written_into_a_table(lake_format: str) -> None:
    Path("a.csv").write_text("id,name\n1,a\n")
    assert (result := run_copy("a.csv", f"{lake_format}:lake/a")).returncode == 0, result.stderr
    before = set(Path("lake").rglob("*"))
    result = run_copy("a.csv", "lake/", "--yes")
    assert result.returncode != 0
    assert f"use the sink {lake_format}" in result.stderr
    assert set(Path("lake").rglob("*")) == before


@pytest.mark.slow
@pytest.mark.parametrize("lake_format", FORMATS)
def test_several_tables_go_into_a_folder_and_back(lake_format: str) -> None:
    odd, lake = "Order Details/é.%20", f"{lake_format}:lake"
    with contextlib.closing(sqlite3.connect("in.db")) as db:
        db.executescript(f'CREATE TABLE a (id INT); CREATE TABLE "{odd}" (id INT); INSERT INTO "{odd}" VALUES (7)')
    for arguments in (("in.db", lake), (lake, "out.db")):
        assert (result := run_copy(*arguments)).returncode == 0, result.stderr
    [folder] = Path("lake").glob("Order*")
    assert FORMATS[lake_format].read(Path.cwd(), str(folder)).to_pylist() == [{"id": 7}]
    with contextlib.closing(sqlite3.connect("out.db")) as db:
        assert db.execute(f'SELECT id FROM a UNION ALL SELECT id FROM "{odd}"').fetchall() == [(7,)]
    assert run_copy(lake, "-", "--table", odd).stdout == run_copy(str(folder), "-").stdout == '{"id":7}\n'
    [other] = FORMATS.keys() - {lake_format}
    assert f"is a table of the format {lake_format}" in run_copy("in.db", f"{other}:lake/a").stderr


@pytest.mark.parametrize("lake_format", FORMATS)
def test_a_database_is_copied_and_mirrored(postgresql_logical: str, lake_format: str) -> None:
    shop = create_database(postgresql_logical, SHOP)

    def read_table(name: str) -> pa.Table:
        return FORMATS[lake_format].read(Path.cwd(), name)

    def is_equal(lake: str) -> bool:
        notes = read_table(f"{lake}/notes").to_pylist()
        rows = [f"{row['id']}|{row['n']}|{row['body']}" for row in sorted(notes, key=lambda row: row["id"])]
        tags = [str(row["id"]) for row in read_table(f"{lake}/tags").to_pylist()]
        return rows + tags == run_psql(shop, "SELECT id, n, body FROM notes ORDER BY id; SELECT * FROM tags")

    assert (result := run_copy(shop, f"{lake_format}:copy")).returncode == 0, result.stderr
    assert is_equal("copy")
    assert read_table("copy/nothing").column_names == ["id"]
    assert (result := run_diff(shop, f"{lake_format}:copy")).returncode == 0, result.stdout + result.stderr
    with follow_source(shop, f"{lake_format}:mirror"):
        wait_for(lambda: is_equal("mirror"))
        run_psql(shop, CHANGES)
        wait_for(lambda: read_table("mirror/nothing").column_names == ["id"])
        wait_for(lambda: is_equal("mirror"))
        run_psql(shop, "ALTER TABLE notes DROP tag, ADD more int DEFAULT 1")
        wait_for(lambda: read_table("mirror/notes").column_names[-3:] == ["at", "extra", "more"])
    assert is_equal("mirror")
    assert (result := run_diff(shop, f"{lake_format}:mirror")).returncode == 0, result.stdout + result.stderr
