"""Sources and sinks whose methods are plain functions. SQLite's driver refuses a connection from another thread."""

import ast
import asyncio
import gc
import sqlite3
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import aclosing, closing
from pathlib import Path
from typing import Any

import pytest

from collect_node._plugin.blocking import cancelled_calls
from collect_node.plugin import (
    AppendSink,
    Batch,
    Checkpoint,
    CollectContext,
    CollectRequest,
    Permanent,
    PluginContext,
    PluginOptions,
    Record,
    RecordSource,
    ShardPlan,
    SinkContext,
    Source,
    run_async,
)
from collect_node.plugin.testing import SinkTarget, check_sink, check_source, make_context
from tests.support.waiting import wait_until

ROWS = [{"id": number} for number in range(30)]
READING = CollectContext(request=CollectRequest(task="t", run="r"), shard=ShardPlan(key="0"), batch_records=10)


class DatabaseOptions(PluginOptions):
    path: str


class RowSource(RecordSource[DatabaseOptions]):
    def initialize(self, context: PluginContext) -> None:
        super().initialize(context)
        self.database = sqlite3.connect(self.options.path)

    def read_records(self) -> Iterator[Record]:
        with closing(self.database.execute("SELECT id FROM numbers ORDER BY id")) as cursor:
            for (number,) in cursor:
                yield {"id": number}

    def shutdown(self) -> None:
        self.database.close()


class ListSource(RowSource):
    def read_records(self) -> list[Record]:  # type: ignore[override]  # a list is no iterator
        return list(super().read_records())


class PageSource(Source[DatabaseOptions]):
    def initialize(self, context: PluginContext) -> None:
        super().initialize(context)
        self.database = sqlite3.connect(self.options.path)

    def check_connection(self) -> None:
        self.database.execute("SELECT 1")

    def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        # It calls `check_connection` from the event loop.
        return super().plan(request)  # type: ignore[return-value]  # a plain method gets the result

    def collect(self, context: CollectContext) -> Iterator[Batch]:
        position = context.resume
        query = "SELECT id FROM numbers ORDER BY id LIMIT ? OFFSET ?"
        while rows := self.database.execute(query, (context.batch_records, position or 0)).fetchall():
            run_async(self.context.budget.take())
            end = (position or 0) + len(rows)
            yield Batch("", [{"id": number} for (number,) in rows], position, end)
            position = end

    def shutdown(self) -> None:
        self.database.close()


class DatabaseSink(AppendSink[DatabaseOptions]):
    database: sqlite3.Connection | None = None

    def open(self, context: SinkContext) -> Checkpoint:
        self.database = self.database or sqlite3.connect(self.options.path)
        return super().open(context)  # type: ignore[return-value]  # a plain method gets the result

    def write(self, batch: Batch) -> None:
        assert self.database is not None
        with self.database:
            self.database.executemany("INSERT INTO records VALUES (?)", [(repr(row),) for row in batch.records])

    def shutdown(self) -> None:
        if self.database is not None:
            self.database.close()


def run_sql(path: Path, statement: str) -> list[Any]:
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        return database.execute(statement).fetchall()


@pytest.mark.parametrize("source", [RowSource, ListSource, PageSource])
async def test_a_plain_source_keeps_the_contract(source: type[Source], tmp_path: Path) -> None:
    path = tmp_path / "numbers.db"
    run_sql(path, "CREATE TABLE numbers (id)")
    run_sql(path, "INSERT INTO numbers VALUES " + ", ".join(f"({row['id']})" for row in ROWS))
    await check_source(source, DatabaseOptions(path=str(path)), expected=ROWS)


async def test_a_plain_sink_keeps_the_contract(tmp_path: Path) -> None:
    def make_target(name: str) -> SinkTarget:
        path = tmp_path / name
        run_sql(path, "CREATE TABLE records (text)")
        return SinkTarget(
            options=DatabaseOptions(path=str(path)),
            stored=lambda: [ast.literal_eval(text) for (text,) in run_sql(path, "SELECT text FROM records")],
        )

    await check_sink(DatabaseSink, make_target)


async def create_source(generate: Callable[..., Any]) -> Source:
    source: Source = type("Mine", (RecordSource,), {"read_records": generate})()
    await source.initialize(make_context(PluginOptions()))
    return source


async def test_a_generator_is_not_read_ahead_and_is_closed_in_its_thread() -> None:
    threads = []

    def generate(_: object) -> Iterator[Record]:
        try:
            while True:
                threads.append(threading.current_thread())
                yield {"id": len(threads)}
        finally:
            threads.append(threading.current_thread())

    batches: Any = (await create_source(generate)).collect(READING)
    async with aclosing(batches):
        await anext(batches)
        assert len(threads) == 10

    assert len(threads) == 11
    [thread] = set(threads)
    assert thread is not threading.current_thread()
    gc.collect()
    await wait_until(lambda: not thread.is_alive())


async def test_a_value_that_changes_after_it_was_yielded_is_refused() -> None:
    def generate(_: object) -> Iterator[Record]:
        tags = list[int]()
        for number in range(3):
            tags.append(number)
            yield {"tags": tags}

    with pytest.raises(Permanent, match="yield a copy"):
        await anext((await create_source(generate)).collect(READING))


@pytest.mark.parametrize("result", [None, {"id": 1}, "text"])
async def test_a_result_without_records_is_refused(result: object) -> None:
    with pytest.raises(Permanent, match="yield one dict per row"):
        await anext((await create_source(lambda _: result)).collect(READING))


async def test_a_cancelled_caller_waits_for_the_call_but_for_no_further_record() -> None:
    has_begun, may_return = threading.Event(), threading.Event()
    numbers = []

    def generate(_: object) -> Iterator[Record]:
        for number in range(5):
            has_begun.set()
            may_return.wait()
            numbers.append(number)
            yield {"id": number}

    reading = asyncio.ensure_future(anext((await create_source(generate)).collect(READING)))
    await wait_until(has_begun.is_set)
    for _ in range(2):
        reading.cancel()
        await wait_until(lambda: [call.method for call in cancelled_calls] == ["read_records"])
        await asyncio.sleep(0)
        assert not reading.done()

    may_return.set()
    with pytest.raises(asyncio.CancelledError):
        await reading
    assert numbers == [0]
    assert not cancelled_calls


async def test_a_stop_ends_the_wait_for_a_service() -> None:
    is_waiting = asyncio.Event()

    async def wait_for_ever() -> None:
        is_waiting.set()
        await asyncio.Event().wait()

    def generate(_: object) -> Iterator[Record]:
        run_async(wait_for_ever())
        yield {}

    reading = asyncio.ensure_future(anext((await create_source(generate)).collect(READING)))
    await is_waiting.wait()
    reading.cancel()
    with pytest.raises(asyncio.CancelledError):
        await reading


async def test_a_coroutine_behind_a_plain_decorator_is_awaited() -> None:
    written = []

    async def write(_: object, batch: Batch) -> None:
        written.append(batch)

    sink = type("Mine", (AppendSink,), {"write": lambda *arguments: write(*arguments)})()  # noqa: PLW0108
    await sink.write(batch := Batch("", ROWS, None, 1))
    assert written == [batch]


async def test_run_async_is_refused_in_the_event_loop() -> None:
    with pytest.raises(RuntimeError, match="use await"):
        run_async(asyncio.sleep(0))


def test_a_test_can_call_the_plain_methods_without_an_event_loop() -> None:
    class DirectSource(RecordSource[PluginOptions]):
        def initialize(self, context: PluginContext) -> None:
            super().initialize(context)
            run_async(context.budget.take(3))

        def read_records(self) -> list[Record]:
            return [{"options": self.options}]

    source = DirectSource()
    context = make_context("the options")
    source.initialize(context)
    assert source.read_records() == [{"options": "the options"}]
    assert vars(context.budget) == {"taken": 3}
