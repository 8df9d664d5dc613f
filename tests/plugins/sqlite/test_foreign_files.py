"""Files as other programs write them, copied by the command. SQLite and DuckDB read the results."""

import contextlib
import sqlite3
import subprocess
import sys
from pathlib import Path
from typing import Any

import duckdb
import pytest

from collect_node._data import types
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.sql.reading import probing
from plugins.sql.reading.source import SqlSource
from tests.plugins.sample_data import make_request

SCRIPT = """
CREATE TABLE n AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1500) SELECT i FROM n;
CREATE TABLE codes (id INTEGER PRIMARY KEY, code INTEGER_OR_TEXT, late, never, twice AS (id * 2));
INSERT INTO codes SELECT i, iif(i = 1400, 'X', i), iif(i > 1300, i + 0.5, NULL), NULL FROM n;
CREATE TABLE uses (a TEXT, b TEXT, what TEXT, PRIMARY KEY (a, b));
INSERT INTO uses VALUES (NULL, NULL, 'x'), (NULL, NULL, 'x'), ('a', 'b', 'z');
CREATE TABLE names (name TEXT PRIMARY KEY, i INTEGER);
INSERT INTO names SELECT iif(i % 2, NULL, 'n' || i), i FROM n;
CREATE TABLE pairs (a INTEGER, b TEXT, PRIMARY KEY (b DESC, a)) WITHOUT ROWID;
INSERT INTO pairs SELECT i, i % 7 FROM n;
CREATE TABLE shadowed (rowid INTEGER, i INTEGER);
INSERT INTO shadowed SELECT i % 2, i FROM n;
CREATE TABLE sorted (name TEXT COLLATE LOCALIZED PRIMARY KEY, i INTEGER COLLATE LOCALIZED);
INSERT INTO sorted SELECT 'n' || i, i FROM n;
CREATE TABLE vacant (a, b);
CREATE VIRTUAL TABLE notes USING fts5(title, body);
INSERT INTO notes SELECT 'title ' || i, 'text' FROM n;
CREATE VIRTUAL TABLE "old notes" USING FTS4(body);
INSERT INTO "old notes" VALUES ('first');
CREATE TABLE pages_content (body TEXT);
INSERT INTO pages_content VALUES ('a page');
CREATE VIRTUAL TABLE pages USING fts5(body, content = 'pages_content');
CREATE VIRTUAL TABLE boxes USING rtree(id, low, high);
INSERT INTO boxes SELECT i, i - 0.5, i + 0.25 FROM n;
CREATE VIRTUAL TABLE words USING fts5(body, content = '');
PRAGMA writable_schema = 1;
INSERT INTO sqlite_master VALUES ('table', 'near', 'near', 0, 'CREATE VIRTUAL TABLE near USING VirtualKNN()');
"""
TABLES = {"n", "codes", "uses", "names", "pairs", "shadowed", "sorted", "vacant"}
TABLES |= {"notes", "old notes", "pages", "pages_content", "boxes"}


def read_table(db: Any, name: str) -> tuple[list[str], list[list[str]]]:
    cursor = db.execute(f'SELECT * FROM "{name}"')
    return [column for column, *_ in cursor.description], sorted([*map(str, row)] for row in cursor.fetchall())


@pytest.mark.slow
@pytest.mark.parametrize("sink", ["copy.db", "copy.duckdb"])
def test_all_tables_arrive(tmp_path: Path, sink: str) -> None:
    with contextlib.closing(sqlite3.connect(tmp_path / "map.gpkg")) as source:
        source.create_collation("LOCALIZED", lambda left, right: (left < right) - (left > right))
        source.executescript(SCRIPT)
        expected = {name: read_table(source, name) for name in TABLES}
    command = [str(Path(sys.executable).with_name("collect")), "copy", "map.gpkg", sink]
    environment = {"HOME": str(tmp_path)}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "words (a full-text index without content)" in done.stderr
    assert "near (needs the SQLite extension VirtualKNN)" in done.stderr
    copy: Any = sqlite3.connect(tmp_path / sink) if sink == "copy.db" else duckdb.connect(tmp_path / sink)
    with contextlib.closing(copy):
        names = {name for (name,) in copy.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()}
        assert {name for name in names if not name.startswith("_collect")} == TABLES
        for name in sorted(TABLES):
            assert read_table(copy, name) == expected[name], name


@pytest.mark.parametrize(
    ("declaration", "usual", "late", "expected"),
    [
        ("INTEGER", "1", "2", "int64"),
        ("INTEGER", "1", "''", "text"),
        ("INTEGER", "1", "1.5", "float64"),
        ("", "1", "'007'", "text"),
        ("", "NULL", "x'00'", "binary"),
        ("", "1.5", "9007199254740993", "decimal(20,1)"),
        ("REAL", "1.5", "'n/a'", "text"),
        ("BLOB", "x'00'", "'text'", "text"),
        ("BOOLEAN", "1", "0", "boolean"),
        ("BOOLEAN", "1", "2", "int64"),
        ("DECIMAL(5,2)", "1.25", "-999.99", "decimal(5,2)"),
        ("DECIMAL(5,2)", "1.25", "1.255", "float64"),
        ("DECIMAL(5,2)", "1.25", "1000", "float64"),
        ("DATE", "'2024-02-29'", "'2023-02-29'", "text"),
        ("DATE", "'2024-02-29'", "20240229", "text"),
        ("TIME", "'10:00:00'", "'noon'", "text"),
        ("DATETIME", "'2024-01-01 10:00:00'", "'2024-01-01T10:00:00.123456'", "datetime"),
        ("DATETIME", "'2024-01-01 10:00:00'", "'2024-01-01 10:00:00+02:00'", "timestamp"),
        ("DATETIME", "'2024-01-01 10:00:00'", "'2024-01-01 10:00:00.1234567'", "text"),
        ("DATETIME", "'2024-01-01 10:00:00Z'", "'never'", "text"),
        ("UUID", f"'{'a' * 8}-aaaa-aaaa-aaaa-{'a' * 12}'", "'none'", "text"),
        ("JSON", "'[]'", "'{'", "text"),
    ],
)
async def test_the_last_row_counts_for_the_type(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, declaration: str, usual: str, late: str, expected: str
) -> None:
    monkeypatch.setattr(probing, "SAMPLE_ROWS", 2)
    with contextlib.closing(sqlite3.connect(tmp_path / "x.db")) as db:
        db.executescript(
            f"CREATE TABLE t (v {declaration}); INSERT INTO t VALUES ({usual}), ({usual}), (NULL), ({late})"
        )
    source = SqlSource()
    await source.initialize(make_context(SqlSource.Options(path="x.db", table="t"), roots=FolderRoots(tmp_path)))
    try:
        await source.plan(make_request())
        (field,) = source.schema.fields or (await source.describe_stream("")).schema.fields
    finally:
        await source.shutdown()
    assert field.type == types.parse_type(expected)
