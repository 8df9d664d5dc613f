"""No step of a steward may grow with the number of shards or of pending tasks."""

import sys
from types import FrameType
from typing import Any

import pytest

from node.core.scheduling import steward
from tests.node.core.desk import Desk, member, spec


def lines_a_shard(count: int) -> float:
    """Lines of code that one shard of a run with `count` shards takes, rounds of loops included."""
    desk = Desk()
    desk.join()
    task = desk.submit(spec("many"))[0]
    lines = 0

    def seen(_: FrameType, event: str, __: Any) -> Any:
        nonlocal lines
        lines += event == "line"
        return seen

    before = sys.gettrace()
    sys.settrace(seen)
    try:
        desk.plan(desk.one("plan", task), *(f"{number:06}" for number in range(count)))
        for _ in range(count):
            desk.end(next(iter(desk.jobs.values())), written=1)
    finally:
        sys.settrace(before)
    desk.step()
    assert desk.one("publish", task).shards == tuple(f"{number:06}" for number in range(count))
    return lines / count


def test_a_shard_of_many_costs_what_a_shard_of_few_does() -> None:
    assert lines_a_shard(1000) < 1.2 * lines_a_shard(100)


def test_a_restarted_node_takes_up_its_tasks_in_portions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(steward, "ADOPT_AT_ONCE", 1)
    before, desk = Desk(), Desk(boot=2)
    before.join()
    tasks = {task for _ in range(12) for task in before.submit(spec(), spec(), spec("many"))}
    for data in before.log.values():
        desk.core.load(data)
    desk.join(member("a", boot=2))
    assert len(desk.started) == 3
    cancelled = min(tasks - {job.key.task for job in desk.started})
    desk.wish(cancelled, "cancel")
    for _ in range(12):
        for job in desk.waiting("plan"):
            desk.end(job, "failed", retryable=False)
        desk.step()
    assert sorted(job.key.task for job in desk.started) == sorted(tasks - {cancelled})
