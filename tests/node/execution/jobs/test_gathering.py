"""When the small tasks that have read their sources go on."""

import asyncio

import pytest

from node.execution.jobs import gathering
from node.execution.jobs.gathering import MAX_GROUP_RECORDS, Gathering
from tests.support.waiting import NEVER


@pytest.fixture(autouse=True)
def without_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gathering, "MAX_WAIT", NEVER)


def start_readers(count: int) -> Gathering:
    tasks = Gathering()
    for _ in range(count):
        tasks.add_reader()
    return tasks


def end_reading(tasks: Gathering, records: int = 1) -> asyncio.Future[None]:
    tasks.remove_reader()
    return tasks.join_group(records)


async def test_a_group_goes_on_when_it_is_as_large_as_the_rest() -> None:
    tasks = start_readers(6)
    turns = [end_reading(tasks), end_reading(tasks)]
    await asyncio.sleep(20 * gathering.WAIT_PER_READER)
    assert not any(turn.done() for turn in turns)
    turns.append(end_reading(tasks))
    await asyncio.gather(*turns)


async def test_tasks_that_follow_at_once_join_the_group() -> None:
    tasks = start_readers(6)
    turns = [end_reading(tasks) for _ in range(5)]
    assert not any(turn.done() for turn in turns)
    turns.append(end_reading(tasks))
    assert all(turn.done() for turn in turns)


async def test_the_only_task_and_a_large_one_wait_for_none() -> None:
    assert end_reading(start_readers(1)).done()
    assert end_reading(start_readers(9), MAX_GROUP_RECORDS).done()


async def test_tasks_that_fail_or_stop_hold_up_no_other() -> None:
    tasks = start_readers(5)
    stopped, waiting = end_reading(tasks), end_reading(tasks)
    stopped.cancel()
    for _ in range(3):
        tasks.remove_reader()
    assert waiting.done()


async def test_a_slow_task_holds_up_the_others_only_briefly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gathering, "MAX_WAIT", 0)
    turn = end_reading(start_readers(9))
    assert not turn.done()
    await turn
