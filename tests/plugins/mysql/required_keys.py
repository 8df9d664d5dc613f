"""Copies rows into the servers that can require a primary key in each table."""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.plugins.databases import ScratchDatabase
from tests.plugins.mysql.jobs import create_user_url, run_collect

REQUIRED = {
    "mariadb": {"innodb_force_primary_key": 1},
    "mysql8": {"sql_require_primary_key": 1},
    "mysql9": {"sql_require_primary_key": 1},
}
SYNC = ("--key", "id", "--set", "sink.on_delete=delete", "--write-mode", "upsert")


@pytest.fixture(params=REQUIRED)
def name(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def sink(name: str, request: pytest.FixtureRequest) -> ScratchDatabase:
    return ScratchDatabase(request.getfixturevalue(name))


def copy_rows(sink: ScratchDatabase, rows: list[dict[str, Any]], *options: str, code: int = 0) -> str:
    Path("items.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    return run_collect("copy", "items.jsonl", create_user_url(sink), *options, code=code)
