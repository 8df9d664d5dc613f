"""The default of `on_partition` for a task that both sides of a partition would deliver."""

from typing import Any

import pytest

from node.core.task_view import lacks_majority
from tests.node.core.harness import CoreHarness, make_member, make_spec
from tests.node.core.scheduling.partitions import NAMES, TTL, PartitionedMesh

CURSOR: dict[str, Any] = {"mode": "incremental", "incremental": {"field": "n"}, "defaults": {"on_partition": "pause"}}


@pytest.mark.costly
@pytest.mark.parametrize("victim", NAMES)
def test_only_the_majority_runs_it_and_the_minority_knows_why(victim: str) -> None:
    mesh = PartitionedMesh()
    (task,) = mesh.harnesses[0].submit(make_spec(**CURSOR))
    mesh.run(3.0)
    mesh.cut = victim
    mesh.set_dead_pairs(frozenset(frozenset({victim, name}) for name in NAMES if name != victim))
    mesh.run(3 * TTL + 2.0)

    ((runner,),) = mesh.find_running_jobs().values()
    assert runner != victim
    waiting = [each.name for each in mesh.harnesses if lacks_majority(each.core, each.get_reader(task).live_task)]
    assert waiting == [victim]


@pytest.mark.parametrize("names", ["a", "ab"])
def test_a_smaller_region_needs_no_majority(names: str) -> None:
    harness = CoreHarness()
    harness.set_members(*map(make_member, names))
    tasks = [harness.submit(make_spec(**CURSOR, schedule="every 1m"))[0] for _ in range(8)]
    harness.advance(65, pace=1)
    live_tasks = [harness.get_reader(task).live_task for task in tasks]
    assert any(task.run for task in live_tasks)
    assert not any(task.needs_quorum for task in live_tasks)


def test_a_stated_value_is_obeyed() -> None:
    mesh = PartitionedMesh()
    mesh.harnesses[0].submit(make_spec(**CURSOR, on_partition="continue"))
    mesh.run(3.0)
    assert [job.pause for harness in mesh.harnesses for job in harness.started] == [False]
