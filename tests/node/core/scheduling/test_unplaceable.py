"""A backlog that no node can run costs little while it waits, and starts when a node can."""

import pytest

from node.core.scheduling import leasing
from node.core.scheduling.queue import BulkGroup
from node.core.scheduling.steward import UNPARK_INTERVAL
from tests.node.core.harness import CoreHarness, make_node_info, make_spec

GROUPS = 20
RETRIES = 2


def test_only_a_few_bulk_groups_are_retried_until_one_finds_a_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leasing, "MAX_UNPLACEABLE_RETRIES", RETRIES)
    harness = CoreHarness()
    harness.set_members()
    info = harness.core.scheduler.node_info
    info[harness.core.me] = make_node_info("a", paused=True)
    for _ in range(GROUPS):
        harness.submit(make_spec("solo"), make_spec("solo"))
    harness.advance(2.0)

    tried = set[BulkGroup]()
    assign = leasing.Leasing._assign_bulk_group

    def record_attempt(self: leasing.Leasing, group: BulkGroup) -> int:
        tried.add(group)
        return assign(self, group)

    monkeypatch.setattr(leasing.Leasing, "_assign_bulk_group", record_attempt)
    harness.advance(1.0)
    assert 0 < len(tried) <= RETRIES / UNPARK_INTERVAL < GROUPS

    info[harness.core.me] = make_node_info("a")
    for _ in range(10):
        harness.advance()
        for job in harness.find_jobs("solo"):
            harness.end_job(job)
    harness.advance(2.0)
    assert harness.count_tasks() == {("t", "succeeded"): 2 * GROUPS}
