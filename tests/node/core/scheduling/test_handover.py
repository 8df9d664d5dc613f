"""A slot moves only when its jobs have stopped, so that the next steward continues them at their last position."""

import msgspec
import pytest

from gossip.member import Member
from node.core.protocol import messages
from node.core.scheduling.handover import MAX_CLOSING_SECONDS
from state.merge import merge_live_shards
from tests.node.core.harness import CoreHarness, advance_all, deliver_messages, make_member, make_spec
from tests.node.core.scheduling.test_takeover import find_steward, make_mesh


def start_long_job(plugin: str) -> tuple[list[CoreHarness], str, CoreHarness]:
    """Return the nodes, a task whose only job has not committed yet, and its steward."""
    desks = make_mesh("a", "b", "c")
    advance_all(desks, 11.0, pace=0.5)  # all nodes are stable
    (task,) = desks[0].submit(make_spec(plugin))
    advance_all(desks, 0.3)
    steward = find_steward(desks, task)
    for plan in steward.find_jobs("plan"):
        steward.end_plan(plan, "x")
    advance_all(desks, 0.3)
    (executor,) = [desk for desk in desks if desk.jobs]
    (job,) = executor.jobs.values()
    executor.end_job(job, "progress", initial_records=0)
    advance_all(desks, 1.5)
    return desks, task, steward


def set_drained(desks: list[CoreHarness], drained: CoreHarness | None) -> None:
    def build_member(desk: CoreHarness) -> Member:
        member = make_member(desk.name)
        meta = msgspec.structs.replace(member.meta, weight=float(desk is not drained))
        return msgspec.structs.replace(member, meta=meta)

    for desk in desks:
        desk.core.copies.draining = desk is drained
        desk.core.executor.set_paused(paused=desk is drained)
        desk.set_members(*map(build_member, desks))
    deliver_messages(*desks)


def obey_stops(desks: list[CoreHarness], seconds: float, *, commit_seconds: float) -> int:
    """Let each job that is asked to stop commit ten more records. Returns the position of the sink."""
    position = 0
    for _ in range(round(seconds / commit_seconds)):
        stopping = [(desk, desk.jobs[key]) for desk in desks for key, drain in desk.stops if drain]
        for desk in desks:
            desk.stops.clear()
        advance_all(desks, commit_seconds)
        assert sum(len(desk.jobs) for desk in desks) <= 1, "two nodes read the source at once"
        for desk, job in stopping:
            assert (job.resume or 0) == position, "the source is read again"
            desk.end_job(job, "stopped", written=10, position=position + 10, initial_records=position)
            position += 10
    return position


@pytest.mark.costly
@pytest.mark.parametrize("plugin", ["solo", "many"])
@pytest.mark.parametrize("event", ["drain", "leave"])
@pytest.mark.parametrize("commit_seconds", [0.1, 2.0])
def test_the_next_steward_continues_at_the_last_commit(plugin: str, event: str, commit_seconds: float) -> None:
    desks, task, steward = start_long_job(plugin)
    if event == "drain":
        set_drained(desks, steward)
    else:
        steward.core.executor.set_paused(paused=True)
        steward.core.steward.hand_over_all_slots(grace=5.0)
        steward.flush()
        assert steward.core.steward.handovers.is_waiting
        for desk in desks:  # as when it has left, the slot does not come back
            desk.core.ownership.config = type(desk.core.ownership.config)(stable_after=1e6)
    position = obey_stops(desks, 14.0, commit_seconds=commit_seconds)
    assert position > 0
    assert find_steward(desks, task) is not steward
    assert not steward.core.steward.handovers.is_waiting
    assert [job.resume for desk in desks for job in desk.jobs.values()] == [position]


def test_a_node_without_a_successor_records_its_last_progress_when_it_stops() -> None:
    desk = CoreHarness()
    desk.set_members()
    (task,) = desk.submit(make_spec())
    job = desk.only_job("solo")
    desk.end_job(job, "progress", written=10, position=10, initial_records=0)

    def read_position() -> object:
        batch, index = desk.locate_task(task)
        (run,) = batch.tasks[index].runs.values()
        return merge_live_shards(run)["0"].position

    desk.core.executor.set_paused(paused=True)
    desk.core.steward.hand_over_all_slots()
    desk.flush()
    assert read_position() == 10
    desk.end_job(job, "stopped", written=20, position=20, initial_records=0)
    assert read_position() == 20


def test_a_job_that_does_not_stop_delays_the_handover_only_for_a_while() -> None:
    desks, task, steward = start_long_job("solo")
    set_drained(desks, steward)
    advance_all(desks, MAX_CLOSING_SECONDS - 1)
    assert find_steward(desks, task) is steward
    advance_all(desks, 5.0)
    assert find_steward(desks, task) is not steward


def test_a_slot_that_nobody_takes_runs_its_jobs_again() -> None:
    desks, task, steward = start_long_job("solo")
    set_drained(desks, steward)
    for _ in range(round(MAX_CLOSING_SECONDS) + 8):
        advance_all(desks, 1.0, lose=messages.Handover)
        for desk in desks:
            while desk.stops:
                desk.end_job(desk.jobs[desk.stops.pop()[0]], "stopped", position=10)
    assert find_steward(desks, task) is steward
    assert [job.resume for desk in desks for job in desk.jobs.values()] == [10]


def test_a_cancelled_drain_opens_the_slot_at_once() -> None:
    desks, task, steward = start_long_job("solo")
    set_drained(desks, steward)
    advance_all(desks, 4.0)
    assert steward.core.steward.handovers.is_waiting
    set_drained(desks, None)
    advance_all(desks, 1.1)
    steward.end_job(steward.only_job("solo"), "stopped", position=10)
    advance_all(desks, 0.5)
    assert find_steward(desks, task) is steward
    assert steward.only_job("solo").resume == 10
