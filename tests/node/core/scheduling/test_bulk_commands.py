"""What holds back many tasks at once: the pause of their tenant, and commands for whole submissions."""

import random
from collections import Counter

import pytest
from pyroaring import BitMap

from collect_node._plugin.faults import Fault
from gossip.member import MemberState
from node.core import user_facts
from node.core.counts import find_submission_end, split_bulk_tasks
from node.core.history import SubmissionHistory
from node.core.scheduling.bulk_commands import fail_waiting_tasks
from node.runtime.events import expand_task_ids
from node.spec.effective import decode_spec
from state.commands import Cancel, Command, Delete, FailWaiting, Pause, Requeue, Resume, SetPriority
from state.facts import FIRST_RUN
from tests.node.core.harness import CoreHarness, advance_all, make_member, make_spec

BACKLOG = 300


@pytest.fixture
def harness() -> CoreHarness:
    harness = CoreHarness()
    harness.set_members()
    return harness


def pause_tenants(harness: CoreHarness, *tenants: str) -> None:
    harness.core.set_paused_tenants(dict.fromkeys(tenants, "anna"), harness.now, harness.wall)
    harness.flush()


def send_bulk_command(harness: CoreHarness, tasks: list[str], command: Command) -> None:
    ids = [harness.get_reader(task).id for task in tasks]
    slot, submission, _ = ids[0]
    ledger = harness.core.replicator.ensure_ledger(slot)
    key = str(len(ledger.submissions[submission].command_names))
    indices = BitMap(task.task_index for task in ids)
    fact = user_facts.build_bulk_command_fact(
        ledger, submission, indices, command, writer=harness.core.writer, key=key, now_ms=harness.wall
    )
    harness.core.write_facts(slot, [fact], harness.now, harness.wall)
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
    """Count the tasks by reading each one, and check that the bitmaps agree about those without facts."""
    states = Counter[str]()
    for reader in map(harness.get_reader, tasks):
        slot, name, index = reader.id
        shown = [] if reader.desired.deleted else [reader.get_state()[0]]
        states.update(shown)
        if index not in reader.submission.tasks and reader.id not in harness.core.scheduler.tasks:
            split = split_bulk_tasks(harness.core, slot, name, reader.submission, BitMap([index]))
            assert [state for state, indices in split.items() if indices] == shown
    return dict(states)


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


def test_only_the_leased_tasks_of_a_paused_submission_get_facts(harness: CoreHarness) -> None:
    tasks = harness.submit(*[make_spec()] * BACKLOG)
    running = set(harness.jobs)
    send_bulk_command(harness, tasks, Pause())
    assert sorted(harness.stops) == [(key, True) for key in sorted(running)]
    obey_stops(harness)
    assert not harness.jobs
    assert count_states(harness, tasks) == {"paused": BACKLOG}
    assert len(harness.locate_task(tasks[0])[0].tasks) == len(running)

    harness.send_command(tasks[-1], "resume")
    assert finish_jobs(harness) == [tasks[-1]]
    harness.send_command(tasks[-2], "pause")
    send_bulk_command(harness, tasks, Resume())
    assert sorted(finish_jobs(harness)) == tasks[:-1]


def test_a_cancelled_submission_ends_and_a_task_of_it_can_run_again(harness: CoreHarness) -> None:
    tasks = harness.submit(*[make_spec()] * BACKLOG)
    slot, name, _ = harness.get_reader(tasks[0]).id
    harness.end_job(next(iter(harness.jobs.values())))
    harness.advance()
    send_bulk_command(harness, tasks, Cancel())
    send_bulk_command(harness, tasks[-10:], Delete())
    obey_stops(harness)

    states = {"succeeded": 1, "cancelled": BACKLOG - 11}
    assert count_states(harness, tasks) == states
    end = find_submission_end(harness.core, slot, name)
    assert end is not None
    assert end.states == states
    history = SubmissionHistory(slot, name, harness.core.replicator.ledgers[slot].iter_facts())
    assert (history.count_tasks(), history.list_unfinished_tasks()) == (BACKLOG - 10, [])

    harness.send_command(tasks[-11], "retry", run="20231114T221500Z-000002-retry-a")
    assert finish_jobs(harness) == [tasks[-11]]


def test_waiting_tasks_move_to_their_new_priority(harness: CoreHarness) -> None:
    tasks = harness.submit(*[make_spec(limits={"rate_key": "api"})] * BACKLOG)
    before = len(harness.started)
    send_bulk_command(harness, tasks[-20:], SetPriority(priority=9))
    send_bulk_command(harness, tasks[-10:], SetPriority(priority=0))
    assert not harness.core.scheduler.tasks

    finish_jobs(harness)
    order = [job.key.task for job in harness.started[before:]]
    assert (order[:10], order[-10:]) == (tasks[-20:-10], tasks[-10:])
    assert harness.get_reader(tasks[-11]).describe_task().priority == 9
    assert decode_spec(harness.started[before].spec).priority == 9, "its rate key serves it first too"


def fail_backlog(harness: CoreHarness, error: str) -> None:
    scheduler = harness.core.scheduler
    for group in [group for groups in scheduler.bulk.values() for group in groups if group.pending]:
        fail_waiting_tasks(scheduler, group, error, Fault(code="http-503", host="a"))
    harness.advance()


def test_waiting_tasks_fail_and_return_without_facts_of_their_own(harness: CoreHarness) -> None:
    tasks = harness.submit(*[make_spec()] * BACKLOG)
    running = len(harness.jobs)
    for error in ("down", "down again"):
        fail_backlog(harness, error)
        assert count_states(harness, tasks) == {"running": running, "failed": BACKLOG - running}
        assert harness.get_reader(tasks[-1]).get_state()[:2] == ("failed", error)
        events = [expand_task_ids(dict(each.data)) for each in harness.notices if each.data.get("error") == error]
        assert {(event["state"], event["host"]) for event in events} == {("failed", "a")}
        assert sorted(task for event in events for task in event["ids"]) == tasks[running:]

        for requeued in (tasks[-50:], tasks):
            send_bulk_command(harness, requeued, Requeue())
            harness.advance()
        assert count_states(harness, tasks) == {"running": running, "pending": BACKLOG - running}

    assert sorted(finish_jobs(harness)) == tasks
    assert [job.key.run for job in harness.started] == [FIRST_RUN] * BACKLOG
    assert not harness.locate_task(tasks[0])[0].tasks


def test_a_task_that_has_failed_in_bulk_takes_commands(harness: CoreHarness) -> None:
    *_, edited, retried, replaced, rerun = harness.submit(*[make_spec()] * BACKLOG)
    fail_backlog(harness, "down")
    finish_jobs(harness)
    run = "20231114T221500Z-000003-retry-a"
    harness.send_command(edited, "priority", priority=9)
    harness.send_command(retried, "retry", run=run, origin=FIRST_RUN)
    harness.send_command(replaced, "replace", spec=make_spec(priority=1), generation=1)
    harness.send_command(replaced, "retry", run=run, origin=FIRST_RUN)
    harness.send_command(rerun, "run", run=run)

    assert finish_jobs(harness) == [retried, replaced, rerun]
    # A lost node may have stored the rows of the first run, so the sinks must recognise its retry.
    assert [job.sink_run for job in harness.started[-3:]] == [FIRST_RUN, run, run]
    assert [each.state for each in harness.get_reader(retried).list_runs()] == ["failed", "succeeded"]
    assert harness.get_reader(edited).get_state()[:2] == ("failed", "down")


def test_a_recorded_run_wins_over_the_failure_from_another_steward(harness: CoreHarness) -> None:
    tasks = harness.submit(*[make_spec()] * BACKLOG)
    finished, begun, *_ = harness.jobs.values()
    harness.end_job(finished)
    harness.end_job(begun, "progress")
    harness.advance(1.0)
    send_bulk_command(harness, tasks, FailWaiting("down"))
    obey_stops(harness)
    assert finish_jobs(harness) == [begun.key.task]
    assert count_states(harness, tasks) == {"succeeded": 2, "failed": BACKLOG - 2}

    send_bulk_command(harness, tasks, Requeue())
    assert sorted(finish_jobs(harness)) == tasks[2:]


def test_a_new_steward_honours_the_commands() -> None:
    mesh = [CoreHarness(name) for name in "ab"]
    for harness in mesh:
        harness.set_members(make_member("a"), make_member("b"))
        pause_tenants(harness, "t")
    tasks = mesh[0].submit(*[make_spec()] * 40)
    send_bulk_command(mesh[0], tasks[:10], Pause())
    send_bulk_command(mesh[0], tasks[10:20], Cancel())
    send_bulk_command(mesh[0], tasks[30:], FailWaiting("down", Fault(code="http-503")))
    send_bulk_command(mesh[0], tasks[30:35], Requeue())
    advance_all(mesh, 2.0)

    steward = mesh[0].core.find_task_steward(tasks[0])
    assert steward is not None
    (survivor,) = (harness for harness in mesh if harness.name != steward)
    survivor.set_members(make_member(survivor.name), make_member(steward, state=MemberState.DEAD, since=survivor.now))
    pause_tenants(survivor)
    survivor.advance(30, pace=0.5)
    assert sorted(finish_jobs(survivor)) == tasks[20:35]
    assert count_states(survivor, tasks) == {"paused": 10, "cancelled": 10, "succeeded": 15, "failed": 5}
    assert survivor.get_reader(tasks[-1]).find_last_fault() == Fault(code="http-503")


@pytest.mark.parametrize("seed", range(5))
def test_mixed_commands_run_exactly_the_tasks_that_a_model_leaves(harness: CoreHarness, seed: int) -> None:
    rng = random.Random(seed)
    tasks = harness.submit(*[make_spec(priority=number % 2) for number in range(120)])
    paused = set[str]()
    cancelled = set[str]()
    for _ in range(12):
        command = rng.choice([Pause(), Pause(), Resume(), Resume(), Cancel(), Delete(), SetPriority(priority=7)])
        chosen = rng.sample(tasks, rng.choice([1, 5, 25]))
        if len(chosen) == 1:
            harness.send_command(chosen[0], command.kind, priority=7)
        else:
            send_bulk_command(harness, chosen, command)
        match command:
            case Pause():
                paused.update(chosen)
            case Resume():
                paused.difference_update(chosen)
            case Cancel() | Delete():
                cancelled.update(chosen)
        obey_stops(harness)
        count_states(harness, tasks)

    assert sorted(finish_jobs(harness)) == sorted(set(tasks) - paused - cancelled)
    assert count_states(harness, tasks).get("paused", 0) == len(paused - cancelled)
