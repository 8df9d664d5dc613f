"""A run keeps the definition with which it began, whichever steward continues it."""

import pytest

from node.core.scheduling.run_start import find_run_definition
from node.spec.effective import decode_spec
from state.facts import FIRST_RUN
from tests.node.core.harness import CoreHarness, make_spec
from tests.node.core.scheduling.test_runs import finish_run

SUCCESSOR = "0-submit-again1-submit"


@pytest.fixture
def desk() -> CoreHarness:
    desk = CoreHarness()
    desk.set_members()
    return desk


def make_source_spec(url: str, plugin: str = "many") -> bytes:
    return make_spec(source={"plugin": plugin, "url": url})


def restart_node(desk: CoreHarness) -> CoreHarness:
    restarted = CoreHarness(boot=2, now=desk.now + 1)
    for envelope in desk.log.values():
        restarted.core.load_envelope(envelope)
    restarted.set_members()
    restarted.advance(5.0)
    return restarted


def list_running_definitions(desk: CoreHarness) -> set[tuple[str, str, int]]:
    return {(job.key.run, decode_spec(job.spec).source["url"], job.generation) for job in desk.jobs.values()}


def test_a_run_keeps_the_submitted_definition_and_stores_no_copy_of_it(desk: CoreHarness) -> None:
    (task,) = desk.submit(make_source_spec("old"))
    desk.end_plan(desk.only_job("plan"), "x", "y")
    desk.send_command(task, "replace", spec=make_source_spec("new"), generation=1)
    desk.advance()
    restarted = restart_node(desk)
    assert list_running_definitions(restarted) == {(FIRST_RUN, "old", 0)}
    fact = restarted.get_run_fact(task)
    assert fact is not None
    assert (fact.spec, fact.fingerprint) == (b"", "")


def test_a_run_keeps_an_edited_definition_through_the_next_edit(desk: CoreHarness) -> None:
    (task,) = desk.submit(make_source_spec("old"))
    desk.end_plan(desk.only_job("plan"), "x")
    desk.advance()
    finish_run(desk, task)
    desk.send_command(task, "replace", spec=make_source_spec("second"), generation=1)
    desk.send_command(task, "run", run="1-run-a")
    desk.advance()
    desk.end_plan(desk.only_job("plan"), "x")
    desk.send_command(task, "replace", spec=make_source_spec("third"), generation=1)
    desk.advance()
    restarted = restart_node(desk)
    assert list_running_definitions(restarted) == {("1-run-a", "second", 1)}
    assert find_run_definition(restarted.get_reader(task).live_task, "2-run-b").spec.source["url"] == "third"
    finish_run(restarted, task)
    assert restarted.run_state(task, "1-run-a") == "succeeded"


def test_a_successor_replaces_a_run_that_may_have_begun_without_a_fact(desk: CoreHarness) -> None:
    (task,) = desk.submit(make_source_spec("old", "solo"))
    desk.advance()
    assert list_running_definitions(desk) == {(FIRST_RUN, "old", 0)}
    desk.core.steward.hand_over_all_slots()
    desk.core.scheduler.owned_slots.clear()
    desk.send_command(task, "replace", spec=make_source_spec("new", "solo"), generation=1)
    assert desk.get_run_fact(task) is None
    assert list_running_definitions(restart_node(desk)) == {(SUCCESSOR, "new", 1)}
