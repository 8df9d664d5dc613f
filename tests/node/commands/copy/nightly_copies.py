"""Changes a SQLite table and copies it again, as a nightly job without a state folder does."""

import json
import re
import shlex
import shutil
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from pymongo import MongoClient

from collect_node.schema.copy import CopyResult
from tests.node.commands.copy.conftest import locate_state, run_copy
from tests.plugins.databases import ScratchDatabase, query_file, query_sqlite

UPSERT = ("--write-mode", "upsert")
CURSOR = ("--incremental", "n")
DELETE = ("--set", "sink.on_delete=delete")
FULL = ("shop.db", "copy.db", "--table", "t", *UPSERT)
NIGHTLY = (*FULL, *CURSOR)
GAPS = re.compile(
    r"despite on_delete(?!.*restore has brought)|on_delete was not applied|again has rows|to which other rows refer"
    r"|gone before it was set"
)
"""The texts of the gaps of `on_delete`."""


def run_night(*arguments: str) -> list[str]:
    """Copy as in a new container, and return the warnings and gaps. Only a gap may make it partial, and each must."""
    shutil.rmtree(locate_state(), ignore_errors=True)
    done = run_copy(*arguments, "-o", "json")
    result = msgspec.json.decode(done.stdout, type=CopyResult)
    warnings = [*result.warnings, result.error.message] if result.error else result.warnings
    assert done.returncode == (3 if any(map(GAPS.search, warnings)) else 0), done.stdout + done.stderr
    return warnings


def change(statements: str, file: str = "shop.db") -> None:
    query_sqlite(Path(file), statements)


def create_shop(file: str = "shop.db", ids: range = range(1, 6)) -> None:
    rows = ", ".join(f"({key}, {key})" for key in ids)
    change(f"CREATE TABLE t (id integer PRIMARY KEY, n integer); INSERT INTO t VALUES {rows}", file)


def read_numbers(where: str = "true") -> list[int]:
    return [number for (number,) in query_sqlite(Path("copy.db"), f"SELECT n FROM t WHERE {where} ORDER BY n")]


def build_transform(**options: object) -> str:
    return f"transform={json.dumps([{'plugin': 'fields', **options}])}"


def follow_remedy(warnings: list[str]) -> list[str]:
    [options] = re.findall(r"despite on_delete.* add (--set .*) once", "\n".join(warnings))
    return shlex.split(options)


def open_sink(name: str, request: pytest.FixtureRequest) -> tuple[str, Callable[[str], list[int]]]:
    """Return the address of a new sink, and a function that reads the column `n` of a table with its own client."""
    select = "SELECT n FROM {} ORDER BY n".format
    if name in ("copy.db", "copy.duckdb"):
        query = query_sqlite if name == "copy.db" else query_file
        return name, lambda table: [row[0] for row in query(Path(name), select(table))]
    if name == "mongodb":
        url, database = open_mongodb(request)
        return url, lambda table: sorted(document["n"] for document in database[table].find())
    scratch = ScratchDatabase(request.getfixturevalue(name))
    return scratch.url, lambda table: [row["n"] for row in scratch.fetch_rows(select(table))]


def open_mongodb(request: pytest.FixtureRequest) -> tuple[str, Any]:
    server, mark, options = request.getfixturevalue("mongodb").partition("?")
    url = f"{server.rstrip('/')}/d{uuid.uuid4().hex}{mark}{options}"
    client: MongoClient[Any] = MongoClient(url)
    request.addfinalizer(client.close)
    return url, client.get_database()
