"""A PostgreSQL database and tasks that copy it, with outside evidence that they never load a row again."""

import asyncio
import functools
from pathlib import Path
from typing import Any

import duckdb

from tests.plugins.databases import ScratchDatabase, connect_session, query_file, query_sqlite
from tests.scenarios.mesh import Node, submit_task, wait_for_end, wait_until

SELECT = "SELECT id, version, email FROM {} ORDER BY id"


def select_rows(place: str, table: str) -> list[tuple[Any, ...]]:
    """Read a table of the shop from PostgreSQL, SQLite, DuckDB or a folder of Parquet files."""
    if place.startswith("postgresql:"):
        with connect_session(place) as session:
            return [tuple(row) for row in session.run(SELECT.format(table))]
    if place.endswith("/"):
        return duckdb.execute(SELECT.format(f"'{place}{table}/*.parquet'")).fetchall()
    return (query_sqlite if place.endswith(".db") else query_file)(Path(place), SELECT.format(table))


class Shop(ScratchDatabase):
    """A source whose column `version` is a cursor."""

    TABLES = ("orders", "customers")

    def __init__(self, server: str) -> None:
        super().__init__(server)
        self.change_tables("CREATE TABLE {} (id serial PRIMARY KEY, version serial, email text, card text)")
        self.add_rows()

    def change_tables(self, statement: str) -> None:
        self.run(*map(statement.format, self.TABLES))

    def add_rows(self) -> None:
        self.change_tables("INSERT INTO {} (email, card) SELECT md5(n::text), n FROM generate_series(1, 100) n")

    def set_first_email(self, email: str) -> None:
        """Change a row behind the cursor."""
        self.change_tables(f"UPDATE {{}} SET email = '{email}' WHERE id = 1")


class ShopTasks:
    """Two incremental tasks and two mirrors. One of each masks a column, and runs only on the node `pinned_to`.

    After the first load, the first row of each copy is altered. Another load would undo that, even one that skips equal
    rows. The first hundred rows must also keep their `xmin`, the transaction that wrote them.
    """

    def __init__(self, server: str, node: Node, *, pinned_to: Node) -> None:
        self._node = node
        self._pinned_to = pinned_to
        self._shop = Shop(server)
        self._sinks = {name: ScratchDatabase(server) for name in ("nightly", "nightly-mask", "mirror", "mirror-mask")}
        self._first_rows: list[object] = []

    def _build_spec(self, name: str) -> dict[str, Any]:
        sink = {"plugin": "sql", "url": self._sinks[name].url, "table": "{stream}"}
        spec: dict[str, Any] = {"name": name, "mode": "incremental", "sink": sink}
        if name.startswith("mirror"):
            spec["source"] = {"plugin": "postgresql-changes", "url": self._shop.url, "idle_timeout": "never"}
            sink["on_delete"] = "delete"
        else:
            spec["source"] = {"plugin": "sql", "url": self._shop.url}
            spec["incremental"] = {"field": "version"}
        if name.endswith("mask"):
            spec["transform"] = [{"plugin": "fields", "mask": {"card": "last4"}}]
            spec["placement"] = {"nodes": [self._pinned_to.name]}
        return spec

    async def start(self) -> None:
        for name in self._sinks:
            await submit_task(self._node, self._build_spec(name))
        await self._wait_for_copies(first_id=1)
        for sink in self._sinks.values():
            sink.run(*(f"UPDATE {table} SET email = 'kept' WHERE id = 1" for table in Shop.TABLES))
        self._first_rows = self._read_first_rows()

    async def check_progress(self) -> None:
        """Change the source, and check that only these changes reach the copies."""
        await asyncio.to_thread(self._shop.add_rows)
        update = "UPDATE {} SET version = DEFAULT, email = md5(email) WHERE id > 100 AND id % 7 = 0"
        await asyncio.to_thread(self._shop.change_tables, update)
        for name in ("nightly", "nightly-mask"):
            await submit_task(self._node, self._build_spec(name))
        await self._wait_for_copies(first_id=2)
        assert await asyncio.to_thread(self._read_first_rows) == self._first_rows

    async def finish(self) -> None:
        """Give the altered row to the source too, compare all rows, and delete the tasks."""
        await self.check_progress()
        self._shop.set_first_email("kept")
        await self._wait_for_copies(first_id=1)
        async with self._node.open_client() as client:
            for name in self._sinks:
                await client.control_task(name, "delete")

    def _read_first_rows(self) -> list[object]:
        query = "SELECT xmin, * FROM {} WHERE id <= 100 ORDER BY id"
        return [sink.fetch_rows(query.format(table)) for sink in self._sinks.values() for table in Shop.TABLES]

    def _equals_source(self, sink: ScratchDatabase, first_id: int) -> bool:
        queries = {table: SELECT.format(f"{table} WHERE id >= {first_id}") for table in Shop.TABLES}
        return all(
            sink.read_table(table) and sink.fetch_rows(query) == self._shop.fetch_rows(query)
            for table, query in queries.items()
        )

    async def _wait_for_copies(self, first_id: int) -> None:
        for name, sink in self._sinks.items():
            is_equal = functools.partial(asyncio.to_thread, self._equals_source, sink, first_id)
            await wait_until(is_equal, f"{name} equals its source", 180, 1)
            if name.startswith("nightly"):
                assert (await wait_for_end(self._node, name)).state == "succeeded"
