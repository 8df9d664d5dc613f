"""What holds back many tasks at once: the pause of their tenant, and commands for whole submissions."""

from collections import Counter

import pytest

from node.core.counts import count_tasks
from tests.node.core.harness import CoreHarness, make_spec

BACKLOG = 300


@pytest.fixture
def harness() -> CoreHarness:
    harness = CoreHarness()
    harness.set_members()
    return harness


def pause_tenants(harness: CoreHarness, *tenants: str) -> None:
    harness.core.set_paused_tenants(dict.fromkeys(tenants, "anna"), harness.now, harness.wall)
    harness.flush()


def obey_stops(harness: CoreHarness) -> None:
    stops, harness.stops = harness.stops, []
    for key, _ in stops:
        harness.end_job(harness.jobs[key], "stopped")
    harness.advance(1.0)


def finish_jobs(harness: CoreHarness) -> list[str]:
    """Let all jobs succeed until no more are leased. Returns their tasks, in order."""
    finished = []
    harness.advance(0.5)
    while harness.jobs:
        for job in list(harness.jobs.values()):
            finished.append(job.key.task)
            harness.end_job(job)
        harness.advance(0.5)
    return finished


def count_states(harness: CoreHarness, tasks: list[str]) -> dict[str, int]:
    """Count all tasks by bitmap, and check that against reading each one."""
    counts = Counter[tuple[str, str]]()
    list(count_tasks(harness.core, {}, counts))
    readers = [reader for reader in map(harness.get_reader, tasks) if not reader.desired.deleted]
    assert +counts == Counter((reader.submission.tenant, reader.get_state()[0]) for reader in readers)
    return dict(Counter(reader.get_state()[0] for reader in readers))


@pytest.mark.core
def test_a_paused_tenant_starts_nothing_until_it_is_resumed(harness: CoreHarness) -> None:
    tasks = harness.submit(*[make_spec()] * BACKLOG)
    own_pause = tasks[-1]
    harness.send_command(own_pause, "pause")
    running = set(harness.jobs)
    assert running

    pause_tenants(harness, "t")
    assert sorted(harness.stops) == [(key, True) for key in sorted(running)]
    obey_stops(harness)
    tasks += harness.submit(make_spec(), make_spec(), make_spec(expect={"deadline": 60}))
    (other,) = harness.submit(make_spec(), tenant="other")
    assert finish_jobs(harness) == [other]
    assert count_states(harness, [*tasks, other]) == {"paused": len(tasks), "succeeded": 1}
    assert harness.get_reader(tasks[-2]).get_state()[1] == "its tenant t is paused by anna"
    assert len(harness.core.scheduler.tasks) == len(running) + 2, "the waiting tasks stay in their groups"

    pause_tenants(harness)
    assert sorted(finish_jobs(harness)) == sorted(set(tasks) - {own_pause})
    assert harness.get_reader(own_pause).get_state()[:2] == ("paused", "paused")


def test_the_schedule_of_a_paused_tenant_waits(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec(schedule="* * * * *"))
    pause_tenants(harness, "t")
    harness.send_command(task, "resume")
    harness.advance(200, pace=5)
    assert not harness.started
    assert harness.get_reader(task).get_state()[0] == "paused"

    pause_tenants(harness)
    assert finish_jobs(harness) == [task]
