"""Small tasks wait for their `rate_key` in the backlog. Here the test gives the admissions."""

from typing import Any

import pytest

from node.core.scheduling.rate_queues import Demand, RateKey
from tests.node.core.harness import CoreHarness, make_spec

SHOP = RateKey("t", "shop")
KINDS = pytest.mark.parametrize("fields", [{}, {"expect": {"records": 0}}], ids=["bulk", "live"])


def start_steward(**config: Any) -> CoreHarness:
    harness = CoreHarness(**config)
    harness.core.scheduler.backlog.rate_queues.on_demand = lambda _key: None
    harness.set_members()
    return harness


def submit(harness: CoreHarness, count: int = 1, **fields: Any) -> list[str]:
    return harness.submit(*[make_spec(limits={"rate_key": "shop"}, **fields)] * count)


def admit(harness: CoreHarness, count: int) -> list[str]:
    """Return the tasks that start."""
    before = len(harness.started)
    harness.core.scheduler.backlog.rate_queues.add_admissions(SHOP, count)
    harness.flush()
    return [job.key.task for job in harness.started[before:]]


def find_demand(harness: CoreHarness) -> Demand | None:
    return harness.core.scheduler.backlog.rate_queues.queues[SHOP].find_demand()


@KINDS
def test_waiting_tasks_are_pending_and_take_no_place(fields: dict[str, Any]) -> None:
    harness = start_steward()
    tasks = submit(harness, 100, **fields)
    (other,) = harness.submit(make_spec())
    harness.advance(1)
    assert [key.task for key in harness.jobs] == [other]
    assert harness.get_reader(tasks[0]).get_state() == ("pending", "waiting for the rate_key shop", "waiting")
    assert not harness.core.scheduler.busy

    started = admit(harness, 3)
    harness.advance(1)
    assert len(started) == 3
    assert len(harness.jobs) == 4
    assert harness.get_reader(started[0]).get_state()[0] == "running"

    counts = harness.count_tasks()
    assert counts == {("t", "running"): 4, ("t", "pending"): 97}
    assert harness.core.scheduler.backlog.rate_queues.count_waiting_jobs() == {SHOP: 97}


@KINDS
def test_the_highest_priority_is_asked_for_and_admitted_first(fields: dict[str, Any]) -> None:
    harness = start_steward()
    low = submit(harness, 5, priority=1, **fields)
    urgent = submit(harness, 2, priority=9, **fields)
    assert find_demand(harness) == Demand(9, 2, None)
    assert set(admit(harness, 2)) == set(urgent)

    harness.send_command(low[-1], "priority", priority=7)
    assert find_demand(harness) == Demand(7, 1, None)
    assert admit(harness, 1) == [low[-1]]


def test_each_tenant_has_its_own_key() -> None:
    harness = start_steward()
    harness.submit(make_spec(limits={"rate_key": "shop"}), tenant="other")
    own = submit(harness)
    assert admit(harness, 2) == own


@KINDS
def test_a_retry_waits_for_the_key_again(fields: dict[str, Any]) -> None:
    harness = start_steward()
    tasks = submit(harness, **fields)
    admit(harness, 1)
    harness.end_job(harness.only_job("solo"), "failed", retryable=True, error="status 500")
    harness.advance(5)
    assert not harness.jobs
    assert admit(harness, 1) == tasks


@KINDS
@pytest.mark.parametrize("command", ["pause", "cancel"])
def test_a_stopped_task_leaves_its_admission_to_the_next(fields: dict[str, Any], command: str) -> None:
    harness = start_steward()
    (stopped,) = submit(harness, priority=9, **fields)
    waiting = submit(harness, **fields)
    harness.send_command(stopped, command)
    assert admit(harness, 1) == waiting


def test_a_task_that_no_node_can_run_leaves_its_admission_to_the_next() -> None:
    harness = start_steward()
    submit(harness, priority=9, placement={"nodes": ["absent"]})
    waiting = submit(harness, 2)
    assert len(admit(harness, 1)) == 1
    harness.advance(1)
    admit(harness, 1)
    assert {key.task for key in harness.jobs} == set(waiting)


def test_a_steward_without_a_place_asks_only_for_more_urgent_tasks() -> None:
    harness = start_steward(concurrency=1)
    submit(harness, 100)
    admit(harness, 50)
    assert find_demand(harness) is None
    submit(harness, priority=9)
    assert find_demand(harness) == Demand(9, 1, None)


def test_a_task_whose_key_is_changed_waits_for_the_new_one() -> None:
    harness = start_steward()
    (task,) = submit(harness, expect={"records": 0})
    harness.send_command(task, "limits", limits={"rate_key": "other"})
    assert admit(harness, 1) == []
    assert harness.get_reader(task).get_state()[1] == "waiting for the rate_key other"


def test_a_scheduled_task_does_not_wait_for_the_end_of_a_backfill() -> None:
    harness = start_steward()
    submit(harness, 100)
    (scheduled,) = submit(harness, schedule="* * * * *")
    harness.advance(61, pace=1)
    assert harness.get_reader(scheduled).get_state()[0] == "pending"
    assert scheduled in admit(harness, 1) + admit(harness, 1)


def test_a_task_that_keeps_closing_the_key_yields_for_a_while() -> None:
    harness = start_steward()
    urgent = submit(harness, priority=9)
    usual = submit(harness, 10)
    for _ in range(2):
        assert admit(harness, 1) == urgent
        harness.end_job(harness.only_job("solo"), "failed", code="http-429", after=3.0, give_up_after=86_400.0)
        harness.advance(4)

    assert admit(harness, 2) == usual[:2]
    harness.advance(60, pace=1)
    assert admit(harness, 1) == urgent
