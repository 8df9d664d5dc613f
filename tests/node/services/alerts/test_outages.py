"""What several stewards report about outages, in simulated time."""

from types import SimpleNamespace
from typing import cast

import pytest

from collect_node.schema.alerts import AlertGroup
from node.core.outage_view import iter_batch_outages
from node.core.task_batches import MAX_CAUSES, merge_outages
from node.service import ServiceHost
from node.services.alerts.hosts import HostWatcher
from node.services.alerts.messages import summarize_alert
from node.services.alerts.outages import find_outage_symptoms
from node.services.alerts.symptoms import group_symptoms
from tests.node.core.scheduling.outages import BAD_LOGIN, REFUSED, SINK_DOWN, World


def list_alerts(world: World) -> list[AlertGroup]:
    return group_symptoms(find_outage_symptoms(world.first.core.steward.outages), ())


@pytest.mark.costly
def test_the_dead_hosts_of_a_list_share_one_warning() -> None:
    world = World()
    world.answer = lambda request: None if request.host == "shop" else REFUSED
    world.submit(51 * 8, "shop", *(f"dead{number}" for number in range(50)))
    world.run(50)

    (alert,) = list_alerts(world)
    assert alert.severity == "warning"
    assert "tasks wait, for example because the source dead" in summarize_alert(alert)
    outages = [outage for _, outage in iter_batch_outages(world.first.core.steward.outages)]
    assert len(outages) > len(merge_outages(outages)) == MAX_CAUSES
    assert "go on by themselves" in outages[0].remedy
    assert "tasks.max_outage" not in outages[0].remedy  # it does not apply to them


def test_nobody_is_told_of_a_short_outage() -> None:
    world = World()
    world.answer_all(BAD_LOGIN)
    world.submit(50)
    world.run(1)
    outages = world.first.core.steward.outages
    assert outages.closed
    assert not list_alerts(world)
    assert not list(iter_batch_outages(outages))


@pytest.mark.parametrize(("tasks", "is_warned"), [(6, True), (100, False)])
def test_the_deadline_is_not_promised_to_tasks_that_spend_their_attempts(tasks: int, *, is_warned: bool) -> None:
    world = World()
    world.answer_all(REFUSED)
    world.submit(tasks)
    world.run(10)
    ((_, outage),) = iter_batch_outages(world.first.core.steward.outages)
    assert ("use up their attempts" in outage.remedy) == is_warned


def test_the_outages_of_stewards_add_up() -> None:
    reports = []
    for delay in (5, 0):
        world = World()
        world.run(delay)
        world.begin_outage(BAD_LOGIN)
        reports += [outage for _, outage in iter_batch_outages(world.first.core.steward.outages)]

    later, earlier = reports
    (merged,) = merge_outages(reports)
    assert merged.since == earlier.since < later.since
    assert merged.tasks == earlier.tasks + later.tasks
    assert "`collect secrets set KEY --host HOST`" in merged.remedy


@pytest.mark.costly
def test_no_host_is_blamed_after_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World("abc")
    world.begin_outage(SINK_DOWN)
    (core,) = (node.core for node in world.nodes if node.core.steward.outages.closed)
    monkeypatch.setattr("node.services.alerts.hosts.read_wall_ms", lambda: core.scheduler.wall_ms)
    host = cast(ServiceHost, SimpleNamespace(core=core))
    watcher, uninformed = (HostWatcher(host, core.steward.balancer.avoidance.recent.get) for _ in range(2))
    assert not any(watcher.scan_tasks())

    world.answer_all(None)
    world.run(20)
    assert any(uninformed.scan_tasks())
    assert not any(watcher.scan_tasks())
