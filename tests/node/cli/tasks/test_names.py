"""A name binds, or the table stops; masks fail closed. Every kind of source, through a real node.

The copy is a SQLite file. Its bytes and plain SELECTs judge the result.
"""

import csv
import functools
import hmac
import json
import os
import shlex
import sqlite3
import subprocess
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
from redis import Redis

from collect_node import Client
from node.cli.app import run_command
from node.terminal.failures import FAILED, OK, PARTLY
from tests.node.copy.conftest import COMMAND
from tests.node.running import RunningNode, wait_until_ready
from tests.plugins.databases import ScratchDatabase
from tests.support.waiting import HANG_TIMEOUT, block_until

pytestmark = [pytest.mark.slow, pytest.mark.core]

SECRET = "private"
MASK = {"plugin": "fields", "mask": {"email": "redact"}}
KINDS = ("csv", "parquet", "jsonl", "http", "sqlite", "mongodb", "postgresql-changes", "mongodb-changes")
DATABASES = ("sqlite", "mongodb", "postgresql-changes", "mongodb-changes")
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


@for_kinds(*KINDS)
def test_a_misspelt_mask_stops_before_a_row_is_written(origin: Origin) -> None:
    origin.write_task(transform=[{"plugin": "fields", "mask": {"emial": "redact"}}])
    assert "did you mean 'email'?" in origin.run(fails=True)
    assert not origin.has_leaked()


@pytest.mark.parametrize(
    "options",
    [
        {"drop": ["emial"]},
        {"keep": ["id", "emial"]},
        {"rename": {"emial": "mail"}},
        {"types": {"emial": "text"}},
        {"where": "emial <> ''"},
        {"compute": {"lower": "lower(emial)"}},
        {"flatten": ".", "mask": {"EMAIL": "redact"}},
    ],
    ids=str,
)
@for_kinds("jsonl")
def test_every_option_binds(origin: Origin, options: dict[str, Any]) -> None:
    origin.write_task(transform=[{"plugin": "fields", **options}])
    assert "did you mean 'email'?" in origin.run(fails=True)
    assert not origin.has_leaked()


@pytest.mark.parametrize("option", [{"partition": ["citty"]}, {"columns": ["id", "citty"]}])
def test_the_names_in_a_sink_bind(origin: Origin, option: dict[str, Any]) -> None:
    origin.write_task({"plugin": "csv", "path": f"{origin.name}/out", **option})
    assert "did you mean 'city'?" in origin.run(fails=True)


@pytest.mark.parametrize("option", [{"key": ["citty"]}, {"types": {"City": "text"}}], ids=str)
@for_kinds("jsonl", "http")
def test_the_names_in_a_sink_bind_to_a_sample(origin: Origin, option: dict[str, Any]) -> None:
    origin.write_task({"plugin": "sql", "path": f"{origin.name}/copy.db", "table": "people", **option})
    assert "did you mean 'city'?" in origin.run(fails=True)
    assert not origin.has_leaked()


def test_a_value_that_is_left_out_before_the_mask_is_not_quoted(origin: Origin) -> None:
    origin.write_table(build_rows("email", "backup"))
    origin.write_task(transform=[{"plugin": "schema", "new_fields": "discard", "fields": ["id", "email"]}, MASK])
    told = origin.run()
    assert "people.backup" in told
    assert SECRET not in told


@for_kinds("csv", "http", *DATABASES)
def test_a_copied_column_is_held_back_until_it_is_accepted(origin: Origin) -> None:
    origin.write_task(transform=[MASK])
    assert "held back" not in origin.run()
    origin.write_table([row | {"city": "Bonn"} for row in build_rows("email", "backup")])
    told = origin.run()
    assert "held back: backup" in told
    assert SECRET not in told
    assert not origin.has_leaked()
    assert origin.select("email, city") == [("***", "Bonn")] * 2
    assert "accepted" in origin.run("--accept-new")
    origin.write_table(build_rows("email", "backup"))
    assert "held back" not in origin.run()
    assert origin.select("email, backup") == [("***", f"{SECRET}-1"), ("***", f"{SECRET}-2")]


@for_kinds("sqlite")
@pytest.mark.parametrize("step", [MASK, {"plugin": "fields", "keep": ["id", "city"]}], ids=["mask", "keep"])
def test_swapped_names_stop_a_table_until_they_are_accepted(origin: Origin, step: dict[str, Any]) -> None:
    def swap_names() -> None:
        for old, new in (("email", "spare"), ("city", "email"), ("spare", "city")):
            origin.execute(f"ALTER TABLE people RENAME {old} TO {new}")

    origin.write_table([row | {"zip": "1"} for row in build_rows("email")])
    origin.write_task(transform=[step])
    origin.run()
    origin.execute("ALTER TABLE people DROP zip")
    assert "swapped" not in origin.run()
    swap_names()
    for options in ("", "--full-refresh --yes"):
        assert "now has city before email" in origin.run(options, fails=True)
        assert not origin.has_leaked()
    origin.run("--accept-new")
    assert origin.select("city") == [(f"{SECRET}-1",), (f"{SECRET}-2",)]
    assert "swapped" not in origin.run()
    swap_names()
    assert "now has email before city" in origin.run(fails=True)


@for_kinds(*KINDS)
def test_a_renamed_column_never_empties_a_filtered_copy(origin: Origin) -> None:
    origin.write_task(transform=[{"plugin": "fields", "where": "email <> ''"}])
    origin.run()
    origin.write_table(build_rows("e_mail"))
    assert "did you mean 'e_mail'?" in origin.run(fails=True)
    assert origin.select("id") == [(1,), (2,)]


@for_kinds(*DATABASES)
def test_a_new_table_is_held_back_even_by_a_full_refresh(origin: Origin) -> None:
    origin.write_task(streams={"people": {"transform": [{"plugin": "fields", "drop": ["email"]}]}})
    origin.run()
    origin.write_table(build_rows("email"), "shadow")
    for options in ("", "--full-refresh --yes"):
        assert "the new table 'shadow' is held back" in origin.run(options)
        assert not origin.has_leaked()
    assert "held back" not in origin.run("--accept-new")
    assert origin.select("id", "shadow") == [(1,), (2,)]


@for_kinds("sqlite", "postgresql-changes")
def test_a_name_for_all_tables_stays_bound_where_it_has_matched(origin: Origin) -> None:
    origin.write_table(build_rows(), "cities")
    origin.write_table(build_rows("email"), "staff")
    origin.write_task(transform=[MASK, {"plugin": "schema", "new_fields": "evolve"}])
    origin.run()
    assert origin.select("city", "cities") == [("Ulm",)] * 2
    origin.execute("ALTER TABLE staff RENAME email TO mail")
    assert "'staff' no longer has any such field" in origin.run(fails=True)
    assert not origin.has_leaked()


@for_kinds("sqlite", "postgresql-changes")
def test_a_named_table_may_not_disappear(origin: Origin) -> None:
    origin.write_table(build_rows(), "cities")
    origin.write_task(streams={"people": {"transform": [MASK]}})
    origin.run()
    origin.execute("ALTER TABLE people RENAME TO peoples")
    assert "but [streams] names it" in origin.run(fails=True)
    assert not origin.has_leaked()


@for_kinds("sqlite", "postgresql-changes", "mongodb-changes")
def test_a_misspelt_exclusion_is_refused(origin: Origin) -> None:
    origin.options["exclude"] = ["peopel"]
    origin.write_task()
    assert "did you mean 'people'?" in origin.run(fails=True)
    assert not origin.has_leaked()


def test_an_excluded_table_may_disappear(origin: Origin) -> None:
    origin.write_table(build_rows(), "cities")
    origin.options["exclude"] = ["people"]
    origin.write_task()
    origin.run()
    origin.execute("DROP TABLE people")
    origin.run()


@pytest.mark.parametrize(
    ("task", "words"),
    [
        ({"transform": [MASK | {"stream": "peopel"}]}, "did you mean 'people'?"),
        ({"streams": {"peopel*": {"transform": [MASK]}}}, "did you mean 'people'?"),
        ({"transform": [{"plugin": "fields", "where": 'city = "Ulm"'}]}, "put it in single quotes: 'Ulm'"),
        ({"transform": [{"plugin": "fields", "where": "id > '1,5'"}]}, "write a number as 12.5"),
        ({"transform": [{"plugin": "fields", "where": "city > 1"}]}, "city is text"),
        ({"transform": [{"plugin": "schema", "new_fields": "evolve", "required": ["emial"]}]}, "did you mean 'email'?"),
    ],
)
def test_a_transform_that_would_miss_its_target_is_refused(origin: Origin, task: dict[str, Any], words: str) -> None:
    origin.write_task(**task)
    assert words in origin.run(fails=True)
    assert not origin.has_leaked()


@for_kinds("jsonl")
def test_rare_and_nested_fields_are_masked_when_they_come(origin: Origin) -> None:
    origin.write_table([{"id": 1, "user": {"name": "Ada"}}, {"id": 2, "user": {"email": SECRET}}])
    masks = {"user.email": "redact", "phone": "redact"}
    origin.write_task(transform=[{"plugin": "fields", "flatten": ".", "mask": masks, "optional": ["phone"]}])
    origin.run()
    origin.write_table([{"id": 1, "phone": SECRET}, {"id": 2, "user": {"email": SECRET, "mail": SECRET}}])
    assert "held back: user.mail" in origin.run()
    assert origin.select("phone") == [("***",), (None,)]
    assert not origin.has_leaked()


def test_the_commands_that_wait_name_what_is_held_back(origin: Origin) -> None:
    origin.write_task(transform=[MASK])
    origin.run()
    origin.write_table(build_rows("email", "backup"))
    for line in ("run NAME --wait", "task wait NAME", "task watch NAME"):
        told = origin.collect(line)
        assert "people.backup" in told
        assert f"`collect run {origin.name} --accept-new`" in told
    assert "held back" not in origin.collect("run NAME --accept-new --wait")


def build_hash_mask(secret: str) -> dict[str, Any]:
    return {"plugin": "fields", "mask": {"email": "hash"}, "mask_key": {"secret": secret}}


def store_key(key: str) -> str:
    """Give the secret of the hashes this value, and return its name."""
    with Client() as client:
        client.store_secret("HASH_KEY", key)
    return "HASH_KEY"


def list_hashes(key: str, count: int) -> list[tuple[str]]:
    return [(hmac.digest(key.encode(), f"{SECRET}-{n}".encode(), "sha256").hex(),) for n in range(1, count + 1)]


def add_row(origin: Origin, number: int) -> None:
    origin.execute(f"INSERT INTO people (id, email) VALUES ({number}, '{SECRET}-{number}')")
    origin.execute(f"INSERT INTO cities (id) VALUES ({number})")


@for_kinds("sqlite", "postgresql-changes")
def test_another_mask_key_stops_a_table_until_it_is_restored_or_refreshed(origin: Origin) -> None:
    origin.write_table(build_rows(), "cities")
    cursor = {} if origin.follows_log else {"incremental": {"field": "id"}}
    origin.write_task(transform=[build_hash_mask(store_key("first key"))], mode="incremental", **cursor)
    origin.run()
    store_key("second key")
    add_row(origin, 3)
    told = origin.run(fails=True)
    assert "the mask_key HASH_KEY has changed" in told
    assert f"`collect run {origin.name} --full-refresh --stream people`" in told
    assert origin.select("email") == list_hashes("first key", 2)
    assert len(origin.select("id", "cities")) == 3
    assert "HASH_KEY has changed" in origin.run(fails=True)
    store_key("first key")
    origin.run()
    assert origin.select("email") == list_hashes("first key", 3)
    for key, options in (("second key", "--stream people"), ("third key", "")):
        store_key(key)
        origin.run(f"--full-refresh --yes {options}")
        assert origin.select("email") == list_hashes(key, 3)
    store_key("first key")
    add_row(origin, 4)
    assert "HASH_KEY has changed" in origin.run(fails=True)
    assert origin.select("email") == list_hashes("third key", 3)


@pytest.mark.parametrize("mode", ["replace", "append", "upsert"])
def test_another_mask_key_stops_a_full_run_only_if_it_keeps_rows(origin: Origin, mode: str) -> None:
    sink = {"plugin": "sql", "path": f"{origin.name}/copy.db", "table": "{stream}", "mode": mode}
    origin.write_task(sink, transform=[build_hash_mask(store_key("first key"))])
    origin.run()
    store_key("second key")
    if mode != "replace":
        assert "HASH_KEY has changed" in origin.run(fails=True)
        assert origin.select("email") == list_hashes("first key", 2)
    origin.run("" if mode == "replace" else "--full-refresh --yes")
    assert origin.select("email") == list_hashes("second key", 2)


def test_a_mask_key_stays_bound_between_copies_and_after_their_handover(origin: Origin, mesh: RunningNode) -> None:
    def copy(key: str, *options: str, code: int = OK) -> str:
        arguments = [f"{origin.name}/source.db", f"{origin.name}/copy.db", "--table=people", "--incremental=id"]
        arguments += [f"--set=name={origin.name}", f"--set=transform={json.dumps([build_hash_mask('HASH_KEY')])}"]
        done = subprocess.run(
            [*COMMAND, *arguments, *options], cwd=mesh.root, env=os.environ | {"HASH_KEY": key}, capture_output=True,
            text=True, check=False,
        )  # fmt: skip
        assert done.returncode == code, done.stderr
        return done.stderr

    origin.write_table(build_rows(), "cities")
    copy("first key")
    add_row(origin, 3)
    told = copy("second key", code=FAILED)
    assert "the mask_key HASH_KEY has changed" in told
    assert "repeat the command with --full-refresh" in told
    assert origin.select("email") == list_hashes("first key", 2)
    copy("second key", "--full-refresh", "--yes")
    copy("second key", "--save", str(file := mesh.root / f"{origin.name}.toml"))
    store_key("first key")
    add_row(origin, 4)
    origin.is_submitted = True
    origin.collect(f"submit {file}")
    origin.collect(f"task wait NAME --timeout {HANG_TIMEOUT:g}s", OK, FAILED)
    assert "HASH_KEY has changed" in origin.run(fails=True)
    assert origin.select("email") == list_hashes("second key", 3)
    store_key("second key")
    origin.run()
    assert origin.select("email") == list_hashes("second key", 4)


def test_holding_back_can_be_turned_off(origin: Origin) -> None:
    origin.write_task(transform=[{"plugin": "schema", "new_fields": "evolve"}, MASK])
    origin.run()
    origin.write_table(build_rows("email", "note"))
    origin.write_table(build_rows(), "cities")
    assert "held back" not in origin.run()
    assert len(origin.select("note")) == len(origin.select("id", "cities")) == 2


@for_kinds("jsonl")
def test_a_dead_letter_shows_no_hidden_value_and_replays_the_stored_one(origin: Origin) -> None:
    rows: Rows = [{"id": 1, "mail": "", "pin": 1}, {"id": "two", "mail": f"{SECRET}-1234", "pin": 2}]
    origin.write_table([*rows, {"id": 3, "mail": "", "pin": SECRET}])
    with (origin.folder / "people.jsonl").open("a") as file:
        file.write(f'{{"id": 4, "mail": "{SECRET}\n')
    cast = {"plugin": "fields", "types": {"id": "integer", "pin": "integer"}, "rename": {"mail": "email"}}
    origin.write_task(transform=[cast, {"plugin": "fields", "mask": {"email": "last4"}, "drop": ["pin"]}])
    told = origin.run(fails=True) + origin.collect("logs NAME")
    exported = origin.collect("task errors NAME --dead-letters")
    assert len(exported.splitlines()) == 3
    assert SECRET not in told + exported
    Path("letters.jsonl").write_text(exported.replace('"id":"two"', '"id":2'))
    assert SECRET not in origin.collect("task retry NAME --file letters.jsonl --wait", PARTLY)
    assert origin.select("id, email") == [(1, ""), (2, "***1234")]


def test_a_column_that_is_renamed_during_a_run_is_not_split(origin: Origin) -> None:
    origin.execute(
        "WITH RECURSIVE n(id) AS (SELECT 3 UNION ALL SELECT id + 1 FROM n WHERE id < 40000) "
        "INSERT INTO people SELECT id, id, id FROM n"
    )
    origin.write_task(limits={"shards": 4, "concurrency": 1, "rate": "2000/s"})
    origin.is_submitted = True
    origin.collect("submit task.json")
    origin.wait_for_records("read", 1)
    origin.collect("task pause NAME")
    origin.execute("ALTER TABLE people RENAME city TO town")
    origin.collect("task set NAME rate=none")
    origin.collect("task resume NAME")
    origin.collect("task wait NAME", FAILED)
    assert "a column was renamed" in origin.collect("task errors NAME")
    with pytest.raises(sqlite3.OperationalError, match="no such table"):
        origin.select("id")


def test_a_first_run_without_end_holds_back_a_renamed_field(origin: Origin, redis: str) -> None:
    origin.options = {"plugin": "redis-stream", "url": redis, "key": origin.name, "idle_timeout": "never"}
    sink = {"plugin": "sql", "path": f"{origin.name}/copy.db", "table": "people"}
    origin.write_task(sink, mode="incremental", transform=[MASK])
    origin.is_submitted = True
    with Redis.from_url(redis) as client:
        client.xadd(origin.name, {"id": 1, "email": SECRET})
        origin.collect("submit task.json")
        origin.wait_for_records("written", 1)
        client.xadd(origin.name, {"id": 2, "mail": SECRET})
        origin.wait_for_records("written", 2)
    assert "held back: mail" in origin.collect("show NAME")
    assert not origin.has_leaked()
