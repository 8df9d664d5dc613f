"""What the steward decides about a run with few or no records, and what it tells the job that publishes it."""

import pytest

from node.core.protocol.jobs import JobCounts
from node.core.protocol.wire import pack_job
from state.facts import Drops
from tests.node.core.harness import CoreHarness, make_spec

UNUSABLE_DATE_DROPS: Drops = {"no value in 'day' that can be compared with the range": (3, "31.01.2024", False)}
SECOND_RUN = "20991231T000000Z-000001-submit-x"
OUTSIDE_RANGE_DROPS: Drops = {"outside of the range": (3, "", True)}


def start_single_node() -> CoreHarness:
    harness = CoreHarness()
    harness.set_members()
    return harness


def request_second_run(harness: CoreHarness, task: str) -> None:
    harness.send_command(task, "run", run=SECOND_RUN)


@pytest.mark.parametrize(("drops", "state"), [(UNUSABLE_DATE_DROPS, "failed"), (OUTSIDE_RANGE_DROPS, "succeeded")])
def test_a_run_whose_records_were_all_unusable_fails(drops: Drops, state: str) -> None:
    harness = start_single_node()
    (task,) = harness.submit(make_spec("many"))
    harness.end_plan(harness.only_job("plan"), "x", "y")
    for job in harness.find_jobs("shard"):
        harness.end_job(job, counts=JobCounts(drops=drops))
    harness.advance()
    if state == "succeeded":
        harness.end_job(harness.only_job("publish"))
    fact = harness.get_run_fact(task)
    assert fact is not None
    assert fact.state == state
    if state == "failed":
        assert "none of the 6 rows could be used" in fact.error
        assert "31.01.2024" in fact.error


def test_the_job_that_publishes_learns_what_an_empty_run_would_replace() -> None:
    harness = start_single_node()
    (task,) = harness.submit(make_spec("many"))
    harness.end_plan(harness.only_job("plan"), "x")
    harness.end_job(harness.only_job("shard"), written=5)
    harness.advance()
    harness.end_job(harness.only_job("publish"))
    request_second_run(harness, task)
    harness.end_plan(harness.only_job("plan"), "x")
    harness.end_job(harness.only_job("shard"), counts=JobCounts(read=5, skipped=2, dead=3))
    harness.advance()
    job = pack_job(harness.only_job("publish"))
    assert (job.records, job.skipped, job.dead, job.had_records) == (0, 2, 3, True)


def test_an_empty_full_run_is_published_if_zero_records_are_expected() -> None:
    harness = start_single_node()
    (task,) = harness.submit(make_spec("many", expect={"records": 0}))
    for written in (5, 0):
        harness.end_plan(harness.only_job("plan"), "x")
        harness.end_job(harness.only_job("shard"), written=written)
        harness.advance()
        harness.end_job(harness.only_job("publish"))
        if written:
            request_second_run(harness, task)
    fact = harness.get_run_fact(task, SECOND_RUN)
    assert fact is not None
    assert fact.state == "succeeded"


def test_a_solo_job_learns_whether_records_were_published() -> None:
    harness = start_single_node()
    (task,) = harness.submit(make_spec())
    assert not pack_job(harness.only_job("solo")).had_records
    harness.end_job(harness.only_job("solo"), written=5)
    request_second_run(harness, task)
    assert pack_job(harness.only_job("solo")).had_records


def test_a_small_first_run_gets_the_expected_records_as_its_minimum() -> None:
    harness = start_single_node()
    harness.submit(make_spec(expect={"records": 1000}))
    assert harness.only_job("solo").min_records == 1000


def test_a_small_run_reports_the_records_that_its_source_dropped() -> None:
    harness = start_single_node()
    (task,) = harness.submit(make_spec())
    harness.end_job(harness.only_job("solo"), counts=JobCounts(5, 5, drops=OUTSIDE_RANGE_DROPS))
    harness.advance()
    fact = harness.get_run_fact(task)
    assert fact is not None
    assert (fact.state, fact.totals.drops) == ("succeeded", OUTSIDE_RANGE_DROPS)
