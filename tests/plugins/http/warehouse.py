"""Copies a real API into DuckDB with the command, and compares the result with the database behind that API."""

import datetime as dt
import json
import os
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import duckdb

Columns = Mapping[str, tuple[str, str]]
"""A column of the copy, or an expression -> its type in DuckDB, and the SQL for its value in the server's database.

The first column is unique."""
INSTANT = "TIMESTAMP WITH TIME ZONE"
SINK = "dwh.duckdb"
_PARSERS: dict[str, Callable[[Any], object]] = {
    "DATE": dt.date.fromisoformat,
    "JSON": json.loads,
    INSTANT: lambda utc: dt.datetime.fromisoformat(str(utc)).replace(tzinfo=dt.UTC),
}
"""For the types that the servers' databases lack."""


class Warehouse:
    """The file `SINK` in a folder. `query_server` returns the rows of a SELECT in the server's own database."""

    def __init__(self, folder: Path, query_server: Callable[[str], Sequence[Sequence[Any]]]) -> None:
        self._folder = folder
        self._query_server = query_server

    def run_copy(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [str(Path(sys.executable).with_name("collect")), "copy", *arguments, "--quiet", "--output=json"]
        environment = os.environ | {"HOME": str(self._folder / "home")}
        return subprocess.run(
            command, cwd=self._folder, env=environment, input="", capture_output=True, text=True, check=False
        )

    def copy(self, *arguments: str) -> int:
        """Run a copy that must warn of nothing, and return the number of rows that it has written."""
        done = self.run_copy(*arguments)
        assert (done.returncode, done.stderr) == (0, ""), done.stderr + done.stdout
        return int(json.loads(done.stdout)["rows"])

    def copy_task(self, task: str) -> int:
        (self._folder / "task.toml").write_text(task)
        return self.copy("task.toml")

    def assert_equal(self, table: str, columns: Columns, origin: str) -> None:
        """Compare types and values. `origin` is the SQL after FROM that gives the server's rows."""
        types, expressions = zip(*columns.values(), strict=True)
        with duckdb.connect(self._folder / SINK, read_only=True) as database:
            result = database.sql(f'SELECT {", ".join(columns)} FROM "{table}" ORDER BY 1')
            assert tuple(map(str, result.types)) == types, f"{table} has {result.description}"
            copied = [list(row.values()) for row in result.to_arrow_table().to_pylist()]

        originals = self._query_server(f"SELECT {', '.join(expressions)} FROM {origin} ORDER BY 1")
        assert len(copied) == len(originals) > 0, f"{table} has {len(copied)} of {len(originals)} rows"
        for row, original in zip(copied, originals, strict=True):
            for name, kind, value, stored in zip(columns, types, row, original, strict=True):
                actual = _parse_value(value, kind) if kind == "JSON" else value
                assert actual == _parse_value(stored, kind), f"{name} of {table} {row[0]}: {value!r}, not {stored!r}"


def _parse_value(value: object, kind: str) -> object:
    if value is None or kind not in _PARSERS:
        return value
    return _PARSERS[kind](value)
