"""The sources of the test. Each holds one table, and is changed through the system's own client."""

import contextlib
import csv
import json
import os
import sqlite3
import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

import pyarrow as pa
import pyarrow.parquet as pq
from pymongo import MongoClient

from collect_node.plugin import Record
from tests.combinations import api
from tests.plugins.databases import ScratchDatabase

TABLE = "items"
READER = "functions.py:read_files"
NEIGHBOR = "neighbors"
"""A second table of a change stream, which must go on while the first one is stopped."""
TWIN_TABLE = "twins"
"""A second table that is merged with the first one."""
COLUMNS = {
    "id": "integer NOT NULL",
    "code": "varchar(40) NOT NULL",
    "qty": "integer",
    "price": "text",
    "email": "text",
    "note": "text",
    "city": "text",
    "version": "integer",
}
"""`code` is unique too, but the source does not declare that. `version` is the cursor."""
FLAG = "active"
"""A column of booleans that an event adds."""


@dataclass(frozen=True, kw_only=True)
class Setup:
    """`server`: its URL. `folder`: one for this case, directly below the root. `logs_old_rows`: not only their keys."""

    server: str
    folder: Path
    has_key: bool
    logs_old_rows: bool
    is_incremental: bool
    reads_all_tables: bool


class SourceTable(ABC):
    def __init__(self, plugin: str, setup: Setup) -> None:
        self._plugin = plugin
        self._setup = setup

    @abstractmethod
    def locate_table(self) -> dict[str, Any]:
        """Return the `[source]` of the task."""

    @abstractmethod
    def apply_change(self, statements: Sequence[str], rows: Sequence[Record]) -> None:
        """Run the statements in one transaction. A system without SQL stores their result, the `rows`."""

    @abstractmethod
    def rename_table(self, old: str, new: str) -> None: ...

    def add_neighbor_row(self, row: Record, *, is_first: bool) -> None:
        """Insert a row into `NEIGHBOR`. `is_first`: create that table first."""
        raise NotImplementedError

    def tighten_table(self) -> None:  # noqa: B027 -- only for logs
        """Add a comment, NOT NULL, a constraint and an index, and allow longer codes. No value changes."""

    def widen_column(self, name: str) -> None:  # noqa: B027 -- most systems have one type of integer
        """Let an integer column hold 64 bits."""

    def drop_old_versions(self, rows: Sequence[Record]) -> None:  # noqa: B027 -- only files have them
        """Make a task that starts over find nothing but these rows."""

    def withdraw_last_file(self) -> None:  # noqa: B027 -- only for files
        """Remove the newest file of an incremental task. The next one has its rows."""


class Files(SourceTable):
    """A full task reads one file that is replaced. An incremental one gets a new file with the changed rows."""

    def __init__(self, plugin: str, setup: Setup) -> None:
        super().__init__(plugin, setup)
        self._files = 0
        self._version = self._earlier_version = 0
        self._arrow_schema: pa.Schema | None = None
        (setup.folder / "input" / TABLE).mkdir(parents=True)

    def locate_table(self) -> dict[str, Any]:
        return {"plugin": self._plugin, "path": f"{self._setup.folder.name}/input/{TABLE}/*.{self._plugin}"}

    def apply_change(self, statements: Sequence[str], rows: Sequence[Record]) -> None:
        if self._setup.is_incremental:
            if not (rows := [row for row in rows if row["version"] > self._version]):
                return
            self._files += 1
            self._earlier_version = self._version
            self._version = max(row["version"] for row in rows)
        draft = self._setup.folder / "draft"
        self._write_file(draft, rows)
        modified = draft.stat().st_mtime - 3600  # a run would wait for a new file to come to rest
        os.utime(draft, (modified, modified))
        [folder] = (self._setup.folder / "input").iterdir()
        draft.rename(folder / f"{self._files:04d}.{self._plugin}")

    def _write_file(self, file: Path, rows: Sequence[Record]) -> None:
        if self._plugin == "parquet":
            table = pa.Table.from_pylist([*rows], None if rows else self._arrow_schema)
            self._arrow_schema = table.schema
            pq.write_table(table, file)
        else:
            file.write_text("".join(f"{json.dumps(to_document(row))}\n" for row in rows))

    def drop_old_versions(self, rows: Sequence[Record]) -> None:
        for file in (self._setup.folder / "input" / TABLE).iterdir():
            file.unlink()
        self._version = 0
        self.apply_change([], rows)

    def withdraw_last_file(self) -> None:
        if self._setup.is_incremental:
            max((self._setup.folder / "input" / TABLE).iterdir()).unlink()
            self._version = self._earlier_version

    def rename_table(self, old: str, new: str) -> None:
        (self._setup.folder / "input" / old).rename(self._setup.folder / "input" / new)


class Reports(Files):
    """CSV files with a title, which the source must find by itself, and a line of totals."""

    def locate_table(self) -> dict[str, Any]:
        return super().locate_table() | {"skip_footer": 1, "null": [""]}

    def _write_file(self, file: Path, rows: Sequence[Record]) -> None:
        with file.open("w", newline="") as text:
            if rows:
                lines = [["Stock report"], [], rows[0].keys(), *(row.values() for row in rows), ["Total", len(rows)]]
                csv.writer(text).writerows(lines)


class FunctionFiles(Files):
    """Files of JSON Lines that a Python function reads. Its state names the last one."""

    def locate_table(self) -> dict[str, Any]:
        return {"plugin": "python", "function": READER, "config": {"folder": f"{self._setup.folder}/input/{TABLE}"}}


class Endpoint(SourceTable):
    """A list that the server of `api` returns in pages."""

    def locate_table(self) -> dict[str, Any]:
        url = f"{self._setup.server}{self._setup.folder}"
        if not self._setup.reads_all_tables:
            url += f"/{TABLE}"
        params = {"since": "{since}"} if self._setup.is_incremental else {}
        return {"plugin": self._plugin, "url": url, "params": params}

    def apply_change(self, statements: Sequence[str], rows: Sequence[Record]) -> None:
        draft = self._setup.folder / "draft"
        draft.write_text(json.dumps(list(map(to_document, rows))))
        draft.rename(self._locate_file(TABLE))

    def rename_table(self, old: str, new: str) -> None:
        self._locate_file(old).rename(self._locate_file(new))

    def _locate_file(self, name: str) -> Path:
        return self._setup.folder / f"{name}{api.SUFFIX}"


class SearchEndpoint(Endpoint):
    """The same list as the answer to a POST. The source must find out that its body takes the token of a page."""

    def locate_table(self) -> dict[str, Any]:
        return super().locate_table() | {"method": "POST", "body": {"filter": "all"}}


class OutsideFile(Endpoint):
    """The same list, which the plugin of `outside_source` reads from its file."""

    def locate_table(self) -> dict[str, Any]:
        return {"plugin": self._plugin, "file": str(self._locate_file(TABLE))}


def to_document(row: Record) -> Record:
    """Return a row of the model as JSON or BSON has it: with true and false, and without an empty cursor field."""
    document = dict(row)
    if document.get(FLAG) in (0, 1):
        document[FLAG] = bool(document[FLAG])
    if document["version"] is None:
        del document["version"]
    return document


def format_create(setup: Setup, table: str = TABLE) -> str:
    columns = ", ".join(f"{name} {declaration}" for name, declaration in COLUMNS.items())
    return f"CREATE TABLE {table} ({columns}{', PRIMARY KEY (id)' * setup.has_key})"


class ServerTable(SourceTable):
    """PostgreSQL, whose time zone is not UTC, or MySQL."""

    def __init__(self, plugin: str, setup: Setup) -> None:
        super().__init__(plugin, setup)
        self._db = ScratchDatabase(setup.server)
        self._is_postgresql = setup.server.startswith("postgresql")
        self._db.run(format_create(setup))
        if self._is_postgresql:
            self._db.run(f"ALTER DATABASE {self._db.name} SET TimeZone = 'Asia/Shanghai'")
        if self._is_postgresql and setup.logs_old_rows:
            self._db.run(f"ALTER TABLE {TABLE} REPLICA IDENTITY FULL")

    def locate_table(self) -> dict[str, Any]:
        schema = "public" if self._is_postgresql else self._db.name
        whole = {} if self._setup.has_key else {"schema": schema}  # without it, all schemas are read
        selection = whole if self._setup.reads_all_tables else {"table": TABLE}
        return {"plugin": self._plugin, "url": self._db.url, **selection}

    def apply_change(self, statements: Sequence[str], rows: Sequence[Record]) -> None:
        self._db.run("BEGIN", *statements, "COMMIT")

    def rename_table(self, old: str, new: str) -> None:
        self._db.run(f"ALTER TABLE {old} RENAME TO {new}")

    def add_neighbor_row(self, row: Record, *, is_first: bool) -> None:
        if is_first:
            self._db.run(format_create(replace(self._setup, has_key=True), NEIGHBOR))
        if is_first and self._is_postgresql:
            self._db.run(f"ALTER TABLE {NEIGHBOR} REPLICA IDENTITY FULL")
        self._db.run(f"INSERT INTO {NEIGHBOR} ({', '.join(row)}) VALUES ({', '.join(map(repr, row.values()))})")

    def tighten_table(self) -> None:
        actions = "MODIFY version integer NOT NULL COMMENT 'cursor', MODIFY code varchar(60) NOT NULL"
        if self._is_postgresql:
            actions = "ALTER version SET NOT NULL, ALTER code TYPE varchar(60)"
            self._db.run(f"COMMENT ON COLUMN {TABLE}.version IS 'cursor'")
        self._db.run(f"ALTER TABLE {TABLE} {actions}, ADD CHECK (version > 0)", f"CREATE INDEX i ON {TABLE} (version)")

    def widen_column(self, name: str) -> None:
        action = f"ALTER {name} TYPE bigint" if self._is_postgresql else f"MODIFY {name} bigint"
        self._db.run(f"ALTER TABLE {TABLE} {action}")

    def delete_unlogged(self, key: int, keys: Sequence[int], run_task: Callable[[], object]) -> None:
        """Delete one of the rows so that the log does not show it. `run_task` lets the task catch up beforehand."""
        if self._is_postgresql:
            alter = f"ALTER PUBLICATION {self._db.fetch_rows('SELECT pubname FROM pg_publication')[0]['pubname']} SET"
            delete = f"DELETE FROM {TABLE} WHERE id = {key}"
            self._db.run(
                f"{alter} (publish = 'insert')", delete, f"{alter} (publish = 'insert, update, delete, truncate')"
            )
            return
        partition = "(PARTITION p VALUES IN ({}))"
        self._db.run(f"ALTER TABLE {TABLE} PARTITION BY LIST (id) {partition.format(', '.join(map(str, keys)))}")
        run_task()
        others = partition.format(", ".join(str(other) for other in keys if other != key))
        self._db.run(
            f"ALTER TABLE {TABLE} REORGANIZE PARTITION p INTO {others}", f"ALTER TABLE {TABLE} REMOVE PARTITIONING"
        )


class SqliteTable(SourceTable):
    def __init__(self, plugin: str, setup: Setup) -> None:
        super().__init__(plugin, setup)
        self.apply_change([format_create(setup)], [])

    def locate_table(self) -> dict[str, Any]:
        selection = {"schema": "main"} if self._setup.reads_all_tables else {"table": TABLE}
        return {"plugin": self._plugin, "path": f"{self._setup.folder.name}/source.db", **selection}

    def apply_change(self, statements: Sequence[str], rows: Sequence[Record]) -> None:
        with contextlib.closing(sqlite3.connect(self._setup.folder / "source.db", timeout=60)) as db, db:
            for statement in statements:
                db.execute(to_sqlite(statement))

    def rename_table(self, old: str, new: str) -> None:
        self.apply_change([f"ALTER TABLE {old} RENAME TO {new}"], [])


def to_sqlite(statement: str) -> str:
    return statement.replace("TRUNCATE TABLE", "DELETE FROM")


class Collection(SourceTable):
    """Each document has its `id` in `_id` too."""

    def __init__(self, plugin: str, setup: Setup) -> None:
        super().__init__(plugin, setup)
        self._url = f"{setup.server}/{uuid.uuid4().hex}?directConnection=true"
        self._name = TABLE
        self._rows: dict[int, Record] = {}
        with self._open_database() as db:
            db.create_collection(TABLE, changeStreamPreAndPostImages={"enabled": setup.logs_old_rows})

    @contextlib.contextmanager
    def _open_database(self) -> Iterator[Any]:
        with MongoClient[Record](self._url) as client:
            yield client.get_default_database()

    def locate_table(self) -> dict[str, Any]:
        selection = {} if self._setup.reads_all_tables else {"collection": TABLE}
        return {"plugin": self._plugin, "url": self._url, **selection}

    def apply_change(self, statements: Sequence[str], rows: Sequence[Record]) -> None:
        before = self._rows
        self._rows = {row["id"]: to_document(row) for row in rows}
        with self._open_database() as db:
            collection = db[self._name]
            collection.delete_many({"_id": {"$nin": [*self._rows]}})
            for key, row in self._rows.items():
                if key not in before:
                    collection.insert_one({"_id": key, **row})
                elif row != before[key]:
                    removed = dict.fromkeys(before[key].keys() - row.keys(), 1)
                    collection.update_one({"_id": key}, {"$set": row, "$unset": removed})

    def add_neighbor_row(self, row: Record, *, is_first: bool) -> None:
        with self._open_database() as db:
            if is_first:
                db.create_collection(NEIGHBOR, changeStreamPreAndPostImages={"enabled": True})
            db[NEIGHBOR].insert_one({"_id": row["id"], **row})

    def rename_table(self, old: str, new: str) -> None:
        self._name = new
        with self._open_database() as db:
            db[old].rename(new)


@dataclass(frozen=True)
class Source:
    """`server`: the name of its fixture. `key_column`: the primary key."""

    kind: Literal["file", "api", "table", "collection", "changes"]
    plugin: str
    create_table: Callable[[str, Setup], SourceTable]
    server: str = ""
    key_column: str = "id"


SOURCES = {
    "jsonl": Source("file", "jsonl", Files),
    "parquet": Source("file", "parquet", Files),
    "csv-report": Source("file", "csv", Reports),
    "python": Source("file", "python", FunctionFiles),
    "http": Source("api", "http", Endpoint, "rest_api"),
    "http-post": Source("api", "http", SearchEndpoint, "rest_api"),
    "outside": Source("api", "outside", OutsideFile),
    "postgresql": Source("table", "sql", ServerTable, "postgresql"),
    "sqlite": Source("table", "sql", SqliteTable),
    "mongodb": Source("collection", "mongodb", Collection, "mongodb", "_id"),
    "postgresql-changes": Source("changes", "postgresql-changes", ServerTable, "postgresql_logical"),
    "mysql-changes": Source("changes", "mysql-changes", ServerTable, "mysql8"),
    "mongodb-changes": Source("changes", "mongodb-changes", Collection, "mongodb", "_id"),
}
