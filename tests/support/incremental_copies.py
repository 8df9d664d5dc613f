"""Fills `shop.db`, and copies it incrementally into `dwh.db` with `collect copy`."""

import contextlib
import json
import shutil
import sqlite3
import tomllib
from typing import Any

from collect_node.schema.copy import CopyResult
from tests.node.commands.copy.conftest import locate_state, read_result

COPY = ("shop.db", "dwh.db", "--incremental", "version")
ORDERS = (*COPY, "--table", "orders")
APPEND = (*ORDERS, "--write-mode", "append")
GATE = """import os, pathlib, time
def wait(row):
    if os.environ.get("GATE") and not os.path.exists(os.environ["GATE"] + "/open"):
        pathlib.Path(os.environ["GATE"], "waiting").touch()
        while not os.path.exists(os.environ["GATE"] + "/open"):
            time.sleep(0.05)
    return row
"""


def run_sql(file: str, statement: str) -> list[Any]:
    with contextlib.closing(sqlite3.connect(file)) as db, db:
        return [row[0] for row in db.execute(statement)]


def add_row(key: int, table: str = "orders", version: int = 0) -> None:
    run_sql("shop.db", f"CREATE TABLE IF NOT EXISTS {table} (id INTEGER PRIMARY KEY, version INTEGER, email TEXT)")
    run_sql("shop.db", f"INSERT INTO {table} (id, version, email) VALUES ({key}, {7654300 + (version or key)}, 'a@b')")


def read_ids(table: str = "orders") -> list[int]:
    return run_sql("dwh.db", f"SELECT id FROM {table} ORDER BY id")


def copy_in_container(*arguments: str) -> CopyResult:
    shutil.rmtree(locate_state(), ignore_errors=True)
    return read_result(*arguments)


def expect_rows(result: CopyResult, rows: int) -> None:
    assert (result.rows, result.warnings) == (rows, [])


def hide_fields(options: str) -> tuple[str, str]:
    return "--set", "transform=" + json.dumps(tomllib.loads(f'steps = [{{ plugin = "fields", {options} }}]')["steps"])
