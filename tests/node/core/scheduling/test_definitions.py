"""A run keeps the definition with which it began, whichever steward continues it."""

import pytest

from node.core.scheduling.run_start import find_run_definition
from node.spec.effective import decode_spec
from state.facts import FIRST_RUN
from tests.node.core.harness import CoreHarness, make_spec
from tests.node.core.scheduling.runs import finish_run

SUCCESSOR = "0-submit-again1-submit"


@pytest.fixture
def harness() -> CoreHarness:
    harness = CoreHarness()
    harness.set_members()
    return harness


def make_source_spec(url: str, plugin: str = "many") -> bytes:
    return make_spec(source={"plugin": plugin, "url": url})


def restart_node(harness: CoreHarness) -> CoreHarness:
    restarted = CoreHarness(boot=2, now=harness.now + 1)
    for envelope in harness.log.values():
        restarted.core.load_envelope(envelope)
    restarted.set_members()
    restarted.advance(5.0)
    return restarted


def list_running_definitions(harness: CoreHarness) -> set[tuple[str, str, int]]:
    return {(job.key.run, decode_spec(job.spec).source["url"], job.generation) for job in harness.jobs.values()}


def test_a_run_keeps_the_submitted_definition_and_stores_no_copy_of_it(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_source_spec("old"))
    harness.end_plan(harness.only_job("plan"), "x", "y")
    harness.send_command(task, "replace", spec=make_source_spec("new"), generation=1)
    harness.advance()
    restarted = restart_node(harness)
    assert list_running_definitions(restarted) == {(FIRST_RUN, "old", 0)}
    fact = restarted.get_run_fact(task)
    assert fact is not None
    assert (fact.spec, fact.fingerprint) == (b"", "")


def test_a_run_keeps_an_edited_definition_through_the_next_edit(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_source_spec("old"))
    harness.end_plan(harness.only_job("plan"), "x")
    harness.advance()
    finish_run(harness, task)
    harness.send_command(task, "replace", spec=make_source_spec("second"), generation=1)
    harness.send_command(task, "run", run="1-run-a")
    harness.advance()
    harness.end_plan(harness.only_job("plan"), "x")
    harness.send_command(task, "replace", spec=make_source_spec("third"), generation=1)
    harness.advance()
    restarted = restart_node(harness)
    assert list_running_definitions(restarted) == {("1-run-a", "second", 1)}
    assert find_run_definition(restarted.get_reader(task).live_task, "2-run-b").spec.source["url"] == "third"
    finish_run(restarted, task)
    assert restarted.run_state(task, "1-run-a") == "succeeded"


def test_a_successor_replaces_a_run_that_may_have_begun_without_a_fact(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_source_spec("old", "solo"))
    harness.advance()
    assert list_running_definitions(harness) == {(FIRST_RUN, "old", 0)}
    harness.core.steward.hand_over_all_slots()
    harness.core.scheduler.owned_slots.clear()
    harness.send_command(task, "replace", spec=make_source_spec("new", "solo"), generation=1)
    assert harness.get_run_fact(task) is None
    assert list_running_definitions(restart_node(harness)) == {(SUCCESSOR, "new", 1)}
