"""A scheduled task prefers the nodes that were fast for it."""

from collections import Counter

import pytest

from collect_node.plugin import ShardPlan
from gossip.identity import NodeId
from node.core.scheduling.timing import Speeds
from tests.node.core.harness import Desk, member, run_all, spec


def chosen(speeds: Speeds, **seconds: float) -> Counter[str]:
    """Where 100 shards run. A node with 0 seconds fails."""
    found = Counter[str]()
    for _ in range(100):
        node = speeds.preferred(list(map(NodeId, seconds)))[0]
        speeds.add(node, seconds[node], 10 if seconds[node] else None)
        found[node] += 1
    return found


def test_shards_follow_the_fastest_node() -> None:
    speeds = Speeds()
    assert chosen(speeds, a=20, b=20, c=5)["c"] > 80
    assert chosen(speeds, a=20, b=1, c=5)["b"] > 60
    assert chosen(speeds, a=20, b=0, c=0)["a"] > 90
    assert min(chosen(speeds, a=0, b=0, c=0).values()) == 33


def test_quick_shards_stay_where_they_are() -> None:
    assert chosen(Speeds(), a=0.9, b=0.1) == {"a": 100}


@pytest.mark.parametrize("plugin", ["solo", "many"])
def test_a_task_leaves_the_node_where_it_began_if_that_is_slow(plugin: str) -> None:
    desks, places = [Desk("a"), Desk("b")], []
    for desk in desks:
        desk.join(member("a"), member("b"))
    run_all(desks, 5, pace=1)
    desks[0].submit(spec(plugin, name="n", schedule="every 5s"), name="n")
    for _ in range(60):
        run_all(desks, 1, pace=1)
        for desk in desks:
            for job in desk.waiting("plan"):
                desk.end(job, "planned", plans=(ShardPlan(key="0", affinity="host"),))
            for job in list(desk.jobs.values()):
                places += [desk.name] * (job.key.kind != "publish")
                desk.end(job, written=1, seconds=9 if desk.name == places[0] else 2)
    assert places[0] not in places[-5:]
