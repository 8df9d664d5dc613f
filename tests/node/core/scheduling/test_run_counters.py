"""What a node has done is counted by tenant, and no count decreases."""

from node.core.protocol.jobs import JobCounts
from tests.node.core.harness import CoreHarness, make_spec


def test_runs_and_records_are_counted_by_tenant() -> None:
    harness = CoreHarness()
    harness.set_members()
    harness.submit(make_spec(), make_spec(), tenant="sales")
    harness.submit(make_spec(), tenant="tests")
    while harness.jobs:
        harness.end_job(next(iter(harness.jobs.values())), written=5)
        harness.advance()
    counters = harness.core.steward.results.counters
    assert counters.runs == {("sales", "succeeded"): 2, ("tests", "succeeded"): 1}
    assert counters.records["written"] == {"sales": 10, "tests": 5}
    assert counters.collect_tenants() == {"sales", "tests"}


def test_what_is_read_again_after_a_failure_counts_again() -> None:
    """Of ten records the sink had five when the source failed."""
    harness = CoreHarness()
    harness.set_members()
    harness.submit(make_spec(retry={"strategy": "fixed", "delay": 0.1}))
    drops = {"empty": (3, "line 4", True)}
    harness.end_job(harness.only_job("solo"), "failed", error="down", code="io", counts=JobCounts(10, 5, drops=drops))
    harness.advance(0.5)
    counters = harness.core.steward.results.counters
    assert counters.records["read"]["t"] == 10
    harness.end_job(harness.only_job("solo"), counts=JobCounts(5, 4, 1))
    harness.advance()
    assert {kind: count["t"] for kind, count in counters.records.items()} == {
        "read": 15, "written": 9, "skipped": 1, "dead": 0, "dropped": 3,
    }  # fmt: skip
    assert counters.runs == {("t", "succeeded"): 1}
