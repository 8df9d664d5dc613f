"""Builds a mesh of harnesses, finds the steward of a task, and lets the other nodes take over from it."""

from gossip.member import MemberState
from sharding.ownership import OwnershipConfig
from tests.node.core.harness import CoreHarness, advance_all, deliver_messages, make_member

OWNERSHIP = OwnershipConfig(takeover_delay=2.0, stable_after=10.0)
INCREMENTAL = {"mode": "incremental", "incremental": {"field": "id", "start": 0}}


def make_mesh(*names: str) -> list[CoreHarness]:
    harnesses = [CoreHarness(name, ownership=OWNERSHIP) for name in names]
    for harness in harnesses:
        harness.set_members(*(make_member(name) for name in names))
    deliver_messages(*harnesses)
    return harnesses


def find_steward(harnesses: list[CoreHarness], task: str) -> CoreHarness:
    (name,) = {harness.core.find_task_steward(task) for harness in harnesses}
    return next(harness for harness in harnesses if harness.name == name)


def fail_over(harnesses: list[CoreHarness], dead_node: CoreHarness) -> list[CoreHarness]:
    """The other harnesses, after they have taken over from the dead one."""
    rest = [harness for harness in harnesses if harness is not dead_node]
    for harness in rest:
        seen = (
            make_member(str(peer.name), state=MemberState.DEAD, since=harness.now)
            if peer is dead_node
            else make_member(str(peer.name))
            for peer in harnesses
        )
        harness.set_members(*seen)
    advance_all(rest, 4.0)
    return rest
