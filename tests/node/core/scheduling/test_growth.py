"""No step of a steward may grow with the number of shards or of pending tasks."""

import hashlib
import sys
from types import FrameType
from typing import Any

import pytest
from msgspec.structs import replace

from node.core.protocol.wire import pack_job
from node.core.scheduling import steward
from tests.node.core.harness import CoreHarness, make_member, make_node_info, make_spec


def count_lines_per_shard(count: int) -> float:
    """Lines of code that one shard of a run with `count` shards takes, rounds of loops included."""
    harness = CoreHarness()
    harness.set_members()
    task = harness.submit(make_spec("many"))[0]
    lines = 0

    def count_line(_: FrameType, event: str, __: Any) -> Any:
        nonlocal lines
        lines += event == "line"
        return count_line

    before = sys.gettrace()
    sys.settrace(count_line)
    try:
        harness.end_plan(harness.only_job("plan", task), *(f"{number:06}" for number in range(count)))
        for number in range(count):
            harness.end_job(next(iter(harness.jobs.values())), written=1)
            if number % 10 == 0:
                harness.advance()
                harness.get_reader(task).describe_task()
    finally:
        sys.settrace(before)
    harness.advance()
    assert pack_job(harness.only_job("publish", task)).shards == tuple(f"{number:06}" for number in range(count))
    return lines / count


@pytest.mark.slow
def test_the_cost_per_shard_does_not_grow_with_the_shard_count() -> None:
    assert count_lines_per_shard(1000) < 1.2 * count_lines_per_shard(100)


def test_a_restarted_node_takes_up_its_tasks_in_portions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(steward, "MAX_ADOPTED_PER_TICK", 1)
    before, harness = CoreHarness(), CoreHarness(boot=2, concurrency=64)
    before.set_members()
    tasks = {task for _ in range(12) for task in before.submit(make_spec(), make_spec(), make_spec("many"))}
    for data in before.log.values():
        harness.core.load_envelope(data)
    harness.set_members(make_member("a", boot=2))
    assert len(harness.started) == 3
    cancelled = min(tasks - {job.key.task for job in harness.started})
    harness.send_command(cancelled, "cancel")
    for _ in range(12):
        for job in harness.find_jobs("plan"):
            harness.end_job(job, "failed", retryable=False)
        harness.advance()
    assert sorted(job.key.task for job in harness.started) == sorted(tasks - {cancelled})


SHARD_KEYS = [hashlib.sha256(b"%d" % number).hexdigest() for number in range(14_000)]
"""Neither their plan nor their ends fit into one envelope."""


def restart_node(*before: CoreHarness) -> CoreHarness:
    harness = CoreHarness(boot=len(before) + 1)
    for life in before:
        assert all(map(harness.core.load_envelope, life.log.values()))
    harness.set_members(make_member("a", boot=len(before) + 1))
    return harness


@pytest.mark.costly
def test_a_large_run_is_cancelled_retried_and_taken_over() -> None:
    first = restart_node()
    (task,) = first.submit(make_spec("many"))
    first.end_plan(first.only_job("plan"), *SHARD_KEYS)
    first.end_job(first.find_jobs("shard")[0], written=7)
    first.send_command(task, "cancel")
    first.send_command(task, "retry", run="1-retry", origin="0-submit")
    harness = restart_node(first)
    assert [job.key.shard for job in harness.started] == SHARD_KEYS[1:9]
    reader = harness.get_reader(task)
    assert [(run.shards, run.records.written) for run in reader.list_runs()] == [
        ({"succeeded": 1, "cancelled": 13_999}, 7),
        ({"succeeded": 1, "leased": 8, "pending": 13_991}, 7),
    ]
    for run in ("0-submit", "1-retry"):
        assert [shard.id for shard in reader.list_shards(run, slice(13_998, 15_000))] == SHARD_KEYS[-2:]
        assert [shard.id for shard in reader.list_shards(run, slice(2), by_state=True)] == SHARD_KEYS[1:3]


@pytest.mark.slow
@pytest.mark.parametrize("tenant", ["t", "other"])
def test_thousands_of_tasks_that_no_node_can_run_hold_up_no_others(tenant: str) -> None:
    harness = CoreHarness()
    harness.set_members()
    stuck = harness.submit(*[make_spec("many", priority=9, placement={"labels": {"disk": "ssd"}})] * 4000)
    harness.advance(1)
    small, large = harness.submit(make_spec(), make_spec("many"), tenant=tenant)
    harness.advance(3)
    assert {job.key.task for job in harness.started} == {small, large}
    harness.core.handle_message(
        harness.name, replace(make_node_info("a"), labels={"disk": "ssd"}), harness.now, harness.wall
    )
    harness.advance(1)
    assert harness.started[-1].key.task in stuck
