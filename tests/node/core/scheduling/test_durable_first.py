"""A task runs only once the steward's disk has it. Otherwise, after a crash, its run would belong to no known task."""

import pytest

from tests.node.core.harness import Desk, member, settle, spec


@pytest.mark.parametrize("plugin", ["solo", "many"])
def test_a_task_starts_when_it_is_durable(plugin: str) -> None:
    desk = Desk()
    desk.join()
    desk.durable = False
    desk.submit(spec(plugin))
    desk.step(0.2)
    assert desk.started == []
    desk.synced()
    desk.flush()
    assert len(desk.started) == 1


def test_a_later_run_starts_when_its_request_is_durable() -> None:
    desk = Desk()
    desk.join()
    (task,) = desk.submit(spec(), name="again")
    desk.end(desk.one("solo"))
    desk.durable = False
    desk.wish(task, "run", run="20260101T000000Z-000001-submit-x")
    desk.step(0.2)
    assert desk.jobs == {}
    desk.synced()
    desk.flush()
    assert desk.one("solo").key.run == "20260101T000000Z-000001-submit-x"


def test_a_full_disk_does_not_delay_durable_tasks() -> None:
    desk = Desk()
    desk.join()
    (first,) = desk.submit(spec())
    desk.durable = False
    desk.submit(spec())
    desk.end(desk.one("solo", first))
    assert desk.jobs == {}


def test_a_task_that_another_node_accepted_waits_for_the_disk_of_the_steward() -> None:
    desks = [Desk("a"), Desk("b")]
    for desk in desks:
        desk.join(member("a"), member("b"))
    settle(*desks)
    for desk in desks:
        desk.durable = False
    for number in range(8):
        desks[0].submit(spec(), key=f"k{number}")
    settle(*desks)
    assert not desks[0].started
    assert not desks[1].started
    for desk in desks:
        desk.durable = True
        desk.synced()
        desk.flush()
    settle(*desks)
    assert len(desks[0].started) + len(desks[1].started) >= 8
