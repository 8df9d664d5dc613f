"""A nightly copy of orders, with the means to change its source and its sink between two calls."""

import contextlib
import sqlite3
from pathlib import Path
from typing import Any

import pytest

from tests.node.commands.copy.conftest import read_result
from tests.plugins.shared.tables.stores import STORES, MongoStore, SqlStore

SOURCES = {
    "table": ["shop.db", "--table=orders"],
    "tables": ["shop.db"],
    "targets": ["sqlite:///{target.id}.db", "--table=orders", "--targets=shops.csv"],
}


class Nights:
    """A job that has copied the first ten orders."""

    def __init__(self, request: pytest.FixtureRequest, sink: str, source: str, *options: str) -> None:
        self.sink: Any = STORES[sink](request.getfixturevalue)
        place = self.sink.locate_table("")
        url = place.get("url", "").replace("sqlite:///", f"sqlite+pysqlite:///{Path.cwd().parent}/")
        self.job = [*SOURCES[source], url or f"../{place['path']}", "--incremental=version", *options]
        Path("shops.csv").write_text("id\nshop\n")
        for table in ("orders", "items"):
            self.execute(f"CREATE TABLE {table} (id integer PRIMARY KEY, version integer NOT NULL)")
        self.add_rows(*range(1, 11))
        assert not self.copy()

    def execute(self, statement: str) -> list[Any]:
        with contextlib.closing(sqlite3.connect("shop.db", isolation_level=None)) as db:
            return db.execute(statement).fetchall()

    def add_rows(self, *keys: int) -> None:
        """Insert or update these rows, each with the next version."""
        for key in keys:
            self.execute(f"REPLACE INTO orders SELECT {key}, coalesce(max(version), 0) + 1 FROM orders")

    def copy(self, *options: str) -> str:
        """Return the warning of a successful call, or ""."""
        warnings = read_result(*self.job, *options).warnings
        assert len(warnings) <= 1, warnings
        return "".join(warnings)

    def delete_copied_rows(self, first: int, last: int) -> None:
        if isinstance(self.sink, MongoStore):
            with self.sink.open_collection("orders") as orders:
                orders.delete_many({"id": {"$gte": first, "$lte": last}})
        else:
            self.sink.fetch_rows(f"DELETE FROM orders WHERE id BETWEEN {first} AND {last}")

    def undo_updates(self) -> None:
        if isinstance(self.sink, SqlStore):
            self.sink.fetch_rows("UPDATE orders SET version = id")
        else:
            with self.sink.open_collection("orders") as orders:
                orders.update_many({}, [{"$set": {"version": "$id"}}])

    def assert_equal(self, where: str = "true") -> None:
        stored = sorted((row["id"], row["version"]) for row in self.sink.read_table("orders"))
        assert stored == self.execute(f"SELECT * FROM orders WHERE {where} ORDER BY id")
