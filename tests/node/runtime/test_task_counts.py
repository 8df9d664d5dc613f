"""Tasks are counted by tenant and state, in turns with other work."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from node.runtime import task_counts
from node.runtime.compaction import Compactor
from node.runtime.task_counts import TaskCounts
from state.storage.archive import ArchiveRow, compress_facts
from tests.node.core.harness import CoreHarness, make_spec
from tests.node.host import open_host
from tests.node.services.tasks.test_read import get_task_state, harness, list_task_ids
from tests.node.services.turns import count_loop_turns

__all__ = ["harness"]


@pytest.fixture
async def compactor(harness: CoreHarness, tmp_path: Path) -> AsyncIterator[Compactor]:
    """Of a node that has seven more tasks in its archive, of another tenant."""
    async with open_host(harness, tmp_path) as host:
        row = ArchiveRow("archived", 1, False, "sales", None, {"succeeded": 7, "failed": 0}, compress_facts([]))
        host.driver.storage.submissions.put(0, row)
        yield host.driver.compactor


@pytest.fixture
def counts(compactor: Compactor) -> TaskCounts:
    return TaskCounts(compactor.core, compactor.submissions.archive.counts)


async def test_every_task_is_counted_in_its_state(
    harness: CoreHarness, compactor: Compactor, counts: TaskCounts
) -> None:
    expected = Counter({("sales", "succeeded"): 7})
    expected.update(("t", get_task_state(harness, task)) for task in await list_task_ids(harness, compactor))
    assert len(expected) > 6
    assert await counts.read() == expected


async def test_counting_tasks_yields_to_the_event_loop(
    harness: CoreHarness, counts: TaskCounts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_counts, "ITEMS_PER_YIELD", 2)
    for _ in range(10):
        harness.submit(make_spec("solo", schedule="0 0 1 1 *"))
    harness.advance()
    _, turns = await count_loop_turns(counts.read())
    assert turns > 5


async def test_concurrent_reads_share_a_count_and_skip_a_slow_recount(
    harness: CoreHarness, counts: TaskCounts, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = await asyncio.gather(counts.read(), counts.read())
    assert first is second
    monkeypatch.setattr(task_counts, "COUNT_TTL", 0.0)
    monkeypatch.setattr(task_counts, "COUNT_TIMEOUT", 0.0)
    monkeypatch.setattr(task_counts, "ITEMS_PER_YIELD", 1)
    counts._expires_at = 0.0
    harness.submit(make_spec("solo"))
    harness.advance()
    assert await counts.read() is first, "the last count, at once"
    assert counts._count_task is not None
    await counts._count_task
    assert counts._counts is not None
    assert counts._counts.total() == first.total() + 1


async def test_a_count_that_fails_is_an_error(counts: TaskCounts, monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(*_: object) -> object:
        raise ZeroDivisionError

    monkeypatch.setattr(task_counts, "count_tasks", broken)
    with pytest.raises(ZeroDivisionError):
        await counts.read()
