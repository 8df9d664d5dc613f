"""Tasks are counted by tenant and state, in turns with other work."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from node.runtime import task_counts
from node.runtime.compaction import Compactor
from node.runtime.task_counts import TaskCounts
from state.storage.archive import Row, packed
from tests.node.core.harness import Desk, spec
from tests.node.host import host_of
from tests.node.services.tasks.test_read import desk, ids, state_of
from tests.node.services.turns import counted

__all__ = ["desk"]


@pytest.fixture
async def compactor(desk: Desk, tmp_path: Path) -> AsyncIterator[Compactor]:
    """Of a node that has seven more tasks in its archive, of another tenant."""
    async with host_of(desk, tmp_path) as host:
        row = Row("archived", 1, False, "sales", None, {"succeeded": 7, "failed": 0}, packed([]))
        host.driver.storage.batches.put(0, row)
        yield host.driver.compactor


@pytest.fixture
def counts(compactor: Compactor) -> TaskCounts:
    return TaskCounts(compactor.core, compactor.batches.archive.counts)


async def test_every_task_is_counted_in_its_state(desk: Desk, compactor: Compactor, counts: TaskCounts) -> None:
    expected = Counter({("sales", "succeeded"): 7})
    expected.update(("t", state_of(desk, task)) for task in await ids(desk, compactor))
    assert len(expected) > 6
    assert await counts.read() == expected


async def test_other_work_has_turns_while_tasks_are_counted(
    desk: Desk, counts: TaskCounts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_counts, "TURN", 2)
    for _ in range(10):
        desk.submit(spec("solo", schedule="0 0 1 1 *"))
    desk.step()
    _, turns = await counted(counts.read())
    assert turns > 5


async def test_two_questions_share_a_count_and_a_slow_count_is_not_waited_for(
    desk: Desk, counts: TaskCounts, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = await asyncio.gather(counts.read(), counts.read())
    assert first is second
    monkeypatch.setattr(task_counts, "COUNT_EVERY", 0.0)
    monkeypatch.setattr(task_counts, "COUNT_WITHIN", 0.0)
    monkeypatch.setattr(task_counts, "TURN", 1)
    counts._due = 0.0
    desk.submit(spec("solo"))
    desk.step()
    assert await counts.read() is first, "the last count, at once"
    assert counts._count is not None
    await counts._count
    assert counts._counts is not None
    assert counts._counts.total() == first.total() + 1


async def test_a_count_that_fails_is_an_error(counts: TaskCounts, monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(*_: object) -> object:
        raise ZeroDivisionError

    monkeypatch.setattr(task_counts, "counting", broken)
    with pytest.raises(ZeroDivisionError):
        await counts.read()
