"""What a node has done is counted by tenant, and no count decreases."""

from node.core.protocol.jobs import Counts
from tests.node.core.harness import Desk, spec


def test_runs_and_records_are_counted_by_tenant() -> None:
    desk = Desk()
    desk.join()
    desk.submit(spec(), spec(), tenant="sales")
    desk.submit(spec(), tenant="tests")
    while desk.jobs:
        desk.end(next(iter(desk.jobs.values())), written=5)
        desk.step()
    counters = desk.core.steward.results.counters
    assert counters.runs == {("sales", "succeeded"): 2, ("tests", "succeeded"): 1}
    assert counters.records["written"] == {"sales": 10, "tests": 5}
    assert counters.tenants() == {"sales", "tests"}


def test_what_is_read_again_after_a_failure_counts_again() -> None:
    """Of ten records the sink had five when the source failed."""
    desk = Desk()
    desk.join()
    desk.submit(spec(retry={"strategy": "fixed", "delay": 0.1}))
    drops = {"empty": (3, "line 4", True)}
    desk.end(desk.one("solo"), "failed", error="down", code="io", counts=Counts(10, 5, drops=drops))
    desk.step(0.5)
    counters = desk.core.steward.results.counters
    assert counters.records["read"]["t"] == 10
    desk.end(desk.one("solo"), counts=Counts(5, 4, 1))
    desk.step()
    assert {kind: count["t"] for kind, count in counters.records.items()} == {
        "read": 15, "written": 9, "skipped": 1, "dead": 0, "dropped": 3,
    }  # fmt: skip
    assert counters.runs == {("t", "succeeded"): 1}
