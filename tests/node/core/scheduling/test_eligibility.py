"""Why a node cannot run a task, as `collect why` tells it."""

import msgspec
import pytest

from gossip.identity import NodeId
from node.core.scheduling.eligibility import TaskRequirements
from tests.node.core.harness import CoreHarness, make_member, make_node_info

B = NodeId("b")


@pytest.mark.parametrize(
    ("weight", "paused", "expected"),
    [
        (1.0, False, []),
        (1.0, True, ["is paused"]),
        (0.0, True, ["is drained (`collect cluster drain b --cancel` undoes that)"]),
    ],
)
def test_a_drained_node_has_another_reason_than_a_paused_node(weight: float, paused: bool, expected: list[str]) -> None:
    harness = CoreHarness("a")
    seen = make_member("b")
    seen = msgspec.structs.replace(seen, meta=msgspec.structs.replace(seen.meta, weight=weight))
    harness.set_members(make_member("a"), seen)
    harness.core.handle_message(B, make_node_info("b", paused=paused), harness.now, harness.wall)
    assert harness.core.steward.eligibility.explain_node_eligibility(TaskRequirements())[B] == expected
