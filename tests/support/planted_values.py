"""Plants recognisable values in a source, and finds the files into which they have leaked."""

import re
from pathlib import Path
from typing import Any

from tests.support.masked_sources import query_sqlite

CURSOR = 7391846205
MARKERS = re.compile(f"planted|{CURSOR}")
HIDE = {"plugin": "fields", "mask": {"email": "redact"}, "drop": ["serial"]}
INCREMENTAL: dict[str, Any] = {"mode": "incremental", "incremental": {"field": "serial"}}


def create_members(file: Path, table: str) -> None:
    query_sqlite(file, f"CREATE TABLE {table} (email text PRIMARY KEY, serial integer, id integer) WITHOUT ROWID")
    add_member(file, table, 1)


def add_member(file: Path, table: str, number: int) -> None:
    query_sqlite(file, f"INSERT INTO {table} VALUES ('planted-{number}', {CURSOR}{number}, {number})")


def list_leaks(folder: Path) -> list[Path]:
    files = [file for file in folder.rglob("*") if file.is_file()]
    assert files
    return [file for file in files if MARKERS.search(f"{file} {file.read_bytes().decode('latin-1')}")]
