"""A database, an API and tasks that copy them, with outside evidence that they lose no row and load none again."""

import asyncio
import contextlib
import datetime as dt
import functools
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import duckdb
from aiohttp import web
from aiohttp.test_utils import TestServer

from tests.plugins.databases import ScratchDatabase, connect_session, query_file, query_sqlite
from tests.scenarios.mesh import Node, set_rate, submit_task, wait_for_end, wait_for_records, wait_until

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


async def run_task(node: Node, spec: dict[str, Any]) -> None:
    """Submit a task, or run it again. The run must succeed without a warning."""
    task = await wait_for_end(node, (await submit_task(node, spec)).id)
    assert task.run is not None
    assert (task.state, task.run.warnings) == ("succeeded", []), task


class TargetsTask:
    """An incremental task for two shops. A row changes behind each cursor, which only another load would see."""

    def __init__(self, server: str, *, pinned_to: Node) -> None:
        self._node = pinned_to
        self._shops = [Shop(server), Shop(server)]
        self._sink = ScratchDatabase(server)
        self._has_run = False
        self.spec = {
            "name": "targets",
            "mode": "incremental",
            "incremental": {"field": "version"},
            "targets": {"values": [{"id": shop.name} for shop in self._shops]},
            "source": {"plugin": "sql", "url": f"{server}/{{target.id}}", "table": "orders"},
            "sink": {"plugin": "sql", "url": self._sink.url, "table": "orders"},
            "placement": {"nodes": [pinned_to.name]},
        }
        self.first_target = self._shops[0].name

    async def check_progress(self) -> None:
        for shop in self._shops:
            shop.add_rows()
            shop.set_first_email("loaded again" if self._has_run else "first")
        await run_task(self._node, self.spec)
        self._has_run = True

        for shop in self._shops:
            shop.set_first_email("first")
            copied = select_rows(self._sink.url, f"orders WHERE _target = '{shop.name}'")
            assert copied == select_rows(shop.url, "orders")


class EventsApi:
    """An API with pages and the parameter `since`, and an incremental copy of it in a database."""

    PAGE_ROWS = 7

    def __init__(self, server: str) -> None:
        self.url = ""
        self.sink = ScratchDatabase(server)
        self._events: list[dict[str, Any]] = []
        self._served: set[int] = set()
        self.time_type: type | None = None
        """The type in which the first run has stored the times."""

    @contextlib.asynccontextmanager
    async def serve(self) -> AsyncIterator[None]:
        app = web.Application()
        app.router.add_get("/events", self._list_events)
        async with TestServer(app, host="127.0.0.1") as server:
            self.url = f"http://127.0.0.1:{server.port}/events"
            yield

    async def _list_events(self, request: web.Request) -> web.Response:
        since = dt.datetime.fromisoformat(request.query.get("since", "2000-01-01T00:00:00Z"))
        events = [event for event in self._events if dt.datetime.fromisoformat(event["at"]) >= since]
        start = int(request.query.get("skip", 0))
        end = start + self.PAGE_ROWS
        self._served.update(event["id"] for event in events[start:end])
        link = str(request.url.update_query(skip=end)) if end < len(events) else None
        return web.json_response({"results": events[start:end], "next": link})

    def build_spec(self, name: str, *, pinned_to: Node) -> dict[str, Any]:
        paging = {"records": "results", "next": "next"}
        return {
            "name": name,
            "mode": "incremental",
            "incremental": {"field": "at"},
            "source": {"plugin": "http", "url": self.url, "params": {"since": "{since}"}, **paging},
            "sink": {"plugin": "sql", "url": self.sink.url, "table": "events", "key": ["id"]},
            "placement": {"nodes": [pinned_to.name]},
        }

    @contextlib.contextmanager
    def expect_progress(self) -> Iterator[None]:
        """Add events. The block must copy them, request none below the cursor, and keep the types of the columns."""
        known = len(self._events)
        for number in range(known, known + 20):
            at = dt.datetime(2020, 1, 1, tzinfo=dt.UTC) + dt.timedelta(days=number, seconds=number)
            self._events.append({"id": number, "at": f"{at:%Y-%m-%dT%H:%M:%SZ}"})
        self._served.clear()
        yield

        assert min(self._served) >= known - 1
        rows = self.sink.fetch_rows("SELECT id, at FROM events ORDER BY id")
        self.time_type = self.time_type or type(rows[0]["at"])
        parse = str if self.time_type is str else dt.datetime.fromisoformat
        assert rows == [event | {"at": parse(event["at"])} for event in self._events]


class SlowCopies:
    """Copies of a table in several shards. For each write mode, one runs on `pinned_to`, and one anywhere."""

    ROWS = 24_000
    SLOW_RATE = 150
    DIGEST = "SELECT count(*), md5(string_agg(concat_ws(',', id, version, email), ';' ORDER BY id)) FROM {}"

    def __init__(self, server: str, node: Node, *, pinned_to: Node) -> None:
        self._node = node
        self._shop = Shop(server)
        self._sink = ScratchDatabase(server)
        self._specs: dict[str, dict[str, Any]] = {}
        for mode in ("replace", "append", "upsert"):
            self._specs[f"any{mode}"] = self._build_spec(f"any{mode}", mode)
            pinned = self._build_spec(f"pinned{mode}", mode)
            self._specs[f"pinned{mode}"] = pinned | {"placement": {"nodes": [pinned_to.name]}}

    def _build_spec(self, name: str, mode: str) -> dict[str, Any]:
        spec: dict[str, Any] = {
            "name": name,
            "source": {"plugin": "sql", "url": self._shop.url, "table": "orders"},
            "sink": {"plugin": "sql", "url": self._sink.url, "table": name, "mode": mode},
            "limits": {"shards": 3, "concurrency": 2, "batch_records": 200, "rate": self.SLOW_RATE},
        }
        if mode != "replace":
            spec |= {"mode": "incremental", "incremental": {"field": "version"}}
        return spec

    @contextlib.asynccontextmanager
    async def keep_running(self) -> AsyncIterator[None]:
        """Each copy commits a part of its rows before the block, and the rest after it."""
        self._shop.run(f"INSERT INTO orders (email) SELECT md5(n::text) FROM generate_series(1, {self.ROWS}) n")
        for spec in self._specs.values():
            await submit_task(self._node, spec)
        for name in self._specs:
            await wait_for_records(self._node, name, 1)
        yield

        for name in self._specs:
            await wait_for_records(self._node, name, 0)  # it fails if the run has ended
            await set_rate(self._node, name, 1e6)
        expected = self._shop.fetch_rows(self.DIGEST.format("orders"))
        for name in self._specs:
            task = await wait_for_end(self._node, name)
            assert task.state == "succeeded", task
            assert self._sink.fetch_rows(self.DIGEST.format(name)) == expected, name
            await set_rate(self._node, name, self.SLOW_RATE)
