"""Executes statements in the SQLite files that tests copy from and into."""

import contextlib
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any


def query_sqlite(file: Path, statement: str) -> list[tuple[Any, ...]]:
    with contextlib.closing(sqlite3.connect(file)) as db, db:
        return db.execute(statement).fetchall()


def query(file: str, statement: str) -> list[Any]:
    with closing(sqlite3.connect(file)) as db, db:
        return db.execute(statement).fetchall()


def run_sql(file: str, statement: str) -> list[Any]:
    with contextlib.closing(sqlite3.connect(file, isolation_level=None)) as db:
        return db.execute(statement).fetchall()
