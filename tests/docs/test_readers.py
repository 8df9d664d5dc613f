"""The examples for other people's readers and servers work."""

import json
from pathlib import Path
from typing import Any

import pytest

from plugins.files.writing import manifest
from tests.docs.blocks import DOCS, read_blocks
from tests.plugins.databases import ScratchDatabase
from tests.plugins.files.parquet_runs import ParquetTask, make_batch, query_duckdb


@pytest.mark.costly
async def test_the_pages_of_a_manifest_are_followed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(manifest, "MAX_LISTED_FILES", 1)
    task, folder = ParquetTask(tmp_path), tmp_path / "out"
    for number in range(16):
        await task.run([make_batch([{"id": number}])])
    assert "manifest" in json.loads((folder / "_manifest.json").read_text())["parts"][0]
    (code,) = read_blocks(DOCS / "plugins/files.md", "python")
    names: dict[str, Any] = {"json": json, "folder": folder}
    exec(code, names)
    assert sorted(names["files"]) == task.list_files()


def test_the_publication_has_a_column_list_and_a_row_filter(postgresql_logical: str) -> None:
    shop = ScratchDatabase(postgresql_logical)
    shop.run("CREATE TABLE customers (id int PRIMARY KEY, name text, card text)", "CREATE TABLE orders (shop text)")
    shop.run(*read_blocks(DOCS / "plugins/postgresql-changes.md", "sql"))
    tables = shop.fetch_rows("SELECT attnames::text, rowfilter FROM pg_publication_tables ORDER BY tablename")
    assert [tuple(row.values()) for row in tables] == [("{id,name}", None), ("{shop}", "(shop = 'north'::text)")]


@pytest.mark.parametrize(("page", "name", "totals"), [("fields.md", "orders", [6]), ("parquet.md", "sales", [5, 6])])
async def test_the_queries_work(
    page: str, name: str, totals: list[int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    task = ParquetTask(tmp_path, {"path": f"out/{name}"})
    for total in (5, 6):
        await task.run([make_batch([{"total": total, "id": 1, "updated_at": 1, "_loaded_at": total}])])
    (query,) = read_blocks(DOCS / "plugins" / page, "sql")
    assert sorted(row[0] for row in query_duckdb(query)) == totals
