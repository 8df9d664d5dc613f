"""`after_batch`, on a real node."""

import asyncio
import contextlib
import sqlite3
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.json import Encoder

from collect_node import AsyncClient, ProblemError
from collect_node.schema.connections import ConnectionSpec
from node.base.clock import read_wall_ms
from node.services.tasks.batches import after_batch
from node.services.tasks.storage import store
from tests.node.running import wait_for_task
from tests.node.services.tenants.conftest import create_tenant
from tests.support.external_stores import SMALL_TASK, run_node

HELD_TASK = {**SMALL_TASK, "schedule": "2999-01-01T00:00"}
"""Keeps its batch open until it is cancelled."""


@pytest.fixture
async def client(tmp_path: Path) -> AsyncIterator[AsyncClient]:
    async with run_node(tmp_path, "a") as (_, client):
        yield client


async def submit_lines(client: AsyncClient, batch: str, *specs: dict[str, Any]) -> list[str]:
    result = await client.submit_bulk(Encoder().encode_lines(specs), batch=batch)
    assert not result.rejected
    return [str(task) for task in result.ids]


async def test_steps_run_once_after_tasks_have_ended_in_any_state(client: AsyncClient, tmp_path: Path) -> None:
    await client.add_connection("dwh", ConnectionSpec(url="sqlite:///dwh.db", allow_sql=True))
    sql = "CREATE TABLE IF NOT EXISTS calls (n integer); INSERT INTO calls VALUES (1)"
    spec = {"name": "report", "after_batch": "pages", "steps": [{"connection": "dwh", "sql": sql}]}
    failing = {**SMALL_TASK, "expect": {"records": 100}}

    def count_calls() -> int:
        with contextlib.closing(sqlite3.connect(tmp_path / "dwh.db")) as db:
            return len(db.execute("SELECT n FROM calls").fetchall())

    # The second submit of the named task waits for the batch again.
    for calls in (1, 2):
        _, failed, held = await submit_lines(client, "pages", SMALL_TASK, failing, HELD_TASK)
        task = await client.submit_task(spec)
        await client.submit_task(spec)  # it still waits, so this adds no run
        assert (await wait_for_task(client, failed)).state == "failed"
        while f"{3 * calls - 1} of {3 * calls} tasks have ended" not in (task.reason or ""):
            task = await client.get_task(task.id)
            assert task.state == "pending"

        await client.control_task(held, "cancel")
        assert (await wait_for_task(client, task.id)).state == "succeeded"
        assert count_calls() == calls

    await client.control_task(failed, "retry")
    await wait_for_task(client, (await client.submit_task({**SMALL_TASK, "after_batch": "pages"})).id)
    assert count_calls() == 2


async def test_what_could_never_start_is_refused(client: AsyncClient) -> None:
    await submit_lines(client, "pages", HELD_TASK)
    await create_tenant(client, "other")
    refused: list[tuple[dict[str, Any], str]] = [
        ({"after_batch": "unknown"}, "/after_batch"),
        ({"tenant": "other"}, "/after_batch"),
        ({"batch": "pages"}, "/after_batch"),
        ({"schedule": "every 1h"}, "/schedule"),
    ]
    for fields, pointer in refused:
        with pytest.raises(ProblemError) as error:
            await client.submit_task({**SMALL_TASK, "after_batch": "pages", **fields})
        assert [item.pointer for item in error.value.problem.errors] == [pointer]

    lines = [{**SMALL_TASK, "after_batch": "pages"}, SMALL_TASK]
    result = await client.submit_bulk(Encoder().encode_lines(lines), batch="pages")
    assert [rejected.line for rejected in result.rejected] == [1]


async def test_a_line_waits_for_the_other_lines_of_its_request(client: AsyncClient) -> None:
    lines = [{**SMALL_TASK, "after_batch": "pages"}, *[{**HELD_TASK, "batch": "pages"}] * 600]
    result = await client.submit_bulk(Encoder().encode_lines(lines))
    assert not result.rejected
    task = await client.get_task(str(result.ids[0]))
    while "0 of 600 tasks" not in (task.reason or ""):
        task = await client.get_task(task.id)
        assert task.state == "pending"


async def test_a_deleted_batch_starts_nothing_unless_the_user_asks(client: AsyncClient) -> None:
    (held,) = await submit_lines(client, "pages", HELD_TASK)
    task = await client.submit_task({**SMALL_TASK, "after_batch": "pages"})
    await client.delete_task(held)
    ended = await wait_for_task(client, task.id)
    assert (ended.state, ended.reason) == (
        "cancelled",
        "the batch pages was deleted or has expired; `collect run TASK` runs the task anyway",
    )
    assert (await client.run(task.id)).records == 7


async def test_batches_cannot_wait_for_each_other(client: AsyncClient) -> None:
    await submit_lines(client, "first", HELD_TASK)
    await client.submit_task({**SMALL_TASK, "batch": "second", "after_batch": "first"})
    await submit_lines(client, "third", {**SMALL_TASK, "after_batch": "second"})
    for name in ("second", "third"):
        with pytest.raises(ProblemError, match=r"the batch first .* would wait for each other"):
            await client.submit_task({**SMALL_TASK, "batch": "first", "after_batch": name})
    await client.submit_task({**SMALL_TASK, "batch": "fourth", "after_batch": "third"})


@pytest.mark.slow
@pytest.mark.parametrize("clock_error_ms", [-30_000, 30_000])
async def test_only_what_came_before_its_submit_counts(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch, clock_error_ms: int
) -> None:
    """The clock that dates the callback differs from those that date the tasks and the cancels."""

    async def submit_callback() -> str:
        with monkeypatch.context() as patch:
            for module in (after_batch, store):
                patch.setattr(module, "read_wall_ms", lambda: read_wall_ms() + clock_error_ms)
            return (await client.submit_task({**SMALL_TASK, "name": "report", "after_batch": "pages"})).id

    await submit_lines(client, "pages", HELD_TASK)
    await client.control_tasks("cancel", batch="pages")
    (held,) = await submit_lines(client, "pages", HELD_TASK)
    task = await client.get_task(await submit_callback())
    while "1 of 2 tasks have ended" not in (task.reason or ""):
        assert task.state == "pending"
        task = await client.get_task(task.id)
    await client.control_task(held, "cancel")
    assert (await wait_for_task(client, task.id)).state == "succeeded"

    await submit_lines(client, "pages", HELD_TASK)
    await submit_callback()
    await client.control_tasks("cancel", batch="pages")
    assert "the batch pages was cancelled" in ((await wait_for_task(client, task.id)).reason or "")


@pytest.mark.slow
async def test_tasks_that_join_later_do_not_postpone_it(client: AsyncClient) -> None:
    endless = {**SMALL_TASK, "source": {"plugin": "bench", "records": 10**9}, "limits": {"rate": "1/s"}}
    for _ in range(2):  # the second submit of the named task stores a cutoff of its own
        (held,) = await submit_lines(client, "pages", HELD_TASK)
        task = await client.submit_task({**SMALL_TASK, "name": "report", "after_batch": "pages"})
        await asyncio.sleep(0.002)  # the cutoff includes its own millisecond
        later = await submit_lines(client, "pages", HELD_TASK, endless)
        await client.control_task(held, "cancel")
        assert (await wait_for_task(client, task.id)).state == "succeeded"
        assert (await client.get_batch("pages")).tasks["running"] == 1
        for each in later:
            await client.control_task(each, "cancel")
