"""A `TableTarget` of the table suite for each built-in sink. They use the system's own client."""

import contextlib
import sqlite3
import uuid
from abc import abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa
from deltalake import DeltaTable, write_deltalake
from deltalake import Field as DeltaField
from deltalake.schema import PrimitiveType
from pyiceberg.catalog.sql import SqlCatalog
from pyiceberg.table import Table
from pyiceberg.types import StringType
from pymongo import MongoClient

from collect_node.plugin import Field, Record, Schema, Sink
from collect_node.plugin.table_suite import TableTarget
from collect_node.plugin.testing import FolderRoots
from plugins.clickhouse.sink import ClickHouseSink
from plugins.clickhouse.state import VERSIONS, build_view
from plugins.mongodb.sink import MongoSink
from plugins.sql.writing.sink import SqlSink
from plugins.sqlalchemy.sink import SqlAlchemySink
from tests.connectors.clickhouse_server import Database
from tests.plugins.databases import ScratchDatabase, query_file
from tests.plugins.lakes.formats import FORMATS

WITHOUT_JSON = TableTarget.column_types - {"json"}


def _quote_text(text: str | None) -> str:
    return "NULL" if text is None else f"'{text}'"


class SqlStore(TableTarget):
    sink: type[Sink[Any]] = SqlSink
    adapts_columns = True
    declarations: Mapping[str, str] = {"int32": "integer", "int64": "bigint", "text": "text", "json": "json"}
    table_options = ""

    @abstractmethod
    def fetch_rows(self, statement: str) -> list[tuple[Any, ...]]: ...

    def read_table(self, name: str) -> list[Record]:
        columns = self.describe_table(name)
        rows = self.fetch_rows(f"SELECT * FROM {name}") if columns else []
        return [dict(zip(columns, row, strict=True)) for row in rows]

    def _declare_column(self, field: Field, schema: Schema) -> str:
        if field.name in schema.key and field.type.kind == "text":
            return "varchar(100) NOT NULL"  # MySQL cannot index `text`
        return f"{self.declarations[field.type.kind]} {'NULL' if field.nullable else 'NOT NULL'}"

    def create_table(self, name: str, schema: Schema, rows: Sequence[Record]) -> None:
        columns = [f"{field.name} {self._declare_column(field, schema)}" for field in schema.fields]
        if schema.key:
            columns.append(f"PRIMARY KEY ({', '.join(schema.key)})")
        self.fetch_rows(f"CREATE TABLE {name} ({', '.join(columns)}){self.table_options}")
        for row in rows:
            self.fetch_rows(f"INSERT INTO {name} VALUES ({', '.join(map(repr, row.values()))})")

    def fill_column(self, name: str, column: str, text: str | None) -> bool:
        self.fetch_rows(f"UPDATE {name} SET {column} = {_quote_text(text)}")
        return True

    def add_column(self, name: str, column: str) -> bool:
        self.fetch_rows(f"ALTER TABLE {name} ADD COLUMN {column} text")
        return True

    def add_defaulted_column(self, name: str, column: str) -> bool:
        self.fetch_rows(f"ALTER TABLE {name} ADD COLUMN {column} varchar(20) DEFAULT 'none'")
        return True


class ServerStore(SqlStore):
    """PostgreSQL or MySQL."""

    def __init__(self, url: str) -> None:
        self.db = ScratchDatabase(url)

    def locate_table(self, name: str) -> Mapping[str, Any]:
        return {"url": self.db.url, "table": name}

    def fetch_rows(self, statement: str) -> list[tuple[Any, ...]]:
        return [tuple(row.values()) for row in self.db.fetch_rows(statement)]

    def describe_table(self, name: str) -> Mapping[str, str]:
        rows = self.fetch_rows(
            "SELECT column_name, concat(data_type, is_nullable) FROM information_schema.columns "
            f"WHERE table_schema IN ('public', '{self.db.name}') AND table_name = '{name}' ORDER BY ordinal_position"
        )
        return dict(rows)


class SqliteStore(SqlStore):
    def __init__(self, folder: Path) -> None:
        self.roots = FolderRoots(folder)
        self._file = folder / "shop.db"

    def locate_table(self, name: str) -> Mapping[str, Any]:
        return {"path": self._file.name, "table": name}

    def fetch_rows(self, statement: str) -> list[tuple[Any, ...]]:
        with contextlib.closing(sqlite3.connect(self._file, isolation_level=None, timeout=60)) as db:
            return db.execute(statement).fetchall()

    def describe_table(self, name: str) -> Mapping[str, str]:
        return {row[1]: str(row[2:]) for row in self.fetch_rows(f"PRAGMA table_info({name})")}


class SqlAlchemyStore(SqliteStore):
    sink = SqlAlchemySink
    refuses = frozenset({"soft_delete", "keeping_mirror"})

    def locate_table(self, name: str) -> Mapping[str, Any]:
        self._file.touch()
        return {"url": f"sqlite:///{self._file.name}", "table": name}


class DuckDbStore(SqlStore):
    def __init__(self, folder: Path) -> None:
        self.roots = FolderRoots(folder)
        self._file = folder / "shop.duckdb"

    def locate_table(self, name: str) -> Mapping[str, Any]:
        return {"path": self._file.name, "table": name}

    def fetch_rows(self, statement: str) -> list[tuple[Any, ...]]:
        return query_file(self._file, statement)

    def read_table(self, name: str) -> list[Record]:
        columns = self.describe_table(name)
        listed = ", ".join(f'"{column}"::text' if "TIME" in kind else column for column, kind in columns.items())
        rows = self.fetch_rows(f"SELECT {listed} FROM {name}") if columns else []
        return [dict(zip(columns, row, strict=True)) for row in rows]

    def describe_table(self, name: str) -> Mapping[str, str]:
        query = f"SELECT column_name, data_type || is_nullable FROM duckdb_columns() WHERE table_name = '{name}'"
        return dict(self.fetch_rows(query))


class ClickHouseStore(SqlStore):
    sink = ClickHouseSink
    refuses = frozenset({"soft_delete", "keeping_mirror", "user_upsert"})
    column_types = WITHOUT_JSON
    table_options = " ENGINE = MergeTree"

    def __init__(self, port: int) -> None:
        self._db = Database(port)

    def locate_table(self, name: str) -> Mapping[str, Any]:
        return {"url": self._db.url, "table": name}

    def fetch_rows(self, statement: str) -> list[tuple[Any, ...]]:
        return [tuple(line.split("\t")) for line in self._db.execute(statement).decode().splitlines()]

    def read_table(self, name: str) -> list[Record]:
        return self._db.read_table(name)

    def _find_storage(self, name: str) -> str:
        return VERSIONS + name if self.describe_table(VERSIONS + name) else name

    def fill_column(self, name: str, column: str, text: str | None) -> bool:
        update = f"UPDATE {column} = {_quote_text(text)} WHERE 1 SETTINGS mutations_sync = 1"
        self.fetch_rows(f"ALTER TABLE {self._find_storage(name)} {update}")
        return True

    def add_column(self, name: str, column: str, default: str = "") -> bool:
        storage = self._find_storage(name)
        self.fetch_rows(f"ALTER TABLE {storage} ADD COLUMN {column} Nullable(String) {default}")
        if storage != name:
            self.fetch_rows(build_view(name, VERSIONS))
        return True

    def add_defaulted_column(self, name: str, column: str) -> bool:
        return self.add_column(name, column, "DEFAULT 'none'")

    def describe_table(self, name: str) -> Mapping[str, str]:
        where = f"database = currentDatabase() AND table = '{name}'"
        return dict(self.fetch_rows(f"SELECT name, type FROM system.columns WHERE {where}"))


class MongoStore(TableTarget):
    sink = MongoSink
    adapts_columns = True
    column_types = frozenset[str]()

    def __init__(self, url: str) -> None:
        self._url = f"{url}/{uuid.uuid4().hex}?directConnection=true"

    @contextlib.contextmanager
    def open_collection(self, name: str) -> Iterator[Any]:
        with MongoClient[Record](self._url) as client:
            yield client.get_default_database()[name]

    def locate_table(self, name: str) -> Mapping[str, Any]:
        return {"url": self._url, "collection": name}

    def read_table(self, name: str) -> list[Record]:
        with self.open_collection(name) as collection:
            return [*collection.find()]

    def create_table(self, name: str, schema: Schema, rows: Sequence[Record]) -> None:
        with self.open_collection(name) as collection:
            collection.database.create_collection(name)
            if schema.key not in ((), ("_id",)):
                collection.create_index([*schema.key], unique=True)
            if rows:
                collection.insert_many(map(dict, rows))

    def describe_table(self, name: str) -> Mapping[str, str]:
        return {}

    def add_column(self, name: str, column: str) -> bool:
        return True

    def fill_column(self, name: str, column: str, text: str | None) -> bool:
        with self.open_collection(name) as collection:
            collection.update_many({}, {"$set": {column: text}})
        return True


class LakeStore(TableTarget):
    adapts_columns = True
    column_types = WITHOUT_JSON

    def __init__(self, kind: str, folder: Path) -> None:
        self._kind = kind
        self._folder = folder
        self.sink = FORMATS[kind].sink
        self.roots = FolderRoots(folder)

    def locate_table(self, name: str) -> Mapping[str, Any]:
        return {"path": name}

    def read_table(self, name: str) -> list[Record]:
        return list(FORMATS[self._kind].read(self._folder, name).to_pylist())

    def describe_table(self, name: str) -> Mapping[str, str]:
        schema = FORMATS[self._kind].read(self._folder, name).schema
        return {field.name: f"{field.type} {field.nullable}".removeprefix("large_") for field in schema}

    def create_table(self, name: str, schema: Schema, rows: Sequence[Record]) -> None:
        fields = [
            pa.field(field.name, field.type.kind.replace("text", "string"), field.nullable) for field in schema.fields
        ]
        data = pa.Table.from_pylist([*rows], pa.schema(fields))
        if self._kind == "delta":
            write_deltalake(self._folder / name, data)
            return
        with SqlCatalog("user", uri="sqlite:///:memory:", warehouse=self._folder.as_uri()) as catalog:
            catalog.create_namespace("shop")
            table = catalog.create_table(f"shop.{name}", data.schema, location=(self._folder / name).as_uri())
            if rows:
                table.append(data)
        metadata = self._folder / name / "metadata"
        (metadata / "v1.metadata.json").write_bytes((metadata / Path(table.metadata_location).name).read_bytes())
        (metadata / "version-hint.text").write_text("1")

    def fill_column(self, name: str, column: str, text: str | None) -> bool:
        if self._kind == "delta":
            DeltaTable(self._folder / name).update({column: _quote_text(text)})
            return True
        with self._edit_iceberg_table(name) as table:
            rows = table.scan().to_arrow()
            index = rows.column_names.index(column)
            table.overwrite(rows.set_column(index, column, pa.array([text] * len(rows), pa.string())))
        return True

    def add_column(self, name: str, column: str) -> bool:
        if self._kind == "delta":
            DeltaTable(self._folder / name).alter.add_columns([DeltaField(column, PrimitiveType("string"))])
            return True
        with self._edit_iceberg_table(name) as table, table.update_schema() as schema:
            schema.add_column(column, StringType())
        return True

    @contextlib.contextmanager
    def _edit_iceberg_table(self, name: str) -> Iterator[Table]:
        metadata = self._folder / name / "metadata"
        version = int((metadata / "version-hint.text").read_text())
        with SqlCatalog("user", uri="sqlite:///:memory:", warehouse=self._folder.as_uri()) as catalog:
            catalog.create_namespace("shop")
            table = catalog.register_table(f"shop.{name}", (metadata / f"v{version}.metadata.json").as_uri())
            yield table
        written = (metadata / Path(table.metadata_location).name).read_bytes()
        (metadata / f"v{version + 1}.metadata.json").write_bytes(written)
        (metadata / "version-hint.text").write_text(str(version + 1))


STORES: dict[str, Callable[[Callable[[str], Any]], TableTarget]] = {
    "postgresql": lambda fixture: ServerStore(fixture("postgresql")),
    "mysql": lambda fixture: ServerStore(fixture("mysql8")),
    "sqlite": lambda fixture: SqliteStore(fixture("tmp_path")),
    "duckdb": lambda fixture: DuckDbStore(fixture("tmp_path")),
    "sqlalchemy": lambda fixture: SqlAlchemyStore(fixture("tmp_path")),
    "clickhouse": lambda fixture: ClickHouseStore(fixture("clickhouse")),
    "mongodb": lambda fixture: MongoStore(fixture("mongodb")),
    "delta": lambda fixture: LakeStore("delta", fixture("tmp_path")),
    "iceberg": lambda fixture: LakeStore("iceberg", fixture("tmp_path")),
}
"""Each gets a function that returns fixtures. The table suite and the test of combinations run on all of them."""
