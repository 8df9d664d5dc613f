"""Rows of a mirror exchange their values under unique indexes. A dict is the model, and a plain SELECT the judge."""

import contextlib
import random
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from collect_node._plugin.changes import CHANGE, UNCHANGED, ChangeStep
from collect_node.plugin import Batch, Checkpoint, Record, RecordsRefused, SinkContext, build_schema
from collect_node.plugin.testing import make_context
from plugins.sql.writing.writer import MAX_REFUSALS
from tests.plugins.sql.writing.site_warehouse import DIALECTS, Warehouse

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:Cursor disposed:ResourceWarning")]

ROWS = MAX_REFUSALS + 100
SCHEMA = build_schema(("id",), id="int32", place="int32", email="text(40)", born="date", body="text(9)", _change="text")
COLUMNS = "id int PRIMARY KEY, email varchar(40) NOT NULL, born date NOT NULL, body varchar(9), memo int DEFAULT 0"


@pytest.fixture(params=[*DIALECTS, "mysql8"])
def db(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Warehouse]:
    with contextlib.ExitStack() as stack:
        yield Warehouse(request, tmp_path, stack)


class MirrorTable:
    """The user's table `t`, into which a change stream writes. `rows`: what it must hold."""

    def __init__(self, db: Warehouse, on_delete: str | None = None) -> None:
        self._db = db
        self._on_delete = on_delete
        self._position = 0
        self.rows: dict[int, Record] = {}

    async def commit_changes(self, changes: Sequence[Record]) -> list[int]:
        """Return the keys of the rows that were refused."""
        records = [{CHANGE: "update", **change} for change in changes]
        refused = await self._commit_steps((ChangeStep(), records))
        self.rows |= {row["id"]: {**self.rows.get(row["id"], {}), **row} for row in changes if row["id"] not in refused}
        self._check_rows()
        return refused

    async def load_rows(self, rows: Sequence[Record]) -> None:
        load = f"load{self._position}"
        records = [{CHANGE: "read", **row} for row in rows]
        assert not await self._commit_steps(
            (ChangeStep(action="begin", load=load), []), (ChangeStep(load=load), records)
        )
        await self._commit_steps((ChangeStep(action="swap", load=load), []))
        self.rows = {row["id"]: row for row in rows}
        self._check_rows()

    async def _commit_steps(self, *steps: tuple[ChangeStep, Sequence[Record]]) -> list[int]:
        sink = self._db.plugin()
        options = sink.Options(table="t", on_delete=self._on_delete, **self._db.options)
        await sink.initialize(make_context(options, roots=self._db.roots))
        refused = list[int]()
        try:
            await sink.open(SinkContext(task="a", run="1", shard="0", mode="upsert", changes=True))
            for step, records in steps:
                await sink.write(Batch("t", records, None, None, schema=SCHEMA, change=step))
            while True:
                try:
                    await sink.commit(self._position or None, Checkpoint(self._position + 1))
                    break
                except RecordsRefused as refusal:
                    refused += [error.record["id"] for error in refusal.errors]
        finally:
            await sink.shutdown()
        self._position += 1
        return refused

    def _check_rows(self) -> None:
        stored = self._db.select_rows("id, place, email, body")
        assert stored == Counter((row["id"], row["place"], row["email"], row["body"]) for row in self.rows.values())


def build_row(key: int, value: int) -> Record:
    return {"id": key, "place": value, "email": f"{value}@b", "born": f"{2000 + value}-01-02", "body": f"row {key}"}


@pytest.mark.parametrize("obstacle", ["reference", "check"])
@pytest.mark.campaign("mysql8-*")
async def test_values_are_permuted(db: Warehouse, obstacle: str) -> None:
    """A reference forbids deleting the rows for a moment. The check leaves no spare value."""
    has_child = obstacle == "reference" and db.dialect != "duckdb"  # it cannot update indexed columns of a parent
    check = f"CHECK (place BETWEEN 0 AND {ROWS - 1})" if obstacle == "check" else "CHECK (email LIKE '%@%')"
    db.run(f"CREATE TABLE t ({COLUMNS}, place int NOT NULL, UNIQUE (place), UNIQUE (born), {check})")
    db.run(f"CREATE UNIQUE INDEX u ON t ({'email' if db.dialect == 'mariadb' else '(lower(email))'})")
    table = MirrorTable(db)
    await table.commit_changes([build_row(key, key) for key in range(ROWS)])
    db.run("UPDATE t SET memo = id")
    if has_child:
        db.run("CREATE TABLE child (parent int, FOREIGN KEY (parent) REFERENCES t (id) ON DELETE CASCADE)")
        db.run("INSERT INTO child SELECT id FROM t")
    changes = [build_row(*pair) for pair in enumerate(random.Random(obstacle).sample(range(ROWS), ROWS))]
    for change in changes[::3]:
        del change["body"]
        change[UNCHANGED] = ["body"]
    assert await table.commit_changes(changes) == []
    assert db.select_rows("count(*)", "WHERE memo = id") == {(ROWS,): 1}
    if has_child:
        assert len(db.run("SELECT * FROM child")) == ROWS


@pytest.mark.parametrize("obstacle", ["reference", "kept rows"])
async def test_values_are_permuted_by_a_load(db: Warehouse, obstacle: str) -> None:
    """Both obstacles make the load update the rows in place."""
    has_child = obstacle == "reference" and db.dialect != "duckdb"
    db.run("CREATE TABLE t (id int PRIMARY KEY, place int NOT NULL UNIQUE, email varchar(40) NOT NULL UNIQUE, "
           "born date UNIQUE, body varchar(9))")  # fmt: skip
    table = MirrorTable(db, on_delete="delete" if obstacle == "reference" else "keep")
    await table.load_rows([build_row(key, key) for key in range(20)])
    if has_child:
        db.run("CREATE TABLE child (parent int, FOREIGN KEY (parent) REFERENCES t (id) ON DELETE CASCADE)")
        db.run("INSERT INTO child SELECT id FROM t")
    await table.load_rows([build_row(*pair) for pair in enumerate(random.Random(obstacle).sample(range(20), 20))])
    if has_child:
        assert len(db.run("SELECT * FROM child")) == 20


@pytest.mark.parametrize("db", ["firebird"], indirect=True)
@pytest.mark.filterwarnings("ignore:.*Connection.__stmt_deleted:pytest.PytestUnraisableExceptionWarning")
async def test_sqlalchemy_permutes_values_by_a_load(db: Warehouse) -> None:
    db.run("CREATE TABLE t (id int PRIMARY KEY, place int UNIQUE, email varchar(40), born date, body varchar(9))")
    table = MirrorTable(db)
    for shift in (0, 1):
        await table.load_rows([build_row(key, (key + shift) % 3) for key in range(3)])


@pytest.mark.parametrize("db", ["sqlite"], indirect=True)
@pytest.mark.parametrize("on_delete", ["delete", "keep"])
async def test_a_key_that_is_the_rowid_counts_as_a_unique_index(db: Warehouse, on_delete: str) -> None:
    db.run("CREATE TABLE t (id integer PRIMARY KEY, place int UNIQUE, email varchar(40), born date, body varchar(9))")
    table = MirrorTable(db, on_delete)
    await table.load_rows([build_row(key, key) for key in range(3)])
    assert await table.commit_changes([build_row(0, 1), build_row(1, 0)]) == []
    await table.load_rows([build_row(key, (key + 2) % 3) for key in range(3)])


async def test_only_a_real_duplicate_is_refused(db: Warehouse) -> None:
    db.run(f"CREATE TABLE t ({COLUMNS}, place int, UNIQUE (place))")
    table = MirrorTable(db)
    await table.commit_changes([build_row(key, key) for key in range(4)])
    assert await table.commit_changes([build_row(0, 1), build_row(1, 0), build_row(2, 3), build_row(7, 7)]) == [2]


@pytest.mark.parametrize("db", ["firebird"], indirect=True)
@pytest.mark.filterwarnings("ignore:.*Connection.__stmt_deleted:pytest.PytestUnraisableExceptionWarning")
async def test_sqlalchemy_repeats_the_steps_of_the_source(db: Warehouse) -> None:
    db.run("CREATE TABLE t (id int PRIMARY KEY, place int UNIQUE, email varchar(40), born date, body varchar(9))")
    table = MirrorTable(db)
    await table.commit_changes([build_row(key, key) for key in range(3)])
    assert await table.commit_changes([build_row(0, 9), build_row(1, 0), build_row(2, 1), build_row(0, 2)]) == []
