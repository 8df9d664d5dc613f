"""Sources of each kind with private columns, and the tasks and keys that mask them."""

import csv
import functools
import hmac
import json
import shlex
import sqlite3
import threading
import uuid
from collections.abc import Iterator
from contextlib import closing
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pymongo
import pytest

from collect_node import Client
from node.commands.cli.app import run_command
from node.commands.terminal.failures import FAILED, OK, PARTLY
from tests.node.running import RunningNode, wait_until_ready
from tests.plugins.databases import ScratchDatabase
from tests.support.waiting import HANG_TIMEOUT, block_until

SECRET = "private"
Rows = list[dict[str, Any]]


def build_rows(*columns: str) -> Rows:
    return [{"id": number} | dict.fromkeys(columns, f"{SECRET}-{number}") | {"city": "Ulm"} for number in (1, 2)]


def query_sqlite(file: Path, statement: str) -> list[tuple[Any, ...]]:
    with closing(sqlite3.connect(file, isolation_level=None)) as db:
        return db.execute(statement).fetchall()


class Origin:
    """A source of one kind, and a task that copies it. `options`: the task's `[source]`."""

    def __init__(self, kind: str, root: Path, request: pytest.FixtureRequest) -> None:
        self.kind = kind
        self.name = f"names-{uuid.uuid4().hex[:8]}"
        self.folder = root / self.name
        self.folder.mkdir()
        self.is_submitted = False
        self._capsys = request.getfixturevalue("capsys")
        self.options: dict[str, Any] = {"plugin": kind, "path": f"{self.name}/people.{kind}", "stream": "people"}
        if kind == "sqlite":
            self.options = {"plugin": "sql", "path": f"{self.name}/source.db", "schema": "main"}
        elif kind == "http":
            self.options = {"plugin": kind, "url": self._serve_folder(request), "stream": "people"}
        elif kind == "postgresql-changes":
            self._postgres = ScratchDatabase(request.getfixturevalue("postgresql_logical"))
            self.options = {"plugin": kind, "url": self._postgres.url}
        elif kind.startswith("mongodb"):
            client: pymongo.MongoClient[Any] = pymongo.MongoClient(server := request.getfixturevalue("mongodb"))
            request.addfinalizer(client.close)
            self._mongo = client[self.name]
            host, _, query = server.partition("?")
            self.options = {"plugin": kind, "url": f"{'/'.join(host.split('/')[:3])}/{self.name}?{query}"}
        self.follows_log = kind.endswith("-changes")
        if self.follows_log:
            self.options["idle_timeout"] = 0.1

    def _serve_folder(self, request: pytest.FixtureRequest) -> str:
        server = ThreadingHTTPServer(
            ("127.0.0.1", 0), functools.partial(SimpleHTTPRequestHandler, directory=self.folder)
        )
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        request.addfinalizer(server.server_close)
        request.addfinalizer(server.shutdown)
        return f"http://127.0.0.1:{server.server_port}/people.json"

    def write_table(self, rows: Rows, table: str = "people") -> None:
        """Give a table these rows and their columns. A database keeps the table, and alters it."""
        file = self.folder / f"{table}.{self.kind}"
        if self.kind == "csv":
            with file.open("w", newline="") as stream:
                csv.writer(stream).writerows([rows[0], *(row.values() for row in rows)])
        elif self.kind == "parquet":
            pq.write_table(pa.Table.from_pylist(rows), file)
        elif self.kind == "jsonl":
            file.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
        elif self.kind == "http":
            file.with_suffix(".json").write_text(json.dumps(rows))
        elif self.kind.startswith("mongodb"):
            self._mongo[table].bulk_write([pymongo.ReplaceOne({"_id": row["id"]}, row, upsert=True) for row in rows])
        else:
            self._write_sql_table(rows, table)

    def _write_sql_table(self, rows: Rows, table: str) -> None:
        self.execute(f"CREATE TABLE IF NOT EXISTS {table} (id integer PRIMARY KEY)")
        listing = f"SELECT name FROM pragma_table_info('{table}')"
        if self.kind != "sqlite":
            listing = f"SELECT column_name FROM information_schema.columns WHERE table_name = '{table}'"
        existing = {name for (name,) in self.execute(listing)}
        statements = [f"ALTER TABLE {table} ADD {name} text" for name in rows[0] if name not in existing]
        statements += [f"ALTER TABLE {table} DROP {name}" for name in existing - rows[0].keys()]
        values = ", ".join(str(tuple(row.values())) for row in rows)
        for statement in (
            *statements,
            f"DELETE FROM {table}",
            f"INSERT INTO {table} ({', '.join(rows[0])}) VALUES {values}",
        ):
            self.execute(statement)

    def execute(self, statement: str) -> list[tuple[Any, ...]]:
        if self.kind == "sqlite":
            return query_sqlite(self.folder / "source.db", statement)
        return [tuple(row.values()) for row in self._postgres.fetch_rows(statement)]

    def collect(self, line: str, *codes: int) -> str:
        code = run_command(shlex.split(line.replace("NAME", self.name)))
        output = "".join(self._capsys.readouterr())
        assert code in (codes or (OK,)), output
        return output

    def write_task(self, sink: dict[str, Any] | None = None, **more: Any) -> None:
        own = {"plugin": "sql", "path": f"{self.name}/copy.db", "table": "{stream}"}
        mode = "incremental" if self.follows_log else "full"
        task = {"name": self.name, "mode": mode, "source": self.options, "sink": sink or own, **more}
        Path("task.json").write_text(json.dumps(task))

    def run(self, options: str = "", *, fails: bool = False) -> str:
        """Run the task. Returns all that the user is told."""
        line = f"run NAME {options}" if self.is_submitted else "submit task.json"
        self.is_submitted = True
        output = self.collect(line)
        output += self.collect(f"task wait NAME --timeout {HANG_TIMEOUT:g}s", *((FAILED, PARTLY) if fails else (OK,)))
        return output + self.collect("show NAME") + self.collect("task errors NAME")

    def wait_for_records(self, counter: str, count: int) -> None:
        def has_records() -> bool:
            run = json.loads(self.collect("show NAME -o json"))["run"] or {}
            return bool(run.get("records", {}).get(counter, 0) >= count)

        block_until(has_records, lambda: f"fewer than {count} records were {counter}", every=0.1)

    def select(self, columns: str, table: str = "people") -> list[tuple[Any, ...]]:
        return query_sqlite(self.folder / "copy.db", f"SELECT {columns} FROM {table} ORDER BY id")

    def has_leaked(self) -> bool:
        return any(SECRET.encode() in file.read_bytes() for file in self.folder.glob("copy.db*"))


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with closing(RunningNode(tmp_path_factory.mktemp("node"), settings={"network.allow": "127.0.0.0/8"})) as running:
        running.run(wait_until_ready(running.app))
        yield running


@pytest.fixture
def origin(request: pytest.FixtureRequest, mesh: RunningNode) -> Iterator[Origin]:
    origin = Origin(getattr(request, "param", "sqlite"), mesh.root, request)
    origin.write_table(build_rows("email"))
    yield origin
    if origin.is_submitted:
        origin.collect("task delete NAME --yes")


def for_kinds(*kinds: str) -> pytest.MarkDecorator:
    marks = {kind: [pytest.mark.slow] * kind.startswith(("postgresql", "mongodb")) for kind in kinds}
    return pytest.mark.parametrize("origin", [pytest.param(kind, marks=marks[kind]) for kind in kinds], indirect=True)


def build_hash_mask(secret: str) -> dict[str, Any]:
    return {"plugin": "fields", "mask": {"email": "hash"}, "mask_key": {"secret": secret}}


def store_key(key: str) -> str:
    """Give the secret of the hashes this value, and return its name."""
    with Client() as client:
        client.store_secret("HASH_KEY", key)
    return "HASH_KEY"


def list_hashes(key: str, count: int) -> list[tuple[str]]:
    return [(hmac.digest(key.encode(), f"{SECRET}-{n}".encode(), "sha256").hex(),) for n in range(1, count + 1)]
