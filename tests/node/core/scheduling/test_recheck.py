"""When a node looks again at who stewards its slots."""

import pytest

from gossip.member import MemberState
from node.core.scheduling.steward import RECHECK_INTERVAL, Steward
from sharding.slots import DEFAULT_REGION
from state.facts import StewardClaim, make_fact_key
from tests.node.core.harness import CoreHarness, deliver_messages, make_member, make_spec


def test_an_idle_steward_checks_no_slot(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = CoreHarness()
    harness.set_members()
    harness.submit(make_spec())
    harness.advance(harness.core.config.ownership.takeover_delay + 2 * RECHECK_INTERVAL)

    checked: list[int] = []
    monkeypatch.setattr(Steward, "_recheck_slot", lambda _, slot: checked.append(slot))
    harness.advance(10 * RECHECK_INTERVAL)
    assert checked == []
    assert harness.core.scheduler.owned_slots
    assert not harness.core.steward.handovers.candidates


def test_the_list_of_stewards_follows_claims_members_and_time() -> None:
    a, b = CoreHarness("a"), CoreHarness("b")
    for harness in (a, b):
        harness.set_members(make_member("a"), make_member("b"))
    slot = a.core.list_region_stewards(DEFAULT_REGION).index(a.name)

    b.core.write_facts(slot, [(None, make_fact_key("e", b.core.writer), StewardClaim(1))], b.now, b.wall)
    b.flush()
    deliver_messages(a, b)
    assert a.core.list_region_stewards(DEFAULT_REGION)[slot] == b.name

    a.set_members(make_member("a"), make_member("b", state=MemberState.DEAD, since=a.now))
    assert a.core.list_region_stewards(DEFAULT_REGION)[slot] is None
    a.advance(a.core.config.ownership.takeover_delay + 0.1)
    assert a.core.list_region_stewards(DEFAULT_REGION)[slot] == a.name
