"""Jobs that share a query, or its binding, get what each would get alone."""

import asyncio
import datetime as dt
import threading
import time
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from typing import Any

import pytest

from collect_node._data.types import parse_type
from collect_node.plugin import Batch, Field, Record, Schema
from collect_node.plugin.testing import make_context
from plugins.transforms.expressions import evaluation, shared_queries
from plugins.transforms.expressions.binding import ExpressionBinder
from plugins.transforms.expressions.shared_queries import SharedQueries
from plugins.transforms.fields import FieldsOptions, FieldsTransform
from tests.plugins.transforms.expressions.support import NO_SCHEMA, START, list_values
from tests.support.plugin_contexts import change_context
from tests.support.waiting import HANG_TIMEOUT

Job = Callable[[], Batch]


def create_job(
    shared: dict[Hashable, Any] | None,
    records: list[Record],
    *,
    day: int = 0,
    zone: str = "UTC",
    schema: Schema = NO_SCHEMA,
    **compute: str,
) -> Job:
    context = make_context(FieldsOptions(compute=compute))
    context = change_context(context, load_time=START + dt.timedelta(days=day), time_zone=zone, shared=shared)
    transform = FieldsTransform()
    asyncio.run(transform.initialize(context))
    return lambda: transform.apply(Batch("", records, None, 1, schema=schema))


class HeldQuery:
    """The first query waits for `release`. `sizes`: the rows of each query."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.sizes: list[int] = []
        self.begun = threading.Event()
        self.release = threading.Event()
        select_table = evaluation._select_table

        def select_late(cursor: Any, items: Any, table: Any, cpu_seconds: float) -> Any:
            self.sizes.append(len(table))
            if not self.begun.is_set():
                self.begun.set()
                assert self.release.wait(HANG_TIMEOUT)
            return select_table(cursor, items, table, cpu_seconds)

        monkeypatch.setattr(evaluation, "_select_table", select_late)


def run_together(
    monkeypatch: pytest.MonkeyPatch, shared: dict[Hashable, Any], jobs: Sequence[Job]
) -> tuple[list[Batch], list[int]]:
    """Let the other jobs arrive during the query of the first. Returns their results, and the rows of each query."""
    monkeypatch.setattr(shared_queries, "MAX_WAIT_SECONDS", HANG_TIMEOUT)
    query = HeldQuery(monkeypatch)
    queries = shared[SharedQueries]
    with ThreadPoolExecutor(len(jobs)) as pool:
        futures = [pool.submit(jobs[0])]
        assert query.begun.wait(HANG_TIMEOUT)
        futures += map(pool.submit, jobs[1:])

        deadline = time.monotonic() + HANG_TIMEOUT
        while sum(len(group.tables) for group in list(queries._waiting.values())) < len(jobs) - 1:
            assert time.monotonic() < deadline
            time.sleep(0.01)
        query.release.set()
        results = [future.result() for future in futures]

    assert (queries._waiting, queries._running) == ({}, {})
    return results, query.sizes


@pytest.mark.parametrize(("zone", "first"), [("UTC", dt.date(2024, 2, 29)), ("Asia/Tokyo", dt.date(2024, 3, 1))])
def test_each_job_gets_its_own_rows_and_clock(monkeypatch: pytest.MonkeyPatch, zone: str, first: dt.date) -> None:
    shared: dict[Hashable, Any] = {}
    rows = [[{"n": 10 * day + row} for row in range(day + 1)] for day in range(4)]
    jobs = [create_job(shared, rows[day], day=day, zone=zone, due="current_date + n") for day in range(4)]
    results, sizes = run_together(monkeypatch, shared, jobs)

    assert sizes == [1, 9]
    for day, result in enumerate(results):
        assert list_values(result, "due") == [str(first + dt.timedelta(day + row["n"])) for row in rows[day]]
        assert result == create_job(None, rows[day], day=day, zone=zone, due="current_date + n")()


def test_a_row_that_fails_concerns_only_its_own_job(monkeypatch: pytest.MonkeyPatch) -> None:
    shared: dict[Hashable, Any] = {}
    rows: list[list[Record]] = [[{"a": "1"}], [{"a": "2"}], [{"a": "wrong"}, {"a": "3"}], [{"a": "4"}]]
    results, _ = run_together(monkeypatch, shared, [create_job(shared, own, n="a::int") for own in rows])

    assert [list_values(result, "n") for result in results] == [[1], [2], [3], [4]]
    assert [len(result.rejected) for result in results] == [0, 0, 1, 0]
    assert results == [create_job(None, own, n="a::int")() for own in rows]


@pytest.mark.parametrize("is_same_tenant", [True, False])
def test_a_query_that_hangs_holds_up_no_other_job(monkeypatch: pytest.MonkeyPatch, *, is_same_tenant: bool) -> None:
    monkeypatch.setattr(shared_queries, "MAX_WAIT_SECONDS", 0.01 if is_same_tenant else 2 * HANG_TIMEOUT)
    shared: dict[Hashable, Any] = {}
    hanging = create_job(shared, [{"n": 1}], twice="n * 2")
    other = create_job(shared if is_same_tenant else {}, [{"n": 2}], twice="n * 2")
    query = HeldQuery(monkeypatch)
    with ThreadPoolExecutor(1) as pool:
        held = pool.submit(hanging)
        assert query.begun.wait(HANG_TIMEOUT)
        assert list_values(other(), "twice") == [4]
        query.release.set()
        assert list_values(held.result(), "twice") == [2]


def test_an_expression_with_the_clock_is_bound_once(monkeypatch: pytest.MonkeyPatch) -> None:
    assert list_values(create_job(None, [{"n": 0}], day=0, of_month="day(now()) + n")(), "of_month") == [29]
    monkeypatch.delattr(ExpressionBinder, "bind_expression")
    assert list_values(create_job(None, [{"n": 0}], day=5, of_month="day(now()) + n")(), "of_month") == [5]


def test_a_type_may_depend_on_the_clock() -> None:
    shared: dict[Hashable, Any] = {}
    schema = Schema((Field("price", parse_type("decimal(10,4)")),))
    rounded = "round(price, day(now())::int)"
    jobs = [create_job(shared, [{"price": Decimal("1.2341")}], day=day, schema=schema, r=rounded) for day in (1, 3)]
    assert [str(list_values(job(), "r")[0]) for job in jobs] == ["1.2", "1.234"]
