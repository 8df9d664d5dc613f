"""Fills one SQLite file for each target of a copy, and reads the rows that arrive in the sink."""

from pathlib import Path
from typing import Any

import duckdb

from tests.plugins.databases import query_sqlite

SHOPS = "shops/{target.id}.db"


def add_row(shop: str, number: int) -> None:
    Path("shops").mkdir(exist_ok=True)
    table = "CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY)"
    query_sqlite(Path(f"shops/{shop}.db"), f"{table}; INSERT INTO t VALUES ({number})")


def read_rows(sink: str = "all.db") -> list[Any]:
    query = "SELECT _target || id FROM {} ORDER BY 1"
    if sink == "lake/":
        return [row for (row,) in duckdb.execute(query.format("'lake/t/*/*.parquet'")).fetchall()]
    return [row for (row,) in query_sqlite(Path(sink), query.format("t"))]
