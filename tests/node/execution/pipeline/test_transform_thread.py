"""An expression leaves the event loop to the other tasks, and a transform of the user stays in that loop."""

import asyncio
import threading
from collections.abc import Hashable
from pathlib import Path
from typing import Any

import pytest

from node.execution.pipeline import transform_thread
from node.execution.pipeline.transform_thread import TransformThread
from plugins.transforms.expressions import evaluation
from tests.node.execution.pipeline.real_jobs import RealTask, query_sqlite, use_fields, use_function
from tests.support.waiting import HANG_TIMEOUT


def create_task(folder: Path) -> RealTask:
    (folder / "in.csv").write_text("id\n1\n2\n")
    steps = [use_fields(where="id > 1"), use_function("where_am_i"), use_fields(compute={"twice": "id::int * 2"})]
    sink = {"plugin": "sql", "path": "copy.db", "table": "t"}
    return RealTask(folder, source={"plugin": "csv", "path": "in.csv"}, transform=steps, sink=[sink])


class HeldQueries:
    """Each query of DuckDB that has rows waits for `release`, as a costly one would take its time."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.begun = asyncio.Event()
        self.release = threading.Event()
        self.threads: list[threading.Thread] = []
        loop = asyncio.get_running_loop()
        select_items = evaluation._select_items

        def select_late(cursor: Any, items: Any, table: Any) -> Any:
            if len(table):
                assert threading.current_thread() is not threading.main_thread()
                self.threads.append(threading.current_thread())
                loop.call_soon_threadsafe(self.begun.set)
                self.release.wait(HANG_TIMEOUT)
            return select_items(cursor, items, table)

        monkeypatch.setattr(evaluation, "_select_items", select_late)


@pytest.mark.costly
async def test_the_loop_runs_while_an_expression_computes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    queries = HeldQueries(monkeypatch)
    run = asyncio.create_task(create_task(tmp_path).run_solo())
    await asyncio.wait_for(queries.begun.wait(), HANG_TIMEOUT)
    queries.release.set()
    report = await run
    assert (report.state, report.letters) == ("done", ())
    assert query_sqlite(tmp_path / "copy.db", "SELECT thread, twice FROM t") == [(threading.current_thread().name, 4)]


async def test_a_cancelled_job_does_not_wait_for_an_expression(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    queries = HeldQueries(monkeypatch)
    run = asyncio.create_task(create_task(tmp_path).run_solo())
    await asyncio.wait_for(queries.begun.wait(), HANG_TIMEOUT)
    run.cancel()
    await asyncio.wait([run])
    assert queries.threads[0].is_alive()
    queries.release.set()
    await asyncio.to_thread(queries.threads[0].join)
    assert len(queries.threads) == 1


async def test_a_worker_reuses_only_threads_that_have_done_their_work(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transform_thread, "MAX_IDLE_THREADS", 2)
    shared: dict[Hashable, Any] = {}
    first = await TransformThread(shared).run(threading.current_thread)
    assert await TransformThread(shared).run(threading.current_thread) is first
    assert await TransformThread({}).run(threading.current_thread) is not first

    barrier = threading.Barrier(2, timeout=HANG_TIMEOUT)
    cancelled = asyncio.create_task(TransformThread(shared).run(lambda: (barrier.wait(), barrier.wait())))
    await asyncio.to_thread(barrier.wait)
    cancelled.cancel()
    await asyncio.wait([cancelled])
    assert await TransformThread(shared).run(threading.current_thread) is not first
    barrier.wait()

    await asyncio.gather(*(TransformThread(shared).run(threading.current_thread) for _ in range(5)))
    assert len(shared[TransformThread]) == 2
