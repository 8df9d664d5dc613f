"""A task with a cursor and `on_delete` follows the deletes of its source, on a real node."""
# ruff: noqa: F811 -- the fixtures are imported

import asyncio
import itertools

import pytest

from tests.integration.deleting_tasks import read_numbers, submit_task
from tests.integration.repeated_runs import Job, job, node, root, run_sqlite  # noqa: F401 -- fixtures

pytestmark = pytest.mark.slow


async def test_rows_that_are_inserted_meanwhile_stay(job: Job, postgresql: str) -> None:
    shop = await submit_task(job, postgresql, 5000)
    numbers = itertools.count(5001)
    for _ in range(3):
        run = asyncio.ensure_future(job.run())
        while not run.done():
            number = next(numbers)
            changes = (f"INSERT INTO t (n) VALUES ({number})", f"DELETE FROM t WHERE n = {number - 5000}")
            await asyncio.to_thread(shop.run, *changes)
        assert run.result().state == "succeeded"
    await job.run()
    assert read_numbers(job) == [row["n"] for row in shop.fetch_rows("SELECT n FROM t ORDER BY n")]


async def test_an_incomplete_source_costs_no_rows_silently(job: Job, postgresql: str) -> None:
    shop = await submit_task(job, postgresql, 100, lag=0)  # an overlap would find the rows that return
    shop.run("CREATE TABLE backup AS TABLE t", "DELETE FROM t WHERE n <= 95")
    held = await job.run()
    assert (held.state, "keeps 95 rows" in str(held.error)) == ("partial", True)
    shop.run("INSERT INTO t SELECT * FROM backup WHERE n BETWEEN 11 AND 95")
    assert not (await job.run()).warnings
    assert read_numbers(job) == list(range(11, 101))

    shop.run("INSERT INTO t SELECT * FROM backup WHERE n <= 10")
    returned = await job.run()
    assert (returned.state, "--reload" in str(returned.error)) == ("partial", True)
    assert not (await job.run()).warnings
    await job.run(reload=True)
    assert read_numbers(job) == list(range(1, 101))
