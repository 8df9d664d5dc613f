"""`collect copy` and `collect diff` with lake tables, judged by deltalake, pyiceberg, SQLite and psql."""

import contextlib
import re
import sqlite3
import subprocess
from collections.abc import Callable
from pathlib import Path

import pyarrow as pa
import pytest
from deltalake import DeltaTable

from collect_node import Client
from node.commands.cli.tasks.show import format_task
from tests.node.commands.copy.conftest import COMMAND, run_copy
from tests.node.running import RunningNode, wait_until_ready
from tests.plugins.lakes.formats import FORMATS, read_delta
from tests.support.following import LOG, follow_source, wait_for
from tests.support.psql import create_database, run_psql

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
@pytest.mark.campaign
def test_a_file_goes_into_a_table_and_back() -> None:
    Path("a.csv").write_text(text := "id,name\n1,a\n2,b\n")
    for arguments in (("a.csv", "delta:table"), ("a.csv", "table/"), ("table", "b.csv")):
        assert (result := run_copy(*arguments)).returncode == 0, result.stderr
    assert Path("b.csv").read_text() == text
    assert run_diff("a.csv", "table").returncode == 0
    DeltaTable("table").update({"name": "'x'"}, predicate="id = 1")
    assert run_diff("a.csv", "table").returncode == 1
    assert "--write-mode replace" in run_copy("b.csv", "table").stderr
    assert (result := run_copy("b.csv", "table", "--write-mode", "replace")).returncode == 0, result.stderr
    assert sorted(read_delta(Path(), "table")["name"].to_pylist()) == ["a", "b"]


@pytest.mark.slow
@pytest.mark.parametrize("lake_format", ["delta", "iceberg"])
def test_plain_files_are_not_written_into_a_table(lake_format: str) -> None:
    Path("a.csv").write_text("id,name\n1,a\n")
    assert (result := run_copy("a.csv", f"{lake_format}:lake/a")).returncode == 0, result.stderr
    before = set(Path("lake").rglob("*"))
    result = run_copy("a.csv", "lake/", "--yes")
    assert result.returncode != 0
    assert f"write {lake_format}: before the path" in result.stderr
    assert set(Path("lake").rglob("*")) == before


@pytest.mark.slow
@pytest.mark.parametrize("lake_format", FORMATS)
@pytest.mark.campaign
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
@pytest.mark.campaign("iceberg")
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


LARGE_TABLE = """
    CREATE TABLE t (id int PRIMARY KEY, v int, data bytea);
    INSERT INTO t SELECT n, 0, (SELECT string_agg(sha512((n * 100 + k)::text::bytea), '') FROM generate_series(1, 30) k)
    FROM generate_series(1, 12000) n
"""
"""It has 23 MB, so its fourth rewrite has to wait."""


def sum_mirror_values() -> int:
    return sum(pa.table(DeltaTable("mirror").scan(columns=["v"]).read_all())["v"].to_pylist())


def update_until_waiting(shop: str, is_waiting: Callable[[], bool]) -> int:
    """Update scattered rows until the mirror waits, and return their number."""
    for count in range(100, 1000, 100):
        run_psql(shop, f"UPDATE t SET v = 1 WHERE id % 120 = {count // 100}")
        wait_for(lambda: is_waiting() or sum_mirror_values() == count)  # noqa: B023 -- it is called at once
        if is_waiting():
            assert sum_mirror_values() < count
            return count
    pytest.fail("the mirror does not wait")


@pytest.mark.slow
@pytest.mark.campaign
def test_a_mirror_says_why_it_waits_and_commits_at_ctrl_c(postgresql_logical: str) -> None:
    shop = create_database(postgresql_logical, LARGE_TABLE)
    with follow_source(shop, "delta:mirror", "--table", "t", "--set", "sink.rewrite_gb_per_day=0.01"):
        updated = update_until_waiting(shop, lambda: "wait until" in LOG.read_text())
    assert sum_mirror_values() == updated
    assert f"wrote {12000 + updated:,} rows and changes" in LOG.read_text()


@pytest.mark.slow
@pytest.mark.campaign
def test_a_node_shows_what_a_task_writes_and_why_it_waits(postgresql_logical: str) -> None:
    shop = create_database(postgresql_logical, LARGE_TABLE + "; CREATE TABLE u AS SELECT 1 id")
    node = RunningNode(Path.cwd(), settings={"network.allow": "127.0.0.1"})
    with contextlib.closing(node), Client(node.url) as client:
        node.run(wait_until_ready(node.app))
        for tables, path in (({"table": "u"}, "one"), ({}, "all/{stream}")):
            source: dict[str, object] = {"plugin": "sql", "url": shop, **tables}
            [task] = client.submit({"source": source, "sink": {"plugin": "delta", "path": path}})
            assert client.wait(task.id).state == "succeeded"
            size = sum(file.stat().st_size for file in Path(path[:3]).rglob("*.parquet"))
            assert (run := client.get_task(task.id).run) is not None
            assert run.sink_bytes_per_day == size
        source = {
            "plugin": "postgresql-changes",
            "url": shop,
            "table": "t",
            "idle_timeout": "never",
            "temporary_slot": True,
        }
        [task] = client.submit(
            {
                "name": "mirror",
                "mode": "incremental",
                "source": source,
                "sink": {"plugin": "delta", "path": "mirror", "rewrite_gb_per_day": 0.01},
            }
        )
        wait_for(Path(f"mirror/_delta_log/{0:020}.json").exists)
        updated = update_until_waiting(shop, lambda: "wait until" in format_task(client.get_task(task.id), {}))
        assert re.search(r"written in 24 h\W+\d\d\.\d MiB", format_task(client.get_task(task.id), {}))
        client.control_task(task.id, "pause")
        wait_for(lambda: sum_mirror_values() == updated)
