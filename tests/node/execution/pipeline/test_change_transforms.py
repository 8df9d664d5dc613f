"""Transforms on the logs of real servers, with generated histories. A plain SELECT on the source is the oracle."""

import json
import random
import uuid
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import duckdb
import pyarrow as pa
import pymongo
import pytest

from collect_node.plugin import Batch
from node.execution.host.dead_letters import DeadLetters
from node.execution.pipeline.change_transforms import create_transforms
from plugins.changes import reader
from tests.node.execution.pipeline.real_jobs import RealTask, query_sqlite, use_fields, use_function
from tests.plugins.databases import ScratchDatabase

Row = dict[str, Any]
PARTS = "(SELECT 0 AS part UNION ALL SELECT 1 UNION ALL SELECT 2) AS parts"


class Case(NamedTuple):
    """The settings of a table, and the query for its `columns`. The first `width` of them are the key."""

    rules: dict[str, Any]
    columns: str
    query: str
    width: int = 1
    needs_old_rows: bool = False


def build_rules(*steps: dict[str, Any], key: Sequence[str] = ()) -> dict[str, Any]:
    return {"transform": [*steps]} | ({"key": [*key]} if key else {})


CASES = {
    "filtered": Case(
        build_rules(use_fields(where="n >= 5", keep=["id", "big"])), "id, big", "SELECT id, big FROM {} WHERE n >= 5"
    ),
    "recast": Case(
        build_rules(use_fields(where="n >= 5", types={"id": "text"}, rename={"id": "label"})),
        "label, n",
        "SELECT concat('', id), n FROM {} WHERE n >= 5",
    ),
    "constant": Case(
        build_rules(use_fields(set={"shop": "north"}), use_fields(where="n < 7"), key=["shop", "id"]),
        "shop, id, n",
        "SELECT 'north', id, n FROM {} WHERE n < 7",
        width=2,
    ),
    "computed": Case(
        build_rules(use_fields(where="n >= 5", compute={"ref": "id * 2", "id": "id + n"}), key=["ref"]),
        "ref, id",
        "SELECT id * 2 AS ref, id + n AS total FROM {} WHERE n >= 5",
    ),
    "rebuilt": Case(build_rules(use_function("rebuild")), "id, twice", "SELECT id, n * 2 FROM {} WHERE n >= 5"),
    "renamed": Case(build_rules(use_function("rename"), key=["number"]), "number, n", "SELECT id, n FROM {}"),
    "shifted": Case(build_rules(use_function("shift")), "id, n", "SELECT id + 1, n FROM {}"),
    "forged": Case(build_rules(use_function("forge")), "id, _source_change", "SELECT id, 'delete' FROM {}"),
    "by_code": Case(build_rules(key=["code"]), "code, id, big", "SELECT code, id, big FROM {}", needs_old_rows=True),
    "exploded": Case(
        build_rules(use_function("explode"), key=["id", "part"]),
        "id, part",
        f"SELECT id, part FROM {{}}, {PARTS} WHERE part < n % 4",
        width=2,
        needs_old_rows=True,
    ),
}


class SqlSource:
    """A database with the same rows in each table. The column `big` is too large for the log to repeat it."""

    def __init__(self, server: str, tables: Sequence[str], *, has_old_rows: bool) -> None:
        self.base = ScratchDatabase(server)
        self._tables = tables
        self._is_postgresql = server.startswith("postgresql")
        plugin = "postgresql-changes" if self._is_postgresql else "mysql-changes"
        self.options = {"plugin": plugin, "url": self.base.url, "idle_timeout": 0.05}
        self._session = [] if has_old_rows or self._is_postgresql else ["SET binlog_row_image = MINIMAL"]
        statements = ["CREATE TABLE {} (id int PRIMARY KEY, code varchar(20) NOT NULL, n int, big text)"]
        if self._is_postgresql:
            statements += ["ALTER TABLE {} ALTER big SET STORAGE EXTERNAL"]
            statements += ["ALTER TABLE {} REPLICA IDENTITY FULL"] * has_old_rows
        self.base.run(*(statement.format(table) for table in tables for statement in statements))

    def apply_changes(self, changes: Sequence[tuple[int | None, Row | None]]) -> None:
        statements = []
        for key, values in changes:
            if key is None and values:
                statements.append(f"INSERT INTO {{}} VALUES {tuple(values.values())}")
            elif values:
                assigned = ", ".join(f"{name} = {value!r}" for name, value in values.items())
                statements.append(f"UPDATE {{}} SET {assigned} WHERE id = {key}")
            else:
                statements.append(f"DELETE FROM {{}} WHERE id = {key}")
        statements = [statement.format(table) for statement in statements for table in self._tables]
        self.base.run(*self._session, "BEGIN", *statements, "COMMIT")

    def select_rows(self, query: str, table: str) -> list[tuple[Any, ...]]:
        return [tuple(row.values()) for row in self.base.fetch_rows(query.format(table))]

    def close(self) -> None:
        if self._is_postgresql:
            slots = "pg_replication_slots WHERE database = current_database() AND NOT active"
            self.base.run(f"SELECT pg_drop_replication_slot(slot_name) FROM {slots}")


class MongoSource:
    """The same for MongoDB. The `id` of a row is its `_id`, and DuckDB runs the queries."""

    def __init__(self, server: str, tables: Sequence[str], *, has_old_rows: bool) -> None:
        self._client = pymongo.MongoClient[Row](server, directConnection=True)
        self._database = self._client[f"test_{uuid.uuid4().hex}"]
        self._tables = tables
        self.options = {"plugin": "mongodb-changes", "url": f"{server}/{self._database.name}", "idle_timeout": 0.05}
        for table in tables:
            self._database.create_collection(table, changeStreamPreAndPostImages={"enabled": has_old_rows})

    def apply_changes(self, changes: Sequence[tuple[int | None, Row | None]]) -> None:
        for collection in map(self._database.get_collection, self._tables):
            for key, values in changes:
                if values and key is not None and "id" not in values:
                    collection.update_one({"_id": key}, {"$set": values})
                    continue
                document = (collection.find_one_and_delete({"_id": key}) or {}) | (values or {})
                if values:
                    collection.insert_one(_to_document({"id": key} | document))

    def select_rows(self, query: str, table: str) -> list[tuple[Any, ...]]:
        with duckdb.connect() as db:
            db.register("documents", pa.Table.from_pylist([*self._database[table].find()]))
            return db.sql(query.format("(SELECT _id AS id, * FROM documents)")).fetchall()

    def close(self) -> None:
        self._client.close()


def _to_document(row: Row) -> Row:
    return {name: value for name, value in row.items() if name != "id"} | {"_id": row["id"]}


def generate_changes(chance: random.Random, keys: set[int], count: int) -> list[tuple[int | None, Row | None]]:
    """Return the key and the new values of each change. An insert has no key, and a delete has no values."""
    changes: list[tuple[int | None, Row | None]] = []
    for _ in range(count):
        free = chance.choice(sorted({*range(40)} - keys))
        key = chance.choice(sorted(keys)) if len(keys) > 12 else None
        row = {"id": free, "code": f"c{chance.getrandbits(40)}", "n": chance.randrange(10), "big": f"{free:04}" * 600}
        names = chance.choice(["n", "n", "n", "code", "n code", "id", "id n", ""]).split()
        values = row if key is None else {name: row[name] for name in names}
        keys -= {key} if "id" in values or not values else set()
        keys |= {free} if "id" in values else set()
        changes.append((key, values))
    return changes


@pytest.fixture
def open_source(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.setattr(reader, "WAIT_SECONDS", 0.03)
    sources = []

    def open_one(server: str, tables: Sequence[str], *, has_old_rows: bool) -> SqlSource | MongoSource:
        kind = MongoSource if server == "mongodb" else SqlSource
        sources.append(kind(request.getfixturevalue(server), tables, has_old_rows=has_old_rows))
        return sources[-1]

    yield open_one
    for source in sources:
        source.close()


def create_task(folder: Path, source: Any, sink: dict[str, Any], rules: dict[str, Any]) -> RealTask:
    steps = [use_fields(rename={"_id": "id"})] * isinstance(source, MongoSource)
    return RealTask(folder, mode="incremental", source=source.options, sink=[sink], transform=steps, streams=rules)


def read_history(folder: Path) -> list[Row]:
    records = [json.loads(line) for file in sorted(folder.glob("*.jsonl")) for line in file.read_text().splitlines()]
    return sorted(records, key=lambda record: record["_sequence"])


def replay_history(folder: Path, case: Case) -> list[tuple[Any, ...]]:
    names = case.columns.split(", ")
    rows = {}
    for record in read_history(folder):
        key = tuple(record[name] for name in names[: case.width])
        rows[key] = None if record["_change"] == "delete" else tuple(map(record.get, names))
    return [row for row in rows.values() if row is not None]


ALIVE = {"delete": "1", "keep": "_change <> 'delete'", "soft_delete": "_deleted_at IS NULL"}
ROUTES = [
    ("postgresql_logical", False, "delete"),
    ("postgresql_logical", True, "keep"),
    ("postgresql_logical", False, "history"),
    ("mariadb", True, "history"),
    ("mariadb", True, "delete"),
    ("mariadb", False, "soft_delete"),
    ("mongodb", False, "keep"),
    ("mongodb", True, "delete"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("server", "has_old_rows", "kind"), ROUTES)
@pytest.mark.campaign("mongodb-False-keep", "postgresql_logical-False-del*", "mariadb-True-delete")
async def test_the_rows_of_a_copy_are_the_results_of_the_rows_of_its_table(
    open_source: Any, tmp_path: Path, server: str, kind: str, *, has_old_rows: bool
) -> None:
    cases = {name: case for name, case in CASES.items() if has_old_rows or not case.needs_old_rows}
    if server == "mongodb" and not has_old_rows:  # nothing tells which other fields a function expects
        cases = {name: case for name, case in cases.items() if name not in ("renamed", "shifted")}
    rules = {name: case.rules for name, case in cases.items()}
    sink = {"plugin": "sql", "path": "copy.db", "table": "{stream}", "on_delete": kind}
    if kind == "history":
        sink = {"plugin": "jsonl", "path": "out"}
        rules = {name: {"transform": rule["transform"]} for name, rule in rules.items()}
        cases.pop("by_code", None)  # a history has no key
    source = open_source(server, [*rules], has_old_rows=has_old_rows)
    task = create_task(tmp_path, source, sink, rules)
    chance = random.Random(f"{server} {kind}")
    keys = set[int]()
    for count in (20, 60):
        source.apply_changes(generate_changes(chance, keys, count))
        report = await task.run_shard()
        assert report.state == "done", report.error
        assert report.letters == ()
        for name, case in cases.items():
            if kind == "history":
                copied = replay_history(tmp_path / "out" / name, case)
            else:
                copied = query_sqlite(tmp_path / "copy.db", f"SELECT {case.columns} FROM {name} WHERE {ALIVE[kind]}")
            assert Counter(copied) == Counter(source.select_rows(case.query, name)), name


@pytest.mark.slow
@pytest.mark.parametrize(
    ("server", "name", "remedy"),
    [
        ("postgresql_logical", "by_code", "by_code REPLICA IDENTITY FULL;`"),
        ("postgresql_logical", "exploded", "exploded REPLICA IDENTITY FULL;`"),
        ("mongodb", "by_code", "changeStreamPreAndPostImages"),
    ],
)
async def test_a_key_that_the_log_lacks_is_refused_before_a_row_is_visible(
    open_source: Any, tmp_path: Path, server: str, name: str, remedy: str
) -> None:
    source = open_source(server, [name], has_old_rows=False)
    source.apply_changes(generate_changes(random.Random(1), set(), 5))
    sink = {"plugin": "sql", "path": "copy.db", "table": "{stream}"}
    report = await create_task(tmp_path, source, sink, {name: CASES[name].rules}).run_shard()
    assert (report.state, report.code) == ("failed", "key")
    assert remedy in report.error
    assert query_sqlite(tmp_path / "copy.db", f"SELECT name FROM sqlite_master WHERE name = '{name}'") == []


@pytest.mark.slow
async def test_tables_without_a_key_swapped_keys_and_rejected_rows(open_source: Any, tmp_path: Path) -> None:
    source = open_source("postgresql_logical", ["swapped", "rejected"], has_old_rows=True)
    for table in ("loose", "numbered"):
        source.base.run(f"CREATE TABLE {table} (id int, n int)", f"ALTER TABLE {table} REPLICA IDENTITY FULL")
        source.base.run(f"INSERT INTO {table} VALUES (1, 10), (2, 20), (3, 30)")
    source.apply_changes([(None, {"id": number, "code": str(number), "n": 1, "big": ""}) for number in (1, 2, 3)])
    rules = {
        "loose": build_rules(use_fields(set={"loaded": "{load_time}"}, where="n < 31")),
        "numbered": build_rules(use_fields(where="n > 0"), key=["id"]),
        "swapped": build_rules(key=["code"]),
        "rejected": build_rules(use_fields(types={"code": "integer"}, where="n > 0")),
    }
    task = create_task(tmp_path, source, {"plugin": "sql", "path": "copy.db", "table": "{stream}"}, rules)
    assert (await task.run_shard(load_ms=1_000_000)).error == ""
    source.base.run(
        "UPDATE loose SET n = n + 1",
        "UPDATE numbered SET id = id + 1",
        "UPDATE swapped SET code = (4 - id)::text",
        "UPDATE rejected SET code = 'x' WHERE id < 3",
        "UPDATE rejected SET n = 0 WHERE id > 1",
    )
    report = await task.run_shard(load_ms=2_000_000)
    for query in ("SELECT id, n FROM loose WHERE n < 31", "SELECT id, n FROM numbered", "SELECT id, code FROM swapped"):
        assert sorted(query_sqlite(tmp_path / "copy.db", query)) == sorted(source.select_rows(query, ""))
    assert query_sqlite(tmp_path / "copy.db", "SELECT id, code FROM rejected") == [(1, 1)]
    assert sorted((letter.record["id"], letter.record["_change"]) for letter in report.letters) == [
        (1, "update"),
        (2, "update"),
    ]


@pytest.mark.slow
async def test_a_history_tells_when_a_row_enters_and_leaves_its_filter(open_source: Any, tmp_path: Path) -> None:
    source = open_source("postgresql_logical", ["t"], has_old_rows=True)
    rules = {"t": build_rules(use_fields(where="n >= 5", keep=["id", "n", "_change"]))}
    task = create_task(tmp_path, source, {"plugin": "jsonl", "path": "out"}, rules)
    await task.run_shard()
    source.apply_changes([(None, {"id": 1, "code": "", "n": 1, "big": ""}), *((1, {"n": n}) for n in (2, 5, 6, 3, 7))])
    source.apply_changes([(1, None)])
    await task.run_shard()
    history = read_history(tmp_path / "out" / "t")
    told = [(record["_change"], record["n"]) for record in history]
    assert told == [("insert", 5), ("update", 6), ("delete", 6), ("insert", 7), ("delete", 7)]
    assert {*history[0]} == {"id", "n", "_change", "_changed_at", "_table", "_sequence"}


@pytest.mark.slow
@pytest.mark.parametrize("has_old_rows", [False, True])
async def test_a_key_that_rows_share_is_refused(open_source: Any, tmp_path: Path, *, has_old_rows: bool) -> None:
    source = open_source("postgresql_logical", [], has_old_rows=False)
    source.base.run("CREATE TABLE t (id int, line int, n int, PRIMARY KEY (id, line))")
    source.base.run(
        *["ALTER TABLE t REPLICA IDENTITY FULL"] * has_old_rows, "INSERT INTO t VALUES (1, 1, 5), (1, 2, 5)"
    )
    rules = {"t": build_rules(use_fields(where="n > 0"), key=["id"])}
    task = create_task(tmp_path, source, {"plugin": "sql", "path": "copy.db", "table": "{stream}"}, rules)
    report = await task.run_shard()
    if has_old_rows:
        assert "several rows have the same id" in report.error
        assert 'expect.dismiss = "key-collision"' in report.error
    else:
        assert "the rows that share its key id" in report.error


@pytest.mark.slow
async def test_a_column_named_site_stays_in_the_key(open_source: Any, tmp_path: Path) -> None:
    source = open_source("postgresql_logical", [], has_old_rows=False)
    source.base.run("CREATE TABLE t (_site text, id int, n int, PRIMARY KEY (_site, id))")
    source.base.run("INSERT INTO t VALUES ('a', 1, 1), ('b', 1, 2)")
    rules = {"t": build_rules(use_fields(where="n > 0"))}
    await create_task(tmp_path, source, {"plugin": "sql", "path": "copy.db", "table": "{stream}"}, rules).run_shard()
    assert query_sqlite(tmp_path / "copy.db", "SELECT _site FROM t ORDER BY n") == [("a",), ("b",)]


async def test_the_deletes_of_a_crawl_pass_its_filter_and_its_keep_list(tmp_path: Path) -> None:
    step = use_fields(where="price > 1", keep=["name", "price"], rename={"name": "title"})
    source = {"plugin": "crawl", "urls": ["https://shop.example.org/"], "fields": {"name": "h1", "price": ".price"}}
    sink = {"plugin": "jsonl", "path": "out"}
    task = RealTask(tmp_path, mode="incremental", source=source, transform=[step], sink=[sink])
    transforms = create_transforms(task.build_plugins("shard"))
    await transforms.open()
    records: list[Row] = [
        {"name": "a", "price": 2, "_change": "update"},
        {"name": "b", "price": 1, "_change": "insert"},
        {"name": "c", "_change": "delete"},
    ]
    result = await transforms.transform_batch(Batch("", records, None, 1), DeadLetters("", secrets=set()))
    assert result.records == [{"title": "a", "price": 2, "_change": "update"}, {"title": "c", "_change": "delete"}]
