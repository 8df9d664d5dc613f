"""A scheduled task prefers the nodes that were fast for it."""

from collections import Counter

import pytest

from collect_node.plugin import ShardPlan
from gossip.identity import NodeId
from node.core.scheduling.timing import NodeSpeeds
from tests.node.core.harness import CoreHarness, advance_all, make_member, make_spec


def count_placements(speeds: NodeSpeeds, **seconds: float) -> Counter[str]:
    """Where 100 shards run. A node with 0 seconds fails."""
    shards_by_node = Counter[str]()
    for _ in range(100):
        node = speeds.pick_preferred_nodes(list(map(NodeId, seconds)))[0]
        speeds.record_shard(node, seconds[node], 10 if seconds[node] else None)
        shards_by_node[node] += 1
    return shards_by_node


def test_shards_follow_the_fastest_node() -> None:
    speeds = NodeSpeeds()
    assert count_placements(speeds, a=20, b=20, c=5)["c"] > 80
    assert count_placements(speeds, a=20, b=1, c=5)["b"] > 60
    assert count_placements(speeds, a=20, b=0, c=0)["a"] > 90
    assert min(count_placements(speeds, a=0, b=0, c=0).values()) == 33


def test_quick_shards_stay_where_they_are() -> None:
    assert count_placements(NodeSpeeds(), a=0.9, b=0.1) == {"a": 100}


@pytest.mark.parametrize("plugin", ["solo", "many"])
def test_a_task_leaves_the_node_where_it_began_if_that_is_slow(plugin: str) -> None:
    harnesses, places = [CoreHarness("a"), CoreHarness("b")], []
    for harness in harnesses:
        harness.set_members(make_member("a"), make_member("b"))
    advance_all(harnesses, 5, pace=1)
    harnesses[0].submit(make_spec(plugin, name="n", schedule="every 5s"), name="n")
    for _ in range(60):
        advance_all(harnesses, 1, pace=1)
        for harness in harnesses:
            for job in harness.find_jobs("plan"):
                harness.end_job(job, "planned", plans=(ShardPlan(key="0", affinity="host"),))
            for job in list(harness.jobs.values()):
                places += [harness.name] * (job.key.kind != "publish")
                harness.end_job(job, written=1, seconds=9 if harness.name == places[0] else 2)
    assert places[0] not in places[-5:]
