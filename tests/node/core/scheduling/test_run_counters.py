"""What a node has done is counted by tenant, and no count decreases."""

from node.core.protocol.jobs import JobCounts
from tests.node.core.harness import CoreHarness, make_spec


def test_runs_and_records_are_counted_by_tenant() -> None:
    desk = CoreHarness()
    desk.set_members()
    desk.submit(make_spec(), make_spec(), tenant="sales")
    desk.submit(make_spec(), tenant="tests")
    while desk.jobs:
        desk.end_job(next(iter(desk.jobs.values())), written=5)
        desk.advance()
    counters = desk.core.steward.results.counters
    assert counters.runs == {("sales", "succeeded"): 2, ("tests", "succeeded"): 1}
    assert counters.records["written"] == {"sales": 10, "tests": 5}
    assert counters.collect_tenants() == {"sales", "tests"}


def test_what_is_read_again_after_a_failure_counts_again() -> None:
    """Of ten records the sink had five when the source failed."""
    desk = CoreHarness()
    desk.set_members()
    desk.submit(make_spec(retry={"strategy": "fixed", "delay": 0.1}))
    drops = {"empty": (3, "line 4", True)}
    desk.end_job(desk.only_job("solo"), "failed", error="down", code="io", counts=JobCounts(10, 5, drops=drops))
    desk.advance(0.5)
    counters = desk.core.steward.results.counters
    assert counters.records["read"]["t"] == 10
    desk.end_job(desk.only_job("solo"), counts=JobCounts(5, 4, 1))
    desk.advance()
    assert {kind: count["t"] for kind, count in counters.records.items()} == {
        "read": 15, "written": 9, "skipped": 1, "dead": 0, "dropped": 3,
    }  # fmt: skip
    assert counters.runs == {("t", "succeeded"): 1}
