"""Runs a task repeatedly on a real node, and reads and edits what each kind of sink has stored."""

import contextlib
import dataclasses
import sqlite3
import uuid
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import duckdb
import pytest
from deltalake import DeltaTable
from pymongo import MongoClient

from collect_node import AsyncClient
from collect_node.schema.tasks import TERMINAL, Run
from tests.integration import destinations
from tests.node.running import RunningNode, wait_until_ready
from tests.plugins.databases import ScratchDatabase
from tests.plugins.lakes.formats import FORMATS
from tests.scenarios.mesh import wait_until


@dataclasses.dataclass
class Target:
    """`edit` changes the row with the id 1, and keeps the number of rows."""

    sink: dict[str, Any]
    read_ids: Callable[[], list[int]]
    edit: Callable[[], object] | None = None


@dataclasses.dataclass
class Job:
    client: AsyncClient
    root: Path
    name: str

    def write(self, suffix: str, content: bytes) -> str:
        (self.root / f"{self.name}-in.{suffix}").write_bytes(content)
        return f"{self.name}-in.{suffix}"

    async def submit(self, source: dict[str, Any], sink: dict[str, Any], **more: Any) -> Run:
        await self.client.submit_task({"name": self.name, "source": source, "sink": sink, **more})
        return await self._wait_for_run(None)

    async def run(self, **body: Any) -> Run:
        return await self._wait_for_run((await self.client.control_task(self.name, "run", body)).started_run)

    async def _wait_for_run(self, run: str | None) -> Run:
        async def has_ended() -> bool:
            task = await self.client.get_task(self.name, run=run)
            return task.state in TERMINAL and task.run is not None and task.run.state in TERMINAL

        await wait_until(has_ended, f"the run of {self.name}", within=120, every=0.02)
        ended = (await self.client.get_task(self.name, run=run)).run
        assert ended is not None
        return ended


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("node")


@pytest.fixture(scope="module")
def node(root: Path) -> Iterator[RunningNode]:
    with contextlib.closing(RunningNode(root, settings={"network.allow": "127.0.0.1"})) as running:
        running.run(wait_until_ready(running.app))
        yield running


@pytest.fixture
async def job(node: RunningNode, root: Path) -> AsyncIterator[Job]:
    async with AsyncClient([node.url]) as client:
        yield Job(client, root, f"t{uuid.uuid4().hex}")


def run_sqlite(path: Path, statement: str) -> list[Any]:
    with contextlib.closing(sqlite3.connect(path, isolation_level=None, timeout=60)) as db:
        return [row[0] for row in db.execute(statement)]


def run_duckdb(path: Path | str, statement: str) -> list[Any]:
    with duckdb.connect(path) as db:
        return [row[0] for row in db.execute(statement).fetchall()]


def build_sql_target(sink: dict[str, Any], run: Callable[[str], list[Any]]) -> Target:
    return Target(
        sink | {"table": "orders"},
        lambda: sorted(map(int, run("SELECT id FROM orders"))),
        lambda: run("UPDATE orders SET name = 'x' WHERE name = 'a'"),
    )


def build_mongodb_target(url: str) -> Target:
    destination = destinations.MongoDestination(url)

    def edit() -> None:
        with MongoClient[dict[str, Any]](destination.sink["url"]) as client:
            client.get_default_database().orders.update_one({"name": "a"}, {"$set": {"name": "x"}})

    return Target(destination.sink, lambda: [*map(int, destination.read_ids())], edit)


def build_file_target(kind: str, path: Path) -> Target:
    def read_ids() -> list[int]:
        files = [str(file) for file in path.rglob(f"*.{kind}") if file.stat().st_size]
        return sorted(int(row) for file in files for row in run_duckdb(":memory:", f"SELECT id FROM '{file}'"))

    def edit() -> None:
        file = min(path.rglob(f"*.{kind}"))
        file.write_bytes(file.read_bytes().replace(b"a", b"x"))

    return Target({"plugin": kind, "path": path.name}, read_ids, edit)


def build_target(kind: str, root: Path, request: pytest.FixtureRequest | None = None) -> Target:
    path = root / f"out{uuid.uuid4().hex}"
    if kind in ("sqlite", "duckdb", "sqlalchemy"):
        file = path.with_suffix(".duckdb" if kind == "duckdb" else ".db")
        run = run_duckdb if kind == "duckdb" else run_sqlite
        sink = {"plugin": "sql", "path": file.name}
        if kind == "sqlalchemy":
            sink = {"plugin": kind, "url": f"sqlite+pysqlite:///{file.name}"}
        return build_sql_target(sink, lambda statement: run(file, statement))
    if kind in FORMATS:
        edit = (lambda: DeltaTable(path).update({"name": "'x'"}, predicate="name = 'a'")) if kind == "delta" else None
        return Target(
            {"plugin": kind, "path": path.name},
            lambda: sorted(map(int, FORMATS[kind].read(root, path.name)["id"].to_pylist())),
            edit,
        )
    if kind in ("csv", "jsonl", "parquet"):
        return build_file_target(kind, path)
    assert request is not None
    url = request.getfixturevalue(kind)
    if kind == "mongodb":
        return build_mongodb_target(url)
    database = ScratchDatabase(url)
    return build_sql_target(
        {"plugin": "sql", "url": database.url},
        lambda statement: [next(iter(row.values())) for row in database.fetch_rows(statement)],
    )
