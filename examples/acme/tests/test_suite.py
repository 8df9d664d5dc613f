"""The sink passes the suite that all table sinks share."""

import asyncio
import sqlite3
from collections.abc import Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from collect_acme.server import serve_folder
from collect_acme.sink import AcmeSink

from collect_node.plugin import Record, Schema
from collect_node.plugin.table_suite import CASES, TableTarget, check_table_sink

DECLARATIONS = {"int32": "INT32", "int64": "INTEGER", "text": "TEXT", "json": "JSON TEXT"}


class AcmeTarget(TableTarget):
    sink = AcmeSink
    refuses = frozenset({"soft_delete"})

    def __init__(self, folder: Path, port: int) -> None:
        self._file = folder / "sales.db"
        self._port = port

    def _execute(self, sql: str, values: Sequence[Any] = ()) -> list[Record]:
        with closing(sqlite3.connect(self._file)) as db, db:
            db.row_factory = sqlite3.Row
            return [dict(row) for row in db.execute(sql, values)]

    def locate_table(self, name: str) -> Mapping[str, Any]:
        return {"url": f"acme://127.0.0.1:{self._port}/sales", "password": "sesame", "table": name}

    def read_table(self, name: str) -> list[Record]:
        return self._execute(f"SELECT * FROM {name}") if self.describe_table(name) else []  # noqa: S608

    def create_table(self, name: str, schema: Schema, rows: Sequence[Record]) -> None:
        columns = ", ".join(f"{field.name} {DECLARATIONS[field.type.kind]}" for field in schema.fields)
        key = f", PRIMARY KEY ({', '.join(schema.key)})" if schema.key else ""
        self._execute(f"CREATE TABLE {name} ({columns}{key})")
        for row in rows:
            marks = ", ".join("?" * len(row))
            self._execute(f"INSERT INTO {name} ({', '.join(row)}) VALUES ({marks})", [*row.values()])  # noqa: S608

    def describe_table(self, name: str) -> Mapping[str, str]:
        return {column["name"]: column["type"] for column in self._execute(f"PRAGMA table_info({name})")}


@pytest.mark.parametrize("case", CASES)
def test_the_sink_gives_the_answers_of_all_table_sinks(case: str, tmp_path: Path) -> None:
    with serve_folder(tmp_path, "sesame") as port:
        asyncio.run(check_table_sink(AcmeTarget(tmp_path, port), case))
