"""A table with columns of many types in each system, which is written and read with that system's own client."""

import contextlib
import datetime as dt
import json
import random
import sqlite3
import uuid
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from bson import Decimal128, Int64
from bson.codec_options import CodecOptions, DatetimeConversion
from pymongo import MongoClient

from tests.plugins.databases import ScratchDatabase
from tests.scenarios.mesh import Mesh

Rows = list[dict[str, Any]]
ROWS = 1200


class Declarations(NamedTuple):
    """The type of one column in each system, as its catalog spells it."""

    postgresql: str
    mysql: str
    sqlite: str
    mongodb: type
    parquet: str


COLUMNS = {
    "id": Declarations("bigint", "bigint", "INTEGER", Int64, "BIGINT"),
    "big": Declarations("bigint", "bigint", "INTEGER", Int64, "BIGINT"),
    "flag": Declarations("boolean", "tinyint(1)", "BOOLEAN", bool, "BOOLEAN"),
    "ratio": Declarations("double precision", "double", "REAL", float, "DOUBLE"),
    "price": Declarations("numeric(12,2)", "decimal(12,2)", "DECIMAL(12,2)", Decimal128, "DECIMAL(12,2)"),
    "exact": Declarations("numeric(30,10)", "decimal(30,10)", "DECIMAL_TEXT(30,10)", Decimal128, "DECIMAL(30,10)"),
    "name": Declarations("text", "longtext", "TEXT", str, "VARCHAR"),
    "data": Declarations("bytea", "longblob", "BLOB", bytes, "BLOB"),
    "day": Declarations("date", "date", "DATE", dt.datetime, "DATE"),
    "seen": Declarations("timestamp without time zone", "datetime(6)", "DATETIME", dt.datetime, "TIMESTAMP"),
    "doc": Declarations("jsonb", "json", "JSON_TEXT", dict, "JSON"),
}


def generate_rows(chance: random.Random) -> Rows:
    """The first 600 rows, more than one page, have only nulls."""

    def generate_row(number: int) -> dict[str, Any]:
        text = "".join(chance.choices("ab,\"'\\\n\t é€😀0", k=chance.randrange(6)))
        moment = dt.datetime(1000, 1, 1) + dt.timedelta(milliseconds=chance.randrange(284_000_000_000_000))  # noqa: DTZ001
        row = {
            "big": chance.choice([-(2**63), 2**63 - 1, 0, chance.getrandbits(62)]),
            "flag": chance.random() < 0.5,
            "ratio": chance.choice([1.0, 1.7976931348623157e308, chance.random(), chance.random() * 1e-200]),
            "price": Decimal(f"{chance.randrange(-(10**12) + 1, 10**12)}E-2"),
            "exact": Decimal(f"{chance.randrange(-(10**30) + 1, 10**30)}E-10"),
            "name": chance.choice([text, "01067", "null", "2024-01-31"]),
            "data": chance.randbytes(chance.randrange(5)),
            "day": moment.date(),
            "seen": moment,
            "doc": {"text": text, "items": [number, None, {"half": 0.5}]},
        }
        return {"id": number} | {name: row[name] if number >= 600 and chance.random() > 0.1 else None for name in row}

    return [generate_row(number) for number in range(ROWS)]


class System:
    """A table `name` in one system."""

    plugin: dict[str, Any]

    def load(self, rows: Rows) -> None:
        raise NotImplementedError

    def read(self) -> tuple[dict[str, Any], Rows]:
        """Return the types of the columns, and the rows."""
        raise NotImplementedError

    def read_key(self) -> list[str] | None:
        """Return the primary key; None if the system declares none."""
        return None


def declare_table(system: str) -> str:
    columns = ", ".join(f"{name} {getattr(types, system)}" for name, types in COLUMNS.items())
    return f"CREATE TABLE t ({columns}, PRIMARY KEY (id))"


def to_sql_value(value: Any) -> Any:
    if isinstance(value, dict):
        return json.dumps(value)
    return str(value) if isinstance(value, Decimal | dt.date) else value


class Server(System):
    def __init__(self, system: str, url: str) -> None:
        self.system, self.db = system, ScratchDatabase(url)
        self.plugin = {"plugin": "sql", "url": self.db.url, "table": "t"}

    def load(self, rows: Rows) -> None:
        values = ", ".join(f"({', '.join(self._spell(to_sql_value(value)) for value in row.values())})" for row in rows)
        charset = " CHARSET utf8mb4" * (self.system == "mysql")
        self.db.run(declare_table(self.system) + charset, f"INSERT INTO t VALUES {values}")

    def _spell(self, value: Any) -> str:
        if isinstance(value, bytes):
            return f"x'{value.hex()}'" if self.system == "mysql" else f"'\\x{value.hex()}'"
        if isinstance(value, str):
            escaped = value.replace("\\", "\\\\") if self.system == "mysql" else value
            return "'" + escaped.replace("'", "''") + "'"
        return "NULL" if value is None else repr(value)

    def read(self) -> tuple[dict[str, Any], Rows]:
        catalog = 'SELECT attname "Field", format_type(atttypid, atttypmod) "Type" FROM pg_attribute'
        query = "SHOW COLUMNS FROM t" if self.system == "mysql" else f"{catalog} WHERE attrelid = 't'::regclass"
        types = {row["Field"]: row["Type"].replace("timestamp(6)", "timestamp") for row in self.db.fetch_rows(query)}
        return types, self.db.read_table("t")

    def read_key(self) -> list[str]:
        return [
            row["name"]
            for row in self.db.fetch_rows(
                "SELECT column_name AS name FROM information_schema.key_column_usage WHERE table_name = 't' AND "
                f"'{self.db.name}' IN (table_schema, table_catalog)"
            )
        ]


class Sqlite(System):
    def __init__(self, path: Path) -> None:
        self.path, self.plugin = path, {"plugin": "sql", "path": path.name, "table": "t"}

    def load(self, rows: Rows) -> None:
        with contextlib.closing(sqlite3.connect(self.path)) as db, db:
            db.execute(declare_table("sqlite"))
            marks = ", ".join("?" * len(COLUMNS))
            db.executemany(f"INSERT INTO t VALUES ({marks})", [[*map(to_sql_value, row.values())] for row in rows])

    def read(self) -> tuple[dict[str, Any], Rows]:
        return {row["name"]: row["type"] for row in self._fetch("PRAGMA table_info(t)")}, self._fetch("SELECT * FROM t")

    def read_key(self) -> list[str]:
        return [row["name"] for row in self._fetch("PRAGMA table_info(t)") if row["pk"]]

    def _fetch(self, query: str) -> Rows:
        with contextlib.closing(sqlite3.connect(self.path)) as db:
            db.row_factory = sqlite3.Row
            return list(map(dict, db.execute(query)))


class Mongo(System):
    def __init__(self, url: str) -> None:
        self.url, self.name = url, f"t{uuid.uuid4().hex}"
        self.plugin = {"plugin": "mongodb", "url": f"{url}/routes?directConnection=true", "collection": self.name}

    def load(self, rows: Rows) -> None:
        def to_bson(value: Any) -> Any:
            if type(value) is dt.date:
                return dt.datetime.combine(value, dt.time())
            convert: Any = {int: Int64, Decimal: Decimal128}.get(type(value))
            return convert(value) if convert else value

        self.insert([{"_id": row["id"]} | {name: to_bson(value) for name, value in row.items()} for row in rows])

    def insert(self, documents: Rows) -> None:
        with MongoClient[Any](self.url, directConnection=True) as client:
            client.routes[self.name].insert_many(documents)

    def find(self, document_class: Any = dict) -> list[Any]:
        options = CodecOptions(document_class, datetime_conversion=DatetimeConversion.DATETIME_AUTO)
        with MongoClient[Any](self.url, directConnection=True) as client:
            return list(client.routes.get_collection(self.name, options).find(sort=[("_id", 1)]))

    def read(self) -> tuple[dict[str, Any], Rows]:
        rows = self.find()
        classes = {name: {type(row[name]) for row in rows} - {type(None)} for name in COLUMNS}
        return {name: used.pop() if len(used) == 1 else used for name, used in classes.items()}, rows


class Parquet(System):
    def __init__(self, folder: Path) -> None:
        self.folder, self.plugin = folder, {"plugin": "parquet", "path": folder.name, "native_types": True}

    def load(self, rows: Rows) -> None:
        table = pa.Table.from_pylist([row | {"doc": to_sql_value(row["doc"])} for row in rows])  # noqa: F841
        casts = ", ".join(f"{name}::{types.parquet} AS {name}" for name, types in COLUMNS.items())
        with duckdb.connect() as db:
            db.execute(f"COPY (SELECT {casts} FROM \"table\") TO '{self.folder}.parquet'")
        self.plugin = {"plugin": "parquet", "path": f"{self.folder.name}.parquet"}

    def read(self) -> tuple[dict[str, Any], Rows]:
        with duckdb.connect() as db:
            types = {row[0]: row[1] for row in db.execute(f"DESCRIBE FROM '{self.folder}/*.parquet'").fetchall()}
        return types, [row for file in self.folder.glob("*.parquet") for row in pq.read_table(file).to_pylist()]


def open_system(request: pytest.FixtureRequest, system: str, path: Path) -> System:
    match system:
        case "postgresql" | "mysql":
            return Server(system, request.getfixturevalue("mysql8" if system == "mysql" else system))
        case "mongodb":
            return Mongo(request.getfixturevalue(system))
    return Sqlite(path.with_suffix(".db")) if system == "sqlite" else Parquet(path)


def create_mesh(folder: Path) -> Mesh:
    mesh = Mesh(folder, ["a"])
    mesh.config.write_text(f'{mesh.config.read_text()}[network]\nallow = ["127.0.0.1"]\n')
    return mesh
