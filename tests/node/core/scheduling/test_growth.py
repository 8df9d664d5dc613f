"""No step of a steward may grow with the number of shards or of pending tasks."""

import hashlib
import sys
from types import FrameType
from typing import Any

import pytest
from msgspec.structs import replace

from node.core.scheduling import steward
from tests.node.core.harness import Desk, facts_of, member, spec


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
        for number in range(count):
            desk.end(next(iter(desk.jobs.values())), written=1)
            if number % 10 == 0:
                desk.step()
                desk.reader(task).task()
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


KEYS = [hashlib.sha256(b"%d" % number).hexdigest() for number in range(14_000)]
"""Neither their plan nor their ends fit into one envelope."""


def restarted(*before: Desk) -> Desk:
    desk = Desk(boot=len(before) + 1)
    for life in before:
        assert all(map(desk.core.load, life.log.values()))
    desk.join(member("a", boot=len(before) + 1))
    return desk


def test_a_large_run_is_cancelled_retried_and_taken_over() -> None:
    first = restarted()
    (task,) = first.submit(spec("many"))
    first.plan(first.one("plan"), *KEYS)
    first.end(first.waiting("shard")[0], written=7)
    first.wish(task, "cancel")
    first.wish(task, "retry", run="1-retry", origin="0-submit")
    desk = restarted(first)
    assert [job.key.shard for job in desk.started] == KEYS[1:9]
    reader = desk.reader(task)
    assert [(run.shards, run.records.written) for run in reader.runs()] == [
        ({"succeeded": 1, "cancelled": 13_999}, 7),
        ({"succeeded": 1, "leased": 8, "pending": 13_991}, 7),
    ]
    for run in ("0-submit", "1-retry"):
        assert [shard.id for shard in reader.shards(run, slice(13_998, 15_000))] == KEYS[-2:]
        assert [shard.id for shard in reader.shards(run, slice(2), by_state=True)] == KEYS[1:3]


@pytest.mark.parametrize("tenant", ["t", "other"])
def test_thousands_of_tasks_that_no_node_can_run_hold_up_no_others(tenant: str) -> None:
    desk = Desk()
    desk.join()
    stuck = desk.submit(*[spec("many", priority=9, placement={"labels": {"disk": "ssd"}})] * 4000)
    desk.step(1)
    small, large = desk.submit(spec(), spec("many"), tenant=tenant)
    desk.step(3)
    assert {job.key.task for job in desk.started} == {small, large}
    desk.core.receive(desk.name, replace(facts_of("a"), labels={"disk": "ssd"}), desk.now, desk.wall)
    desk.step(1)
    assert desk.started[-1].key.task in stuck
