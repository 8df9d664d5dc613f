"""A task runs only once the steward's disk has it. Otherwise, after a crash, its run would belong to no known task."""

import pytest

from tests.node.core.harness import CoreHarness, deliver_messages, make_member, make_spec


@pytest.mark.parametrize("plugin", ["solo", "many"])
def test_a_task_starts_when_it_is_durable(plugin: str) -> None:
    desk = CoreHarness()
    desk.set_members()
    desk.durable = False
    desk.submit(make_spec(plugin))
    desk.advance(0.2)
    assert desk.started == []
    desk.sync_disk()
    desk.flush()
    assert len(desk.started) == 1


def test_a_later_run_starts_when_its_request_is_durable() -> None:
    desk = CoreHarness()
    desk.set_members()
    (task,) = desk.submit(make_spec(), name="again")
    desk.end_job(desk.only_job("solo"))
    desk.durable = False
    desk.send_command(task, "run", run="20260101T000000Z-000001-submit-x")
    desk.advance(0.2)
    assert desk.jobs == {}
    desk.sync_disk()
    desk.flush()
    assert desk.only_job("solo").key.run == "20260101T000000Z-000001-submit-x"


def test_a_full_disk_does_not_delay_durable_tasks() -> None:
    desk = CoreHarness()
    desk.set_members()
    (first,) = desk.submit(make_spec())
    desk.durable = False
    desk.submit(make_spec())
    desk.end_job(desk.only_job("solo", first))
    assert desk.jobs == {}


def test_a_task_that_another_node_accepted_waits_for_the_disk_of_the_steward() -> None:
    desks = [CoreHarness("a"), CoreHarness("b")]
    for desk in desks:
        desk.set_members(make_member("a"), make_member("b"))
    deliver_messages(*desks)
    for desk in desks:
        desk.durable = False
    for number in range(8):
        desks[0].submit(make_spec(), key=f"k{number}")
    deliver_messages(*desks)
    assert not desks[0].started
    assert not desks[1].started
    for desk in desks:
        desk.durable = True
        desk.sync_disk()
        desk.flush()
    deliver_messages(*desks)
    assert len(desks[0].started) + len(desks[1].started) >= 8
