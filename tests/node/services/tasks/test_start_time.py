"""A `schedule` that is one instant, on a real node."""

import datetime as dt
from pathlib import Path
from typing import Any

import pytest

from collect_node import ProblemError
from tests.node.running import wait_for_task
from tests.support.external_stores import SMALL_TASK, run_node

REFUSED: list[tuple[dict[str, Any], str]] = [
    ({"schedule": "2999-02-30T06:00"}, "/schedule"),
    ({"schedule": "9999-12-31T23:59-12:00"}, "/schedule"),
    ({"timezone": "Mars/Olympus"}, "/timezone"),
    ({"spread": "1m"}, "/spread"),
    ({"catch_up": "none"}, "/catch_up"),
    ({"name": "b", "after": ["a"]}, "/after"),
]


async def test_a_task_runs_once_at_each_time_that_it_is_given(tmp_path: Path) -> None:
    spec = {**SMALL_TASK, "name": "later", "schedule": "2999-07-01T06:00", "timezone": "Asia/Shanghai"}
    async with run_node(tmp_path, "a") as (_, client):
        for fields, pointer in REFUSED:
            with pytest.raises(ProblemError) as refused:
                await client.submit_task(spec | fields)
            assert [error.pointer for error in refused.value.problem.errors] == [pointer]

        task = await client.submit_task(spec)
        assert (task.state, task.next_run_at) == ("pending", "2999-06-30T22:00:00.000Z")
        await client.submit_task(spec)  # it still waits, so this adds no run

        for runs in (1, 2):
            start = dt.datetime.now(dt.UTC).replace(microsecond=0) + dt.timedelta(seconds=2)
            await client.apply_task(spec | {"schedule": start.isoformat()})
            ended = await wait_for_task(client, task.id)
            assert ended.run is not None
            assert dt.datetime.fromisoformat(ended.run.started_at or "") >= start
            assert [run.state for run in await client.list_runs(task.id)].count("succeeded") == runs
