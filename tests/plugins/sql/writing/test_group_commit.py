"""Small tasks that share transactions, or need only one.

Real jobs run against real databases, and a plain SELECT is the judge.
A trigger logs each write to the table, because an upsert that is stored twice would otherwise look the same.
"""

import asyncio
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from collect_node.plugin import Erasable, Erasure, Record, RunSummary, ShardPlan
from node.core.protocol.jobs import FixedPlan, JobKey, JobReport, TaskPast
from node.execution.jobs import small_runs
from node.execution.jobs.planning import agree_on_plan
from plugins.sql.writing.sink import SqlSink
from plugins.sql.writing.table_states import StoredStates
from state.facts import FIRST_RUN
from tests.plugins.databases import Session, name_state_table, open_session, shared
from tests.support.group_commits import TABLE, TRIGGERS, PagesSource, Worker, count_stored, create_worker

__all__ = ["shared"]

pytestmark = pytest.mark.core


@pytest.fixture(params=[pytest.param(name, marks=pytest.mark.slow) for name in ("postgresql", "mariadb", "sqlite")])
def session(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Session]:
    with open_session(request, request.param, tmp_path) as opened:
        if request.param == "mariadb":
            opened.run("ALTER DATABASE CHARACTER SET utf8mb4")
        for statement in (TABLE, "CREATE TABLE writes (id bigint)", *TRIGGERS[opened.url.partition(":")[0]]):
            opened.run(statement)
        yield opened


@pytest.fixture
async def worker(session: Session, shared: dict[Any, Any], tmp_path: Path) -> Worker:
    """Its table has the row 0 of the task "first"."""
    made = create_worker(session, shared, tmp_path)
    assert (await made.run("first", [{"id": 0}])).state == "done"
    PagesSource.reads.clear()
    return made


async def test_a_refused_row_concerns_only_its_task(worker: Worker) -> None:
    rng, tasks = random.Random(7), dict[str, list[list[Record]]]()
    ids = iter(range(1, 10_000))
    for number in range(60):
        shapes: list[Record] = [{"n": rng.randrange(1 << 62)}, {"n": None, "note": rng.choice(["", "'\\\"\n", "é😀"])}]
        pages = [[{"id": next(ids), **rng.choice(shapes)} for _ in range(rng.randrange(4))] for _ in range(number % 3)]
        tasks[f"t{number:02}"] = pages
    expected = [(row["id"], row["n"], row.get("note")) for pages in tasks.values() for page in pages for row in page]
    bad: dict[str, Record] = {"t10": {"id": -1, "n": -1}, "t31": {"id": None}, "t32": {"id": -2, "n": "many"}}
    if worker.session.url.startswith("sqlite"):
        del bad["t32"]  # its columns take any value
    runs = (worker.run(task, *pages, *[[bad[task]] for _ in {task} & {*bad}]) for task, pages in tasks.items())
    for (task, pages), report in zip(tasks.items(), await asyncio.gather(*runs), strict=True):
        assert (count_stored(report), report.counts.dead) == (sum(map(len, pages)), int(task in bad))
    assert worker.select("SELECT * FROM items WHERE id <> 0") == sorted(expected)
    assert worker.select("SELECT id FROM writes") == worker.select("SELECT id FROM items")
    assert sorted(PagesSource.reads) == [*tasks]
    assert worker.list_receipts() == [task for task in tasks if task not in bad]
    assert {task for (task,) in worker.select("SELECT task FROM _collect_positions")} == {"first", *bad}


async def test_tasks_that_arrive_together_share_a_transaction(worker: Worker) -> None:
    await asyncio.gather(*(worker.run(f"t{number}", [{"id": number}]) for number in range(1, 51)))
    assert len(worker.list_receipts()) == 50
    if worker.session.url.startswith("postgresql"):
        assert len(worker.select("SELECT DISTINCT xmin::text FROM _collect_identities")) <= 10


async def test_a_run_is_stored_once_however_often_it_is_executed(worker: Worker) -> None:
    """Three executors start at once, one of them on the usual path. A fourth one comes after a lost report."""

    async def run_with_retry(task: str, page: list[dict[str, int]], attempt: int):
        """The server may end one of the racing transactions as a deadlock. The steward then retries that job."""
        report = await worker.run(task, page, attempt=attempt)
        is_deadlock = report.state == "failed" and report.retryable and "waited for each other" in report.error
        return await worker.run(task, page, attempt=attempt + 1) if is_deadlock else report

    async def execute(number: int) -> None:
        task, page = f"t{number}", [{"id": number}]
        reports = await asyncio.gather(*(run_with_retry(task, page, attempt) for attempt in (1, 1, 1 + number % 2)))
        assert [*map(count_stored, [*reports, await worker.run(task, page)])] == [1] * 4

    await asyncio.gather(*map(execute, range(1, 7)))
    assert worker.select("SELECT id FROM writes") == [(number,) for number in range(7)]


async def test_a_receipt_stands_for_the_whole_state(worker: Worker) -> None:
    await asyncio.gather(*(worker.run(f"t{n}", [{"id": n, "n": n, "note": "old"}]) for n in (1, 2, 3)))
    assert worker.list_receipts() == ["t1", "t2", "t3"]

    later = JobKey("t1", "2030-01-01T00:00:00Z", "solo", "0")
    await worker.run("t1", [{"id": 1, "n": 5}], key=later, past=TaskPast((1,), "a", FIRST_RUN))
    assert (await worker.run("t1", [{"id": 1, "n": 1}])).code == "superseded"
    assert (await worker.run("t2", [{"id": 9}], past=TaskPast((2,), "b"))).code == "sink-foreign"
    sink = await worker.load_plugins("t3", [], {}).create_sink(0)
    assert isinstance(sink, Erasable)
    assert await sink.erase_records(Erasure(task="t3", field="id", values=("3",))) == 1
    await sink.shutdown()
    assert worker.select("SELECT * FROM items WHERE id > 0") == [(1, 5, None), (2, 2, "old")]


async def test_short_receipts_follow_long_ones(worker: Worker, monkeypatch: pytest.MonkeyPatch) -> None:
    def list_short_receipts() -> list[tuple[str]]:
        return worker.select("SELECT task FROM _collect_identities WHERE identity LIKE '~%' AND length(identity) < 40")

    with monkeypatch.context() as patch:  # a table that has no first receipt yet
        patch.setattr(StoredStates, "_insert_missing_identities", mock.AsyncMock())
        for number in (1, 2):
            await worker.run(f"t{number}", [{"id": number}])
    assert worker.select("SELECT task FROM _collect_identities") == [("first",), ("t1",), ("t2",)]
    assert list_short_receipts() == []

    # Each task has its own time and request, and two transactions race for the row of the first receipt.
    pasts = {number: TaskPast((1_800_000_000_000 + number,), f"{number * 7**20:016x}"[:16]) for number in range(3, 9)}

    async def run_task(number: int) -> JobReport:
        return await worker.run(f"t{number}", [{"id": number}], sink={"timeout": 600 + number}, past=pasts[number])

    await asyncio.gather(run_task(3), run_task(4))
    await asyncio.gather(*map(run_task, range(5, 9)))
    assert {(f"t{number}",) for number in range(5, 9)} <= set(list_short_receipts())

    # The reports were lost, so the tasks run again.
    assert [count_stored(await run_task(number)) for number in pasts] == [1] * len(pasts)
    assert count_stored(await worker.run("t1", [{"id": 1}])) == 1
    assert worker.select("SELECT id FROM writes") == [(number,) for number in range(9)]


async def test_a_task_whose_first_receipt_was_deleted_stores_nothing_again(worker: Worker) -> None:
    for number in (1, 2):
        await worker.run(f"t{number}", [{"id": number}])
    identities = name_state_table(worker.session.url, "identities")
    worker.session.run(f"DELETE FROM {identities} WHERE task = '(first receipt)'")

    report = await worker.run("t2", [{"id": 2}])
    assert "the row '(first receipt)' in _collect_identities was changed or deleted" in (report.error or "")
    assert count_stored(await worker.run("t3", [{"id": 3}])) == 1
    assert worker.select("SELECT id FROM writes") == [(number,) for number in range(4)]


async def test_a_late_identity_does_not_overwrite_a_receipt(worker: Worker) -> None:
    async with worker.load_plugins("t1", [], {}).open_sink(0) as late:
        assert isinstance(late, SqlSink)
        assert not (await late.read_history("t1")).identity
        await asyncio.gather(*(worker.run(f"t{n}", [{"id": n}]) for n in (1, 2)))
        assert worker.list_receipts() == ["t1", "t2"]
        await late.write_identity("t1", "late")

    assert worker.select("SELECT identity FROM _collect_identities WHERE task = 't1'") == [("late",)]
    assert worker.select("SELECT published FROM _collect_targets WHERE task = 't1'") == [(FIRST_RUN,)]


async def test_of_concurrent_plans_only_one_counts(worker: Worker) -> None:
    async def propose(key: str) -> str:
        plugins = worker.load_plugins("t1", [], {})
        async with plugins.open_sink(0) as sink:
            return (await agree_on_plan(plugins.info, 0, sink, FixedPlan((ShardPlan(key=key),)))).shards[0].key

    [winner] = {*await asyncio.gather(*map(propose, ["east", "west", "north"])), await propose("south")}
    [(stored,)] = worker.select("SELECT position FROM _collect_positions WHERE task = 't1'")
    assert winner in stored


async def test_no_task_deletes_the_rows_of_those_with_receipts(worker: Worker) -> None:
    await worker.run("small", [{"id": 1}])
    assert worker.list_receipts() == ["small"]
    refresh = JobKey("first", "2030-01-01T00:00:00Z", "solo", "0")
    assert count_stored(await worker.run("first", [{"id": 2}], key=refresh, generation=1)) == 1
    assert (await worker.run("other", [{"id": 3}], sink={"mode": "replace", "key": []})).code == "table-taken"
    assert worker.select("SELECT id FROM items") == [(0,), (1,), (2,)]


async def test_a_changed_table_is_noticed(worker: Worker) -> None:
    await asyncio.gather(*(worker.run(f"a{n}", [{"id": n, "price": n}]) for n in range(1, 6)))
    assert worker.select("SELECT id, price FROM items WHERE id > 0") == [(n, n) for n in range(1, 6)]
    worker.session.run("ALTER TABLE items DROP COLUMN price")
    worker.session.run("ALTER TABLE items ADD COLUMN price double precision")
    await worker.run("b", [{"id": 6, "price": 1.5}])
    assert worker.select("SELECT id, price FROM items WHERE price IS NOT NULL") == [(6, 1.5)]
    assert "b" in worker.list_receipts()
    worker.session.run("DROP TABLE items")
    await asyncio.gather(*(worker.run(f"c{n}", [{"id": n}]) for n in range(5)))
    assert worker.select("SELECT * FROM items") == [(n,) for n in range(5)]


async def test_a_larger_run_continues_without_reading_again(worker: Worker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(small_runs, "MAX_RECORDS", 3)
    report = await worker.run("t", [{"id": 1}, {"id": None}], [{"id": 2, "n": -1}, {"id": 3}], [{"id": 4}])
    assert (count_stored(report), report.counts.dead, PagesSource.reads) == (3, 2, ["t"])
    assert worker.select("SELECT id FROM writes") == [(0,), (1,), (3,), (4,)]


async def test_a_run_with_too_few_records_is_not_published(worker: Worker) -> None:
    assert (await worker.run("t", [{"id": 1}], min_records=2)).code == "nothing-usable"
    assert worker.list_receipts() == []
    assert worker.select("SELECT task FROM _collect_targets WHERE published IS NOT NULL") == [("first",)]


async def append_run(worker: Worker, number: int, page: list[Record]) -> JobReport:
    """Execute a run of a task that adds its records to the table `log`."""
    runs = [f"2030-01-0{day}T00:00:00Z" for day in range(1, number + 1)]
    past = TaskPast((1,), "a", ["", *runs][-2])
    sink = {"table": "log", "mode": "append", "key": []}
    return await worker.run("a", page, sink=sink, key=JobKey("a", runs[-1], "solo", "0"), past=past, replaces=False)


async def test_tasks_that_append_share_a_transaction_and_store_each_row_once(worker: Worker) -> None:
    worker.session.run("CREATE TABLE log (id bigint CHECK (id > 0))")
    sink = {"table": "log", "mode": "append", "key": []}
    pages: dict[str, list[Record]] = {f"t{number:02}": [{"id": number}] * 2 for number in range(1, 41)}
    pages["bad"] = [{"id": 99}, {"id": -1}]
    await worker.run("t00", [{"id": 100}], sink=sink)

    for _ in range(2):  # the reports of the first round are lost
        reports = await asyncio.gather(*(worker.run(task, page, sink=sink) for task, page in pages.items()))
        assert list(map(count_stored, reports)) == [2] * 40 + [1]
        expected = sorted([*range(1, 41), *range(1, 41), 99, 100])
        assert worker.select("SELECT id FROM log") == [(number,) for number in expected]

    await asyncio.gather(*(worker.run(f"u{number:02}", [{"id": 200}], sink=sink) for number in range(20)))
    assert worker.list_receipts() == [f"u{number:02}" for number in range(20)]

    # A later run of such a task adds its rows, and keeps all others.
    key = JobKey("u00", "2030-01-01T00:00:00Z", "solo", "0")
    later = await worker.run("u00", [{"id": 200}], sink=sink, key=key, past=TaskPast((1,), "a", FIRST_RUN, FIRST_RUN))
    assert count_stored(later) == 1
    assert worker.select("SELECT count(*) FROM log") == [(len(expected) + 21,)]


async def test_a_dropped_table_is_created_again(worker: Worker) -> None:
    for start in (10, 20):
        reports = await asyncio.gather(*(worker.run(f"t{n}", [{"id": n}]) for n in range(start, start + 5)))
        assert list(map(count_stored, reports)) == [1] * 5
        assert worker.select("SELECT id FROM items WHERE id > 0") == [(n,) for n in range(start, start + 5)]
        worker.session.run("DROP TABLE items")


async def test_a_run_with_one_commit_needs_no_staging(worker: Worker, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the runs that add a column or have a refused row are published separately."""
    published, publish = list[str](), SqlSink.publish

    async def note_publish(sink: SqlSink, run: RunSummary) -> None:
        published.append(run.run[9])
        await publish(sink, run)

    monkeypatch.setattr(SqlSink, "publish", note_publish)
    worker.session.run("CREATE TABLE log (id bigint CHECK (id > 0))")
    pages: list[list[Record]] = [[{"id": 1}], [{"id": 2, "n": 2}], [{"id": 3}, {"id": -3}], [{"id": 4, "n": 4}] * 2]
    reports = [await append_run(worker, number, page) for number, page in enumerate(pages, 1)]
    assert [(count_stored(report), report.counts.dead) for report in reports] == [(1, 0), (1, 0), (1, 1), (2, 0)]
    assert published == ["2", "3"]

    for number in range(5, 10):
        twins = await asyncio.gather(*(append_run(worker, number, [{"id": number}]) for _ in range(3)))
        assert [*map(count_stored, [*twins, await append_run(worker, number, [{"id": number}])])] == [1] * 4
    later = [(number, None) for number in range(5, 10)]
    assert worker.select("SELECT * FROM log") == [(1, None), (2, 2), (3, None), (4, 4), (4, 4), *later]
    assert len(worker.select("SELECT run FROM _collect_positions WHERE task = 'a'")) == 1


async def test_a_shared_commit_respects_foreign_keys(worker: Worker) -> None:
    deferred = "DEFERRABLE INITIALLY DEFERRED" if worker.session.url.startswith("postgresql") else ""
    worker.session.run(
        f"CREATE TABLE parts (id bigint PRIMARY KEY, item bigint, FOREIGN KEY (item) REFERENCES items (id) {deferred})"
    )
    sink = {"table": "parts"}
    await worker.run("p0", [{"id": 0, "item": 0}], sink=sink)
    reports = await asyncio.gather(
        *(worker.run(f"p{n}", [{"id": n, "item": int(n == 3)}], sink=sink) for n in range(1, 6))
    )
    assert [(count_stored(report), report.counts.dead) for report in reports] == [
        (1, 0),
        (1, 0),
        (0, 1),
        (1, 0),
        (1, 0),
    ]
    assert worker.select("SELECT id FROM parts") == [(0,), (1,), (2,), (4,), (5,)]
    assert worker.list_receipts() == ["p1", "p2", "p4", "p5"]
