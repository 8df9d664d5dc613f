"""A task runs only once the steward's disk has it. Otherwise, after a crash, its run would belong to no known task."""

import pytest

from tests.node.core.harness import CoreHarness, deliver_messages, make_member, make_spec


@pytest.mark.parametrize("plugin", ["solo", "many"])
def test_a_task_starts_when_it_is_durable(plugin: str) -> None:
    harness = CoreHarness()
    harness.set_members()
    harness.durable = False
    harness.submit(make_spec(plugin))
    harness.advance(0.2)
    assert harness.started == []
    harness.sync_disk()
    harness.flush()
    assert len(harness.started) == 1


def test_a_later_run_starts_when_its_request_is_durable() -> None:
    harness = CoreHarness()
    harness.set_members()
    (task,) = harness.submit(make_spec(), name="again")
    harness.end_job(harness.only_job("solo"))
    harness.durable = False
    harness.send_command(task, "run", run="20260101T000000Z-000001-submit-x")
    harness.advance(0.2)
    assert harness.jobs == {}
    harness.sync_disk()
    harness.flush()
    assert harness.only_job("solo").key.run == "20260101T000000Z-000001-submit-x"


def test_a_full_disk_does_not_delay_durable_tasks() -> None:
    harness = CoreHarness()
    harness.set_members()
    (first,) = harness.submit(make_spec())
    harness.durable = False
    harness.submit(make_spec())
    harness.end_job(harness.only_job("solo", first))
    assert harness.jobs == {}


def test_a_task_that_another_node_accepted_waits_for_the_disk_of_the_steward() -> None:
    harnesses = [CoreHarness("a"), CoreHarness("b")]
    for harness in harnesses:
        harness.set_members(make_member("a"), make_member("b"))
    deliver_messages(*harnesses)
    for harness in harnesses:
        harness.durable = False
    for number in range(8):
        harnesses[0].submit(make_spec(), key=f"k{number}")
    deliver_messages(*harnesses)
    assert not harnesses[0].started
    assert not harnesses[1].started
    for harness in harnesses:
        harness.durable = True
        harness.sync_disk()
        harness.flush()
    deliver_messages(*harnesses)
    assert len(harnesses[0].started) + len(harnesses[1].started) >= 8
