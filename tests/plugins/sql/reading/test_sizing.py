"""The number of shards follows the bytes of a relation. No table here has statistics."""

import contextlib
import sqlite3
from pathlib import Path
from typing import Any

import pytest

from plugins.sql.reading.source import SqlSource
from tests.plugins.databases import ScratchDatabase, base, mysql, postgres
from tests.plugins.sample_data import collect_run, make_request

__all__ = ["base", "mysql", "postgres"]

pytestmark = pytest.mark.core

ROWS = 200
SHARDS_BY_WIDTH = [(10, 1), (1100, 2), (5000, 4)]


def build_table(width: int, empty_rows: int = 0) -> list[str]:
    rows = (f"({number}, '{'x' * width if number >= empty_rows else ''}')" for number in range(ROWS))
    return [
        "CREATE TABLE t (id int PRIMARY KEY, body text, unused json)",
        f"INSERT INTO t (id, body) VALUES {', '.join(rows)}",
        "CREATE VIEW v AS SELECT * FROM t",
    ]


async def count_shards(root: Path, **options: Any) -> int:
    request = make_request(hints={"shards": 4, "shard_bytes": 100_000})
    plans, records, _ = await collect_run(SqlSource, SqlSource.Options(**options), root, request)
    assert sorted(record["id"] for record in records) == list(range(ROWS))
    return len(plans)


@pytest.mark.parametrize(("width", "shards"), SHARDS_BY_WIDTH)
async def test_wider_rows_get_more_shards(base: ScratchDatabase, width: int, shards: int) -> None:
    base.run(*build_table(width))
    assert await count_shards(Path(), url=base.url, table="t") == shards
    assert await count_shards(Path(), url=base.url, table="v", key="id") == shards
    assert await count_shards(Path(), url=base.url, query="SELECT * FROM t", key="id") == shards


@pytest.mark.parametrize(("width", "shards"), SHARDS_BY_WIDTH)
async def test_files_are_measured_too(tmp_path: Path, width: int, shards: int) -> None:
    import duckdb

    script = "; ".join(build_table(width))
    with contextlib.closing(sqlite3.connect(tmp_path / "a.db")) as lite, duckdb.connect(tmp_path / "a.duckdb") as duck:
        lite.executescript(script)
        duck.execute(script)
    assert await count_shards(tmp_path, path="a.db", table="t") == shards
    assert await count_shards(tmp_path, path="a.duckdb", table="t") == shards


async def test_a_column_counts_if_only_new_rows_fill_it(base: ScratchDatabase) -> None:
    base.run(*build_table(5000, empty_rows=ROWS // 2))
    assert await count_shards(Path(), url=base.url, table="t") == 4


async def test_compressed_bytes_count_with_their_full_length(postgres: ScratchDatabase) -> None:
    rows = f"SELECT id, repeat('x', 5000)::bytea FROM generate_series(0, {ROWS - 1}) AS id"
    postgres.run("CREATE TABLE t (id int PRIMARY KEY, body bytea)", f"INSERT INTO t {rows}")
    assert await count_shards(Path(), url=postgres.url, table="t") == 4
