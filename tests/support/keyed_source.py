"""An outside source that declares its primary key only in the schema of its batches, and the SQLite file it reads."""

import random
import sqlite3
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

CODE = """
import sqlite3
from contextlib import closing
from collect_node.plugin import *

class Options(PluginOptions):
    url: str
    table: str = ""

class AcmeSource(Source[Options]):
    modes = frozenset({"full", "incremental"})
    stream_options = ("table",)

    def collect(self, context):
        request = context.request
        name = self.options.table or request.stream
        with closing(sqlite3.connect(self.options.url.removeprefix("acme://localhost"))) as db:
            db.execute("INSERT INTO reads VALUES (?)", [context.is_preview])
            db.commit()
            key = db.execute("SELECT name FROM declared_key").fetchall()
            since = request.since
            operator = ">=" if since and since.inclusive else ">"
            lowest = since.value if since and since.value is not None else -1
            query = f"SELECT id, code, version FROM {name} WHERE version {operator} ? ORDER BY version"
            rows = db.execute(query, [lowest]).fetchall()

        schema = build_schema([name for name, in key], id="int64", code="text", version="int64")
        position = context.resume
        while part := rows[position or 0 :][:7]:
            records = [dict(zip(("id", "code", "version"), row)) for row in part]
            yield Batch(request.stream, records, position, (position or 0) + len(part), schema=schema)
            position = (position or 0) + len(part)
"""
"""The module of a source with one table. It has no `plan`, so version 3.4.0 runs it as a solo job."""

STREAMS_CODE = f"""{CODE}
class AcmeSource(AcmeSource):
    @staticmethod
    def has_streams(options):
        return True

    def list_streams(self):
        return ["items", "others"]
"""
"""The module of a source with two tables."""


class KeyedDatabase:
    """The file behind the source. A changed row of its tables `items` and `others` gets a new `version`."""

    def __init__(self, path: Path, key: Sequence[str] = ("id",)) -> None:
        self.path = path
        self.url = f"acme://localhost{path}"
        self._version = 0
        self._random = random.Random(path.name)
        for table in ("items", "others"):
            self.run(f"CREATE TABLE {table} (id integer PRIMARY KEY, code text, version integer)")
        self.run("CREATE TABLE reads (is_preview)")
        self.run("CREATE TABLE declared_key (name)")
        self.declare_key(key)

    def run(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        return query_sqlite(self.path, statement, *values)

    def declare_key(self, key: Sequence[str]) -> None:
        self.run("DELETE FROM declared_key")
        for name in key:
            self.run("INSERT INTO declared_key VALUES (?)", name)

    def change_rows(self) -> None:
        """Insert or update 20 of 30 possible rows in each table, so a second call always updates some."""
        for table in ("items", "others"):
            for key in self._random.sample(range(30), 20):
                self._version += 1
                self.run(f"REPLACE INTO {table} VALUES (?, ?, ?)", key, f"c{self._version}", self._version)

    def count_reads_ahead(self) -> int:
        return len(self.run("SELECT * FROM reads WHERE is_preview"))


def query_sqlite(path: Path, statement: str, *values: object) -> list[tuple[Any, ...]]:
    with closing(sqlite3.connect(path, timeout=60)) as db, db:
        db.execute("PRAGMA synchronous = off")
        return db.execute(statement, values).fetchall()


def read_rows(path: Path, table: str = "items") -> list[tuple[Any, ...]]:
    return query_sqlite(path, f"SELECT id, code, version FROM {table} ORDER BY id, version")
