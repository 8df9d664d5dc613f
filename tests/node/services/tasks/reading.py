"""A harness with tasks in many states, and functions that list them and read their states."""

from typing import Any

import pytest

from node.core.task_view import TaskReader
from node.runtime.compaction import Compactor
from node.runtime.task_index import TaskIndex
from node.services.tasks.queries.listing import SlotSearch
from node.services.tasks.storage.replicas import ListTasks
from sharding.ids import parse_task_id
from tests.node.core.harness import CoreHarness, make_spec


@pytest.fixture
def harness() -> CoreHarness:
    """With tasks in many states, in bulk and single."""
    harness = CoreHarness()
    harness.set_members()
    first = harness.submit(*[make_spec("solo")] * 6)
    jobs = {job.key.task: job for job in harness.find_jobs("solo")}
    assert set(first) <= jobs.keys()
    harness.end_job(jobs[first[0]], written=1)
    harness.end_job(jobs[first[1]], "failed", error="broken", code="x", retryable=False)
    harness.end_job(jobs[first[2]], "progress", written=1, position=1)
    harness.send_command(first[3], "pause")
    harness.send_command(first[4], "cancel")
    harness.submit(make_spec("solo", schedule="0 0 1 1 *"), make_spec("count"))
    (deleted,) = harness.submit(make_spec("solo", schedule="0 0 1 1 *"))
    harness.send_command(deleted, "delete")
    harness.core.executor.set_paused(paused=True)
    harness.advance()
    harness.submit(*[make_spec("solo")] * 5)
    harness.advance()
    return harness


async def list_task_ids(harness: CoreHarness, compactor: Compactor, **arguments: Any) -> list[str]:
    query = {"slots": list(range(8)), "limit": 100, **arguments}
    return [task.id for task in await SlotSearch(TaskIndex(compactor)).list_by_id(ListTasks(**query))]


def get_task_state(harness: CoreHarness, task: str) -> str:
    at = parse_task_id(task)
    assert at is not None
    return TaskReader(harness.core, at, harness.wall).get_state()[0]
