"""Several nodes: slots are taken over and handed over, and messages are lost."""

import pytest

from gossip.member import MemberState
from node.core.machine import Core
from node.core.protocol import messages
from node.core.scheduling.executor import HOLDING_INTERVAL
from sharding.ownership import OwnershipConfig
from state.facts import StewardClaim, make_fact_key
from tests.node.core.harness import CoreHarness, advance_all, deliver_messages, make_member, make_spec

OWNERSHIP = OwnershipConfig(takeover_delay=2.0, stable_after=10.0)


def make_mesh(*names: str) -> list[CoreHarness]:
    desks = [CoreHarness(name, ownership=OWNERSHIP) for name in names]
    for desk in desks:
        desk.set_members(*(make_member(name) for name in names))
    deliver_messages(*desks)
    return desks


def find_steward(desks: list[CoreHarness], task: str) -> CoreHarness:
    (name,) = {desk.core.find_task_steward(task) for desk in desks}
    return next(desk for desk in desks if desk.name == name)


def get_ledger_hashes(core: Core) -> dict[int, bytes]:
    return {slot: ledger.hash_content() for slot, ledger in core.replicator.ledgers.items() if ledger.heads}


def test_a_task_is_run_once_and_known_everywhere() -> None:
    desks = make_mesh("a", "b", "c")
    ids = [desks[n % 3].submit(make_spec("many"))[0] for n in range(9)]
    deliver_messages(*desks)
    for _ in range(4):
        for desk in desks:
            for job in list(desk.jobs.values()):
                if job.key.kind == "plan":
                    desk.end_plan(job, "x", "y")
                else:
                    desk.end_job(job, written=1)
            advance_all(desks, 0.3)
    assert [[desk.run_state(task) for desk in desks] for task in ids] == [["succeeded"] * 3] * 9
    started = [job.key for desk in desks for job in desk.started]
    assert len(started) == len(set(started)) == 9 * 4
    assert get_ledger_hashes(desks[0].core) == get_ledger_hashes(desks[1].core) == get_ledger_hashes(desks[2].core)


def test_one_submit_through_every_node_is_one_task() -> None:
    desks = make_mesh("a", "b", "c")
    ids = {task for desk in desks for task in desk.submit(make_spec(), make_spec(), key="once")}
    assert len(ids) == 2
    advance_all(desks, 0.5)
    jobs = [(desk, job) for desk in desks for job in desk.started]
    assert sorted(job.key.task for _, job in jobs) == sorted(ids)
    for desk, job in jobs:
        desk.end_job(job, written=1)
    advance_all(desks, 0.5)
    assert {desk.run_state(task) for desk in desks for task in ids} == {"succeeded"}


def test_the_run_of_a_dead_steward_continues_under_another() -> None:
    desks = make_mesh("a", "b", "c")
    (task,) = desks[0].submit(make_spec("many"))
    deliver_messages(*desks)
    old = find_steward(desks, task)
    (planner,) = [desk for desk in desks if desk.jobs]
    planner.end_plan(planner.only_job("plan"), "x", "y", "z")
    advance_all(desks, 0.5)
    done = next(desk for desk in desks if desk.find_jobs("shard"))
    job = done.find_jobs("shard")[0]
    done.end_job(job, written=10)
    advance_all(desks, 0.5)
    rest = [desk for desk in desks if desk is not old]
    at = old.now
    for desk in rest:
        live = [make_member(d.name) for d in rest]
        desk.set_members(*live, make_member(old.name, state=MemberState.DEAD, since=at))
    advance_all(rest, 1.5)
    assert {desk.core.find_task_steward(task) for desk in rest} == {None}
    advance_all(rest, 4.0)
    assert find_steward(rest, task) is not old
    jobs = [(desk, j) for desk in rest for j in desk.find_jobs("shard", task)]
    assert {j.key.shard for _, j in jobs} == {"x", "y", "z"} - {job.key.shard}
    for desk, j in jobs:
        desk.end_job(j, written=10)
    advance_all(rest, 1.0)
    publisher = next(desk for desk in rest if desk.find_jobs("publish"))
    publisher.end_job(publisher.only_job("publish"))
    advance_all(rest, 1.0)
    assert [desk.run_state(task) for desk in rest] == ["succeeded"] * 2
    assert rest[0].get_run_fact(task).totals.written == 30  # type: ignore[union-attr]


def test_an_executor_continues_a_job_that_a_new_steward_leases_again() -> None:
    """The steward dies and its executor survives. Nothing is started twice."""
    desks = make_mesh("a", "b", "c")
    (task,) = desks[0].submit(make_spec("many"))
    deliver_messages(*desks)
    old = find_steward(desks, task)
    planner = next(desk for desk in desks if desk.jobs)
    planner.end_plan(planner.only_job("plan"), *"stuvwxyz")
    advance_all(desks, 0.5)
    rest = [desk for desk in desks if desk is not old]
    for desk in rest:
        desk.set_members(
            *(make_member(d.name) for d in rest), make_member(old.name, state=MemberState.DEAD, since=old.now)
        )
    advance_all(rest, 4.0)
    for desk in rest:
        keys = [job.key for job in desk.started]
        assert len(keys) == len(set(keys))
        for job in desk.find_jobs("shard"):
            desk.end_job(job, written=1)
    advance_all(rest, 3.0)
    assert [desk.find_jobs("shard") for desk in rest if desk.find_jobs("shard")] == []
    for desk in rest:
        for job in desk.find_jobs("publish"):
            desk.end_job(job)
    advance_all(rest, 1.0)
    assert rest[0].run_state(task) == "succeeded"


def test_a_dead_executors_shards_are_given_to_others() -> None:
    desks = make_mesh("a", "b", "c")
    (task,) = desks[0].submit(make_spec("many"))
    deliver_messages(*desks)
    steward = find_steward(desks, task)
    planner = next(desk for desk in desks if desk.jobs)
    planner.end_plan(planner.only_job("plan"), *"rstuvwxyz")
    advance_all(desks, 0.5)
    dead_node = next(desk for desk in desks if desk is not steward and desk.find_jobs("shard"))
    lost = {job.key for job in dead_node.find_jobs("shard")}
    rest = [desk for desk in desks if desk is not dead_node]
    for desk in rest:
        desk.set_members(
            *(make_member(d.name) for d in rest),
            make_member(dead_node.name, state=MemberState.DEAD, since=dead_node.now),
        )
    advance_all(rest, 1.0)
    for _ in range(4):
        for desk in rest:
            for job in desk.find_jobs("shard"):
                desk.end_job(job, written=1)
        advance_all(rest, 0.5)
    assert lost <= {job.key for desk in rest for job in desk.started}
    for desk in rest:
        for job in desk.find_jobs("publish"):
            desk.end_job(job)
    advance_all(rest, 0.5)
    assert steward.run_state(task) == "succeeded"


@pytest.mark.parametrize(("kind", "tasks"), [("many", 1), ("solo", 30)])
def test_an_executor_presumed_dead_stops_jobs_that_others_run(kind: str, tasks: int) -> None:
    """Otherwise both would continue, and each would find again and again that the other has moved the sink's
    position.
    """
    desks = make_mesh("a", "b", "c")
    for desk in desks:
        desk.core.executor.concurrency = max(8, 2 * tasks)  # two nodes have room for all
        desk.submit(*[make_spec(kind)] * tasks)
    deliver_messages(*desks)
    for desk in desks:
        for job in desk.find_jobs("plan"):
            desk.end_plan(job, *"wxyz")
    advance_all(desks, 1.0)
    away = desks[0]
    rest = desks[1:]
    for desk in rest:
        desk.set_members(
            *(make_member(d.name) for d in rest), make_member(away.name, state=MemberState.DEAD, since=away.now)
        )
    advance_all(rest, 1.5)
    twice = {job.key for desk in rest for job in desk.jobs.values()} & away.jobs.keys()
    assert twice, "nothing of it was given to others"
    away.now = rest[0].now
    for desk in desks:
        desk.set_members(*(make_member(d.name) for d in desks))
    advance_all(desks, 2 * HOLDING_INTERVAL)
    assert {key for key, drain in away.stops if not drain} == twice
    assert not any(desk.stops for desk in rest)


def test_a_lost_lease_is_given_again() -> None:
    desks = make_mesh("a", "b", "c")
    (task,) = desks[0].submit(make_spec("many"))
    deliver_messages(*desks)
    planner = next(desk for desk in desks if desk.jobs)
    planner.end_plan(planner.only_job("plan"), *"rstuvwxyz")
    advance_all(desks, 0.5, lose=messages.LeaseJobs)
    assert sum(len(desk.find_jobs("shard")) for desk in desks) < 9
    advance_all(desks, 12.0)
    assert sum(len(desk.find_jobs("shard", task)) for desk in desks) == 9


@pytest.mark.costly
def test_lost_reports_are_repeated() -> None:
    desks = make_mesh("a", "b", "c")
    ids = [desk.submit(make_spec("many"))[0] for desk in desks for _ in range(4)]
    deliver_messages(*desks)
    for _ in range(8):
        for desk in desks:
            for job in list(desk.jobs.values()):
                if job.key.kind == "plan":
                    desk.end_plan(job, "x", "y", "z")
                else:
                    desk.end_job(job, written=1)
        advance_all(desks, 0.2, lose=messages.Reports)
        advance_all(desks, 4.0)
    assert {desk.run_state(task) for desk in desks for task in ids} == {"succeeded"}


@pytest.mark.costly
def test_a_paused_node_gets_nothing_and_the_others_do_its_work() -> None:
    desks = make_mesh("a", "b", "c")
    paused = desks[1]
    paused.core.executor.set_paused(paused=True)
    advance_all(desks, 3.0)
    ids = [desk.submit(make_spec("many"))[0] for desk in desks for _ in range(4)]
    for _ in range(5):
        advance_all(desks, 1.0)
        for desk in desks:
            for job in list(desk.jobs.values()):
                desk.end_plan(job, "x") if job.key.kind == "plan" else desk.end_job(job)
    advance_all(desks, 1.0)
    assert paused.started == []
    assert {desks[0].run_state(task) for task in ids} == {"succeeded"}


def test_a_leaving_node_gives_its_slots_away_and_a_stable_one_gets_them_back() -> None:
    desks = make_mesh("a", "b", "c")
    ids = [desks[0].submit(make_spec("many"))[0] for _ in range(12)]
    advance_all(desks, 0.5)
    before = {task: find_steward(desks, task).name for task in ids}
    leaving = find_steward(desks, ids[0])
    leaving.core.steward.hand_over_all_slots()
    leaving.flush()
    deliver_messages(*desks)
    advance_all(desks, 0.3)
    assert all(find_steward(desks, task) is not leaving for task in ids)
    for desk in desks:  # it did not leave after all: what it is preferred for comes back
        desk.now += 20.0
    for _ in range(5):
        advance_all(desks, 1.0)
        for desk in desks:  # a slot waits for its jobs
            for key in desk.jobs.keys() & {key for key, _ in desk.stops}:
                desk.end_job(desk.jobs[key], "stopped")
            desk.stops.clear()
    assert {task: find_steward(desks, task).name for task in ids} == before


@pytest.mark.parametrize("phase", [0.2, 0.5, 0.8])
def test_the_slots_of_a_dead_node_are_taken_over_when_the_delay_ends(phase: float) -> None:
    """Not only at the next regular check, once a second."""
    desks = make_mesh("a", "b", "c")
    for n in range(24):
        desks[n % 3].submit(make_spec("many"))
    deliver_messages(*desks)
    advance_all(desks, 1 + phase)
    old, *rest = desks
    slots = set(old.core.scheduler.owned_slots)
    assert slots
    for desk in rest:
        desk.set_members(
            *(make_member(d.name) for d in rest), make_member(old.name, state=MemberState.DEAD, since=old.now)
        )
    advance_all(rest, OWNERSHIP.takeover_delay - 0.1)
    assert not slots & {slot for desk in rest for slot in desk.core.scheduler.owned_slots}
    advance_all(rest, 0.2)
    assert slots <= {slot for desk in rest for slot in desk.core.scheduler.owned_slots}


def test_nothing_is_leased_under_a_claim_that_a_dead_node_replaced() -> None:
    """The dead node claimed the slot while this one was cut off. This one learns of the claim and of the death
    together.
    """
    (desk,) = make_mesh("a")
    dead_node, (task,) = CoreHarness("b"), desk.submit(make_spec("many"))
    (slot,) = desk.core.scheduler.owned_slots
    before = desk.only_job("plan").token
    desk.set_members(make_member("a"), make_member("b", state=MemberState.DEAD, since=desk.now - 60.0))
    claim = (None, make_fact_key("e", dead_node.core.writer), StewardClaim(before[0] + 1))
    dead_node.core.write_facts(slot, [claim], dead_node.now, dead_node.wall)
    dead_node.flush()
    (data,) = dead_node.log.values()
    desk.core.handle_message(dead_node.name, messages.Envelopes([data]), desk.now, desk.wall)
    desk.flush()
    desk.end_plan(desk.only_job("plan"), "x")
    desk.advance()
    largest = desk.core.replicator.ensure_ledger(slot).get_claim()
    assert largest == (before[0] + 2, "a", 1)
    assert {job.token for job in desk.find_jobs("shard", task)} <= {largest}
    advance_all([desk], 10.0)
    assert desk.only_job("shard", task).token == largest
