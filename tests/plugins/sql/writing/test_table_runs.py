"""The tasks of a bulk submit in one table. Real jobs write, and a plain SELECT is the judge."""

import asyncio
import contextlib
import dataclasses
import random
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from collect_node.plugin import Erasable, Erasure, Record
from node.core.protocol.jobs import JobKey, JobReport, TaskBatchMembership, TaskPast
from node.execution.jobs import small_runs
from plugins.catalog.capabilities import RunCommit
from plugins.sql.writing.group_commit import GroupCommit
from plugins.sql.writing.sink import SqlSink
from plugins.sql.writing.writer import ShardWriter
from state.facts import FIRST_RUN
from tests.plugins.databases import Session, open_session, query_file, shared
from tests.plugins.sql.writing.batch_tasks import APPEND, BATCH, MODES, name_task
from tests.support.group_commits import Worker, count_stored, create_worker, forbid_receipts

__all__ = ["shared"]

pytestmark = pytest.mark.slow

ON_POSTGRESQL = pytest.mark.parametrize("worker", ["postgresql"], indirect=True)


@pytest.fixture(params=["postgresql", "mariadb", "sqlite", "duckdb"])
def worker(request: pytest.FixtureRequest, shared: dict[Any, Any], tmp_path: Path) -> Iterator[Worker]:
    if request.param == "duckdb":
        session = Session("duckdb:copy.duckdb", lambda statement: query_file(tmp_path / "copy.duckdb", statement))
        yield create_worker(session, shared, tmp_path)
        return
    with open_session(request, request.param, tmp_path) as session:
        yield create_worker(session, shared, tmp_path)


@pytest.fixture
def groups(monkeypatch: pytest.MonkeyPatch) -> list[list[RunCommit]]:
    """The runs that each group has stored, in the order of their arrival."""
    noted = []
    commit_many = SqlSink.commit_many

    async def note_group(sink: SqlSink, commits: Sequence[RunCommit]) -> Collection[RunCommit]:
        stored = await commit_many(sink, commits)
        noted.append([commit for commit in commits if commit in stored])
        return stored

    monkeypatch.setattr(SqlSink, "commit_many", note_group)
    return noted


async def run_tasks(worker: Worker, first: int, pages: Sequence[list[Record]], **fields: Any) -> list[JobReport]:
    return await asyncio.gather(*(worker.run(name_task(n), page, **fields) for n, page in enumerate(pages, first)))


@MODES
@pytest.mark.core("postgresql-*", "sqlite-upsert")
async def test_tasks_end_as_if_each_had_written_alone(
    worker: Worker, sink: dict[str, Any], groups: list[list[RunCommit]]
) -> None:
    """The first round has new keys, the second also stored ones. The columns `e` and `f` are new."""
    defaults = {"a": None, "b": None, "c": 7, "d": 8, "e": None, "f": None}
    columns = "a bigint, b bigint, c bigint DEFAULT 7, d bigint NOT NULL DEFAULT 8"
    worker.session.run(f"CREATE TABLE items (id bigint {'' if sink else 'PRIMARY KEY'}, {columns})")
    await worker.run("first", [{"id": -1}], sink=sink)
    rng = random.Random(5)

    def draw_row(keys: int) -> Record:
        values = {name: rng.choice([None, *range(10, 14)]) for name in defaults} | {"d": rng.randrange(5)}
        return {"id": rng.randrange(keys)} | {name: value for name, value in values.items() if rng.random() < 0.4}

    for first, keys in ((0, 25), (30, 40)):
        await run_tasks(worker, first, [[draw_row(keys) for _ in range(n % 4)] for n in range(30)], sink=sink)

    commits = [commit for group in groups for commit in group]
    assert len(commits) == 61
    expected: dict[int, Record] = {}
    for commit in commits:
        records = [record for batch in commit.batches for record in batch.records]
        cleared = {name: 8 if name == "d" else None for record in records for name in record}
        for record in records:
            key = len(expected) if sink else record["id"]
            expected[key] = expected.get(key, {"id": None, **defaults}) | cleared | record
    stored = worker.session.run("SELECT id, a, b, c, d, e, f FROM items")
    assert sorted(map(tuple, stored), key=repr) == sorted((tuple(row.values()) for row in expected.values()), key=repr)


@MODES
@pytest.mark.core("sqlite-*")
async def test_documents_with_different_fields_share_a_statement(
    worker: Worker, sink: dict[str, Any], groups: list[list[RunCommit]], monkeypatch: pytest.MonkeyPatch
) -> None:
    await worker.run("first", [{"id": -1}], sink=sink)
    statements = []
    write = ShardWriter.write

    async def note_writes(writer: ShardWriter, writes: Any, *, search: bool) -> Any:
        statements.extend(writes)
        return await write(writer, writes, search=search)

    monkeypatch.setattr(ShardWriter, "write", note_writes)
    pages: list[list[Record]] = [[{"id": n} | {f"c{bit}": n for bit in range(5) if n >> bit & 1}] for n in range(32)]
    reports = await run_tasks(worker, 0, pages, sink=sink)
    assert len(statements) <= 2 * len(groups)
    assert worker.select("SELECT count(*), count(c0), sum(c4) FROM items") == [(33, 16, sum(range(16, 32)))]
    added = [(text.split()[1], n) for n, report in enumerate(reports) for text in report.counts.schema_changes]
    assert sorted(column for column, _ in added) == [f"c{bit}" for bit in range(5)]
    assert all(column in pages[n][0] for column, n in added)


@ON_POSTGRESQL
@pytest.mark.core
async def test_a_key_that_is_stored_meanwhile_keeps_its_columns(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    await worker.run("first", [{"id": -1, "c0": 0, "c1": 0, "c2": 0}])
    write_rows = GroupCommit._write_rows

    async def write_late(group: GroupCommit, loads: Any) -> Any:
        worker.session.run("INSERT INTO items VALUES (0, 9, 9, 9) ON CONFLICT DO NOTHING")
        return await write_rows(group, loads)

    monkeypatch.setattr(GroupCommit, "_write_rows", write_late)
    reports = await run_tasks(worker, 0, [[{"id": n, f"c{n}": 1}] for n in range(3)])
    assert list(map(count_stored, reports)) == [1] * 3
    assert worker.select("SELECT * FROM items WHERE id = 0") == [(0, 1, 9, 9)]


@ON_POSTGRESQL
@pytest.mark.parametrize(
    "definition",
    [
        "CREATE DOMAIN seven AS bigint DEFAULT 7; CREATE TABLE items (id bigint, n seven)",
        "CREATE TABLE base (id bigint, n bigint DEFAULT 7); CREATE VIEW items AS TABLE base",
    ],
    ids=["domain", "view"],
)
async def test_a_task_gets_a_default_that_its_column_does_not_show(worker: Worker, definition: str) -> None:
    for statement in definition.split(";"):
        worker.session.run(statement)
    await run_tasks(worker, 0, [[{"id": 0}], [{"id": 1, "n": 1}], [{"id": 2}]], sink=APPEND)
    assert worker.select("SELECT * FROM items") == [(0, 7), (1, 1), (2, 7)]


@ON_POSTGRESQL
@pytest.mark.parametrize("first", [{}, {"at": "2020-01-01T00:00:00"}], ids=["first-task", "member"])
async def test_a_shared_table_warns_once_of_a_default_in_utc(worker: Worker, first: Record) -> None:
    [(database,)] = worker.select("SELECT current_database()")
    worker.session.run(f"ALTER DATABASE {database} SET timezone = 'Europe/Berlin'")
    worker.session.run("CREATE TABLE items (id bigint PRIMARY KEY, at timestamp DEFAULT now())")
    reports = [await worker.run("first", [{"id": -1, **first}])]
    for start in (0, 2, 4):
        reports += await run_tasks(worker, start, [[{"id": start}], [{"id": start + 1}]])
    assert sum("gives the time in UTC" in text for report in reports for text in report.counts.warnings) == 1


@pytest.mark.parametrize("worker", ["sqlite"], indirect=True)
async def test_a_receipt_takes_a_few_bytes(worker: Worker) -> None:
    rng = random.Random(1)
    pages: list[list[Record]] = [
        [{"id": n} | {f"c{index}": 1 for index in range(20) if rng.random() < 0.5}] * (1 + n % 9) for n in range(200)
    ]
    await worker.run(name_task(0), pages[0], sink=APPEND)
    await run_tasks(worker, 1, pages[1:], sink=APPEND)
    [(rows, size)] = worker.select("SELECT count(*), sum(length(identity)) FROM _collect_identities")
    assert rows == 2
    assert size < 20 * len(pages)


@pytest.mark.core("postgresql-*")
@pytest.mark.parametrize("has_receipts", [True, False])
async def test_a_task_returns_to_its_receipt(worker: Worker, has_receipts: bool) -> None:
    pages: list[list[Record]] = [[{"id": n, "a" if n % 2 else "b": n}] for n in range(6)]
    await worker.run(name_task(0), pages[0])
    with contextlib.nullcontext() if has_receipts else forbid_receipts():
        await run_tasks(worker, 1, pages[1:])
    assert len(worker.list_receipts()) == (0 if has_receipts else 5)
    worker.session.run("UPDATE items SET a = 9, b = 9")

    # A later run clears only the column that its task has written.
    later = JobKey(name_task(1), "2030-01-01T00:00:00Z", "solo", "0")
    await worker.run(name_task(1), [{"id": 1}], key=later, past=TaskPast((1,), "a", FIRST_RUN))
    assert (await worker.run(name_task(1), pages[1])).code == "superseded"
    assert (await worker.run(name_task(2), pages[2], past=TaskPast((2,), "b"))).code == "sink-foreign"
    async with worker.load_plugins(name_task(3), [], {}).open_sink(0) as sink:
        assert isinstance(sink, Erasable)
        assert await sink.erase_records(Erasure(task=name_task(3), field="id", values=("3",))) == 1
    assert list(map(count_stored, await run_tasks(worker, 3, pages[3:]))) == [1] * 3  # their reports were lost
    assert worker.select("SELECT id, a, b FROM items") == [(0, 9, 9), (1, None, 9), (2, 9, 9), (4, 9, 9), (5, 9, 9)]


@pytest.mark.core("*-postgresql", "steps-mariadb")
@pytest.mark.parametrize("worker", ["postgresql", "mariadb"], indirect=True)
@pytest.mark.parametrize("rival", ["group", "steps"])
async def test_a_frozen_group_stores_nothing_twice(worker: Worker, rival: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if worker.session.url.startswith("postgresql"):
        [(database,)] = worker.select("SELECT current_database()")
        worker.session.run(f"ALTER DATABASE {database} SET default_transaction_isolation = 'repeatable read'")
    await run_tasks(worker, 0, [[{"id": 0}], [{"id": 1}]], sink=APPEND)
    other = dataclasses.replace(worker, host=dataclasses.replace(worker.host, shared=None))
    write_rows = GroupCommit._write_rows

    async def write_late(group: GroupCommit, loads: Any) -> Any:
        monkeypatch.setattr(GroupCommit, "_write_rows", write_rows)
        with monkeypatch.context() as patch:
            if rival == "steps":
                patch.setattr(small_runs, "MAX_RECORDS", 0)
            await other.run(name_task(2), [{"id": 2}], sink=APPEND)
        assert worker.select("SELECT id FROM items") == [(0,), (1,), (2,)]
        return await write_rows(group, loads)

    monkeypatch.setattr(GroupCommit, "_write_rows", write_late)
    reports = await run_tasks(worker, 2, [[{"id": 2}], [{"id": 3}]], sink=APPEND)
    assert list(map(count_stored, reports)) == [1, 1]
    assert worker.select("SELECT id FROM items") == [(0,), (1,), (2,), (3,)]


@pytest.mark.core("postgresql")
async def test_a_frozen_job_finds_the_receipt_of_a_group(worker: Worker) -> None:
    task = name_task(1)
    await worker.run("first", [{"id": 0}])
    async with worker.load_plugins(task, [], {}).open_sink(0) as late:
        assert isinstance(late, SqlSink)
        assert not (await late.read_history(task)).identity
        await worker.run(task, [{"id": 1}])
        await late.write_identity(task, "late")
        assert (await late.read_history(task)).run == FIRST_RUN


@MODES
@pytest.mark.core("postgresql-group-upsert", "sqlite-steps-append")
@pytest.mark.parametrize("path", ["group", "steps"])
async def test_a_column_that_the_batch_has_guessed_becomes_text(
    worker: Worker, sink: dict[str, Any], path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if path == "steps":
        monkeypatch.setattr(small_runs, "MAX_RECORDS", 0)
    rounds: list[list[Record]] = [
        [{"id": 0, "size": 40, "price": 1}],
        [{"id": 1, "size": 41, "price": 0.1 + 0.2, "sold": True}],
        [{"id": 2, "size": "XL"}, {"id": 3, "size": 42, "price": "ask", "sold": "soon"}, {"id": 4, "size": [1]}],
    ]
    reports = []
    for rows in rounds:
        reports += await run_tasks(worker, rows[0]["id"], [[row] for row in rows], sink=sink, batch=BATCH)

    assert [(count_stored(report), report.counts.dead) for report in reports] == [(1, 0)] * 5
    assert worker.select("SELECT id, size FROM items") == list(enumerate(["40", "41", "XL", "42", "[1]"]))
    [(price, sold), later] = worker.select("SELECT price, sold FROM items WHERE id IN (1, 3)")
    assert (float(price), later) == (0.1 + 0.2, ("ask", "soon"))
    assert sold == "true"
    assert {text.split()[1] for report in reports for text in report.counts.warnings} == {"size", "price", "sold"}


@pytest.mark.core("postgresql")
async def test_a_batch_keeps_the_types_that_it_has_not_guessed(worker: Worker) -> None:
    sink = {"types": {"named": "integer"}}
    await worker.run("first", [{"id": 0, "named": 1}], sink=sink, batch=BATCH)
    await worker.run("alone", [{"id": 0, "single": 1}])
    await worker.run("other", [{"id": 0, "older": 1}], batch=TaskBatchMembership("other", 1))
    worker.session.run("ALTER TABLE items ADD COLUMN manual bigint")

    pages: list[list[Record]] = [[{"id": 1, name: "XL"}] for name in ("id", "named", "single", "older", "manual")]
    reports = await run_tasks(worker, 1, [[{"id": 2}, *page] for page in pages], batch=BATCH)
    assert [report.counts.dead for report in reports] == [1] * 5
    assert worker.select("SELECT * FROM items") == [(0, 1, 1, 1, None), (2, None, None, None, None)]
