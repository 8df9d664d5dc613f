"""A guessed column that becomes text spells each value in one way. Real jobs write, and a plain SELECT is the judge."""

import asyncio
import datetime as dt
import random
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

from collect_node.plugin import Record, Retryable
from node.core.protocol.jobs import TaskBatchMembership
from node.execution.jobs import small_runs
from plugins.sql.writing import widening
from plugins.sql.writing.publish import SqlPublisher
from plugins.sql.writing.sink import SqlSink
from tests.plugins.databases import shared
from tests.plugins.sql.writing.batch_tasks import APPEND, BATCH, MODES, name_task
from tests.plugins.sql.writing.guessed_columns import USUAL, store_rows, worker
from tests.support.group_commits import Worker, create_worker

__all__ = ["shared", "worker"]

pytestmark = pytest.mark.slow

SPELLED = ("2024-01-02T04:30:00Z", "2024-01-01T23:30:00.5", "2024-01-31", "true", "2", "7")
UNKNOWN: Record = dict.fromkeys(USUAL, "unknown")
PATHS = pytest.mark.parametrize("path", ["group", "steps"])


def select_usual(worker: Worker) -> list[tuple[Any, ...]]:
    return worker.select(f"SELECT {', '.join(USUAL)} FROM items WHERE amount <> 'unknown'")


def draw_row(chance: random.Random) -> Record:
    moment = dt.datetime(1971, 1, 1, tzinfo=dt.UTC) + dt.timedelta(
        seconds=chance.randrange(4 * 10**9), microseconds=chance.choice([0, 500_000, chance.randrange(10**6)])
    )
    zone = dt.timezone(dt.timedelta(minutes=chance.randrange(-48, 48) * 15))
    return {
        "zoned": moment.astimezone(zone).isoformat(chance.choice("T ")),
        "naive": chance.choice([str(moment.replace(tzinfo=None)), str(moment.date())]),
        "day": str(moment.date()),
        "flag": chance.random() < 0.5,
        "price": chance.choice([2.0, 2, -0.0, 1e22, 1e-7, chance.random() * 10 ** chance.randrange(-20, 30)]),
        "amount": chance.randrange(10**22),
    }


@MODES
@PATHS
@pytest.mark.core("postgresql-group-upsert", "mariadb-steps-append", "sqlite-steps-upsert", "duckdb-group-append")
async def test_old_and_new_values_have_one_spelling(
    worker: Worker, sink: dict[str, Any], path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(widening, "TEXTS_PER_PAGE", 25)
    chance = random.Random(7)
    rows = [draw_row(chance) for _ in range(60)]
    await store_rows(worker, 0, rows, sink=sink)
    report = await store_rows(worker, 100, [UNKNOWN], sink=sink)
    await store_rows(worker, 200, rows, sink=sink)
    await store_rows(worker, 300, rows, sink=sink, batch=TaskBatchMembership("later", 1))
    await store_rows(worker, 400, rows, sink=sink, batch=None)

    stored = {number: values for number, *values in worker.select(f"SELECT id, {', '.join(USUAL)} FROM items")}
    for number, row in enumerate(rows):
        assert stored[number] == stored[200 + number] == stored[300 + number] == stored[400 + number]
        zoned, naive, day, flag, price, amount = stored[number]
        assert dt.datetime.fromisoformat(zoned) == dt.datetime.fromisoformat(row["zoned"])
        assert dt.datetime.fromisoformat(naive) == dt.datetime.fromisoformat(row["naive"])
        assert (day, flag) == (row["day"], str(row["flag"]).lower())
        assert (float(price), Decimal(amount)) == (row["price"], row["amount"])

    assert sorted(text.split()[1] for text in report.counts.warnings) == sorted(USUAL)
    assert all("cannot be restored" in text and text.endswith("`types`") for text in report.counts.warnings)


@pytest.mark.core("sqlite")
async def test_texts_and_documents_keep_their_spelling(worker: Worker) -> None:
    """The text 1.10 would fit the column, as the number 1.1."""
    values = [1.5, "2.5", "1.10", "007", "1.10", "2024-01-01T23:30:00-05:00", {"a": [1, None]}, " 3"]
    for number, value in enumerate(values):
        await store_rows(worker, number, [{"code": value, "flag": number or True}])

    expected = ["1.5", "2.5", "1.10", "007", "1.10", "2024-01-01T23:30:00-05:00", '{"a":[1,null]}', " 3"]
    assert worker.select("SELECT id, code FROM items") == list(enumerate(expected))
    assert worker.select("SELECT flag FROM items WHERE id < 2") == [("1",), ("true",)]


@PATHS
@pytest.mark.core("mariadb-group")
async def test_an_ordinary_batch_keeps_its_types(worker: Worker, path: str) -> None:
    wider = {"zoned": "2024-01-01T00:00:00Z", "naive": "2024-01-01", "day": "2024-01-01 10:00", "amount": 0.5}
    rows = [USUAL, USUAL | wider, USUAL | {"price": "2.5", "flag": "true"}, dict.fromkeys(USUAL, ""), USUAL]
    for number, row in enumerate(rows):
        assert not (await store_rows(worker, number, [row], sink=APPEND)).counts.warnings
    assert worker.select("SELECT price, amount FROM items WHERE id = 1") == [(2.0, 0.5)]


@PATHS
@pytest.mark.core("mariadb-group")
async def test_times_with_and_without_a_zone_stay_apart(worker: Worker, path: str) -> None:
    await store_rows(worker, 0, [USUAL], sink=APPEND)
    await store_rows(worker, 1, [{"zoned": USUAL["naive"], "naive": USUAL["zoned"]}], sink=APPEND)
    await store_rows(worker, 2, [USUAL], sink=APPEND)
    expected = [SPELLED[:2], (USUAL["naive"], USUAL["zoned"]), SPELLED[:2]]
    assert [row[1:] for row in worker.select("SELECT id, zoned, naive FROM items")] == expected


@pytest.mark.core("mariadb")
@pytest.mark.parametrize("worker", ["mariadb"], indirect=True)
async def test_a_local_time_of_mysql_regains_its_instant(worker: Worker) -> None:
    spec = {"data_timezone": "Asia/Shanghai"}
    await store_rows(worker, 0, [USUAL], spec=spec)
    assert worker.select("SELECT hour(zoned) FROM items") == [(12,)]
    await store_rows(worker, 1, [UNKNOWN, USUAL], spec=spec)
    assert select_usual(worker) == [SPELLED] * 2


@PATHS
@pytest.mark.core("mariadb-group")
async def test_the_next_writer_completes_an_interrupted_widening(
    worker: Worker, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def crash(*_: object) -> None:
        raise Retryable("the connection was lost", code="connection")

    await store_rows(worker, 0, [USUAL])
    with monkeypatch.context() as patch:
        patch.setattr(widening.WidenedColumns, "_rewrite_texts", crash)
        assert (await worker.run(name_task(1), [{"id": 1, **UNKNOWN}], batch=BATCH)).state != "done"

    await store_rows(worker, 2, [USUAL, USUAL | {"flag": "1", "price": "1.10"}], batch=None)
    assert worker.select("SELECT flag, price FROM items WHERE id = 3") == [("1", "1.10")]
    assert select_usual(worker).count(SPELLED) == 2


@pytest.mark.core("postgresql-*", "mariadb-*")
@pytest.mark.parametrize("moment", ["staged", "prepared"])
@pytest.mark.parametrize("is_late_typed", [True, False], ids=["typed", "text"])
async def test_rows_that_were_staged_meanwhile_get_the_same_spelling(
    worker: Worker, moment: str, is_late_typed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another task writes just before the publish of the first. Neither has seen the other's types."""
    monkeypatch.setattr(small_runs, "MAX_RECORDS", 0)
    late, other = ([USUAL], [USUAL, UNKNOWN]) if is_late_typed else ([USUAL, UNKNOWN], [USUAL])
    owner, method = (SqlSink, "publish") if moment == "staged" else (SqlPublisher, "prepare")
    original = getattr(owner, method)

    async def let_other_task_pass(*arguments: Any) -> None:
        monkeypatch.setattr(owner, method, original)
        if moment == "prepared":
            await original(*arguments)
        await store_rows(worker, 10, other, sink=APPEND)
        if moment == "staged":
            await original(*arguments)

    monkeypatch.setattr(owner, method, let_other_task_pass)
    await store_rows(worker, 0, late, sink=APPEND)
    await store_rows(worker, 20, [USUAL], sink=APPEND)
    first, *others = select_usual(worker)
    assert others == [first] * 2
    # If the table was text before any task guessed a type, it was never widened, and keeps the original times.
    assert first in (SPELLED, (USUAL["zoned"], USUAL["naive"], *SPELLED[2:]))


@MODES
@PATHS
@pytest.mark.core("postgresql-group-upsert")
async def test_several_workers_widen_at_once(
    worker: Worker, sink: dict[str, Any], path: str, shared: dict[Any, Any], tmp_path: Path
) -> None:
    async def write_as_other_node(first: int) -> None:
        node = create_worker(worker.session, shared, tmp_path)
        for number in range(first, first + 4):
            await store_rows(node, number, [UNKNOWN if number in (11, 21) else USUAL], sink=sink)

    await store_rows(worker, 0, [USUAL], sink=sink)
    await asyncio.gather(*map(write_as_other_node, (10, 20, 30, 40)))
    assert select_usual(worker) == [SPELLED] * 15


@MODES
@PATHS
@pytest.mark.core("sqlite-*")
async def test_a_new_table_of_the_same_name_keeps_its_texts(worker: Worker, sink: dict[str, Any], path: str) -> None:
    await store_rows(worker, 0, [USUAL], sink=sink)
    await store_rows(worker, 1, [UNKNOWN], sink=sink)
    worker.session.run("DROP TABLE items")

    for number in (2, 3):
        await store_rows(worker, number, [USUAL], sink=sink | {"types": {"zoned": "text"}}, batch=None)
    assert worker.select("SELECT zoned FROM items") == [(USUAL["zoned"],)] * 2
