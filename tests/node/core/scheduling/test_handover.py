"""A slot moves only when its jobs have stopped, so that the next steward continues them at their last position."""

import msgspec
import pytest

from gossip.member import Member
from node.core.departure import begin_finishing, has_running_jobs
from node.core.protocol import messages
from node.core.scheduling.handover import DEFAULT_CALL_SECONDS, MAX_CLOSING_SECONDS
from state.merge import merge_live_shards
from tests.node.core.harness import CoreHarness, advance_all, deliver_messages, make_member, make_spec
from tests.support.takeovers import find_steward, make_mesh


def start_long_job(plugin: str) -> tuple[list[CoreHarness], str, CoreHarness]:
    """Return the nodes, a task whose only job has not committed yet, and its steward."""
    harnesses = make_mesh("a", "b", "c")
    advance_all(harnesses, 11.0, pace=0.5)  # all nodes are stable
    (task,) = harnesses[0].submit(make_spec(plugin))
    advance_all(harnesses, 0.3)
    steward = find_steward(harnesses, task)
    for plan in steward.find_jobs("plan"):
        steward.end_plan(plan, "x")
    advance_all(harnesses, 0.3)
    (executor,) = [harness for harness in harnesses if harness.jobs]
    (job,) = executor.jobs.values()
    executor.end_job(job, "progress", initial_records=0)
    advance_all(harnesses, 1.5)
    return harnesses, task, steward


def set_drained(harnesses: list[CoreHarness], drained: CoreHarness | None) -> None:
    def build_member(harness: CoreHarness) -> Member:
        member = make_member(harness.name)
        meta = msgspec.structs.replace(member.meta, weight=float(harness is not drained))
        return msgspec.structs.replace(member, meta=meta)

    for harness in harnesses:
        harness.core.copies.draining = harness is drained
        if harness is drained:
            harness.core.executor.finish_jobs()
        else:
            harness.core.executor.set_paused(paused=False)
        harness.set_members(*map(build_member, harnesses))
    deliver_messages(*harnesses)


def obey_stops(harnesses: list[CoreHarness], seconds: float, *, commit_seconds: float) -> int:
    """Let each job that is asked to stop commit ten more records. Returns the position of the sink."""
    position = 0
    for _ in range(round(seconds / commit_seconds)):
        stopping = [(harness, job) for harness in harnesses for job in harness.take_stops()]
        advance_all(harnesses, commit_seconds)
        assert sum(len(harness.jobs) for harness in harnesses) <= 1, "two nodes read the source at once"
        for harness, job in stopping:
            assert (job.resume or 0) == position, "the source is read again"
            harness.end_job(job, "stopped", written=10, position=position + 10, initial_records=position)
            position += 10
    return position


@pytest.mark.costly
@pytest.mark.parametrize("plugin", ["solo", "many"])
@pytest.mark.parametrize("event", ["drain", "leave"])
@pytest.mark.parametrize("commit_seconds", [0.1, 2.0])
def test_the_next_steward_continues_at_the_last_commit(plugin: str, event: str, commit_seconds: float) -> None:
    harnesses, task, steward = start_long_job(plugin)
    if event == "drain":
        set_drained(harnesses, steward)
    else:
        steward.core.executor.set_paused(paused=True)
        steward.core.steward.hand_over_all_slots(grace=5.0)
        steward.flush()
        assert steward.core.steward.handovers.is_waiting
        for harness in harnesses:  # as when it has left, the slot does not come back
            harness.core.ownership.config = type(harness.core.ownership.config)(stable_after=1e6)
    position = obey_stops(harnesses, 14.0, commit_seconds=commit_seconds)
    assert position > 0
    assert find_steward(harnesses, task) is not steward
    assert not steward.core.steward.handovers.is_waiting
    assert [job.resume for harness in harnesses for job in harness.jobs.values()] == [position]


def test_a_node_without_a_successor_records_its_last_progress_when_it_stops() -> None:
    harness = CoreHarness()
    harness.set_members()
    (task,) = harness.submit(make_spec())
    job = harness.only_job("solo")
    harness.end_job(job, "progress", written=10, position=10, initial_records=0)

    def read_position() -> object:
        submission, index = harness.locate_task(task)
        (run,) = submission.tasks[index].runs.values()
        return merge_live_shards(run)["0"].position

    harness.core.executor.set_paused(paused=True)
    harness.core.steward.hand_over_all_slots()
    harness.flush()
    assert read_position() == 10
    harness.end_job(job, "stopped", written=20, position=20, initial_records=0)
    assert read_position() == 20


def test_a_job_that_does_not_stop_delays_the_handover_only_for_a_while() -> None:
    harnesses, task, steward = start_long_job("solo")
    set_drained(harnesses, steward)
    advance_all(harnesses, DEFAULT_CALL_SECONDS + MAX_CLOSING_SECONDS - 1, pace=1)
    assert find_steward(harnesses, task) is steward
    assert not any(harness.stops for harness in harnesses), "its open call is cut off"
    advance_all(harnesses, 5.0)
    assert find_steward(harnesses, task) is not steward


def test_a_slot_that_nobody_takes_runs_its_jobs_again() -> None:
    harnesses, task, steward = start_long_job("solo")
    set_drained(harnesses, steward)
    for _ in range(round(MAX_CLOSING_SECONDS) + 8):
        advance_all(harnesses, 1.0, lose=messages.Handover)
        for harness in harnesses:
            for job in harness.take_stops():
                harness.end_job(job, "stopped", position=10)
    assert find_steward(harnesses, task) is steward
    assert [job.resume for harness in harnesses for job in harness.jobs.values()] == [10]


def test_a_cancelled_drain_opens_the_slot_at_once() -> None:
    harnesses, task, steward = start_long_job("solo")
    set_drained(harnesses, steward)
    advance_all(harnesses, 4.0)
    assert steward.core.steward.handovers.is_waiting
    set_drained(harnesses, None)
    advance_all(harnesses, 1.1)
    steward.end_job(steward.only_job("solo"), "stopped", position=10)
    advance_all(harnesses, 0.5)
    assert find_steward(harnesses, task) is steward
    assert steward.only_job("solo").resume == 10


def test_a_stopping_steward_keeps_its_slot_until_the_small_tasks_have_ended_on_all_nodes() -> None:
    harnesses = make_mesh("a", "b", "c")
    tasks = harnesses[0].submit(*[make_spec()] * 300)
    advance_all(harnesses, 1.0)
    steward = find_steward(harnesses, tasks[0])
    running = [(harness, job) for harness in harnesses for job in harness.jobs.values()]
    assert len({harness for harness, _ in running}) > 1

    begin_finishing(steward.core)
    advance_all(harnesses, 12.0)
    assert find_steward(harnesses, tasks[0]) is steward
    assert sum(len(harness.started) for harness in harnesses) == len(running)
    assert all(job.key in harness.finishes and not harness.stops for harness, job in running)

    for harness, job in running:
        harness.end_job(job)
    advance_all(harnesses, 0.5)
    assert not has_running_jobs(steward.core)
    assert find_steward(harnesses, tasks[0]) is not steward
    started = [job.key for harness in harnesses for job in harness.started]
    assert len(running) < len(started) == len(set(started))


def test_a_pause_stops_a_job_that_is_finishing_at_once() -> None:
    harness = CoreHarness()
    harness.set_members()
    (task,) = harness.submit(make_spec())
    key = harness.only_job("solo").key
    harness.core.executor.finish_jobs()
    harness.flush()
    assert (harness.finishes, harness.stops) == ([key], [])
    harness.send_command(task, "pause")
    assert harness.stops == [(key, True)]
