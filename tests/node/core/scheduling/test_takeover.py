"""Several nodes: slots are taken over and handed over, and messages are lost."""

import pytest

from collect_node._plugin.outcomes import LOST_MESSAGES
from collect_node.plugin import ShardPlan
from gossip.member import MemberState
from node.core.machine import Core
from node.core.protocol import messages
from node.core.protocol.jobs import JobCounts
from node.core.protocol.run_notes import CHOICES
from node.core.scheduling.executor import HOLDING_INTERVAL
from sharding.ids import parse_task_id
from state.facts import StewardClaim, Totals, make_fact_key
from tests.node.core.harness import CoreHarness, advance_all, deliver_messages, make_member, make_spec
from tests.support.takeovers import OWNERSHIP, find_steward, make_mesh


def get_ledger_hashes(core: Core) -> dict[int, bytes]:
    return {slot: ledger.hash_content() for slot, ledger in core.replicator.ledgers.items() if ledger.heads}


def test_a_task_is_run_once_and_known_everywhere() -> None:
    harnesses = make_mesh("a", "b", "c")
    ids = [harnesses[n % 3].submit(make_spec("many"))[0] for n in range(9)]
    deliver_messages(*harnesses)
    for _ in range(4):
        for harness in harnesses:
            for job in list(harness.jobs.values()):
                if job.key.kind == "plan":
                    harness.end_plan(job, "x", "y")
                else:
                    harness.end_job(job, written=1)
            advance_all(harnesses, 0.3)
    assert [[harness.run_state(task) for harness in harnesses] for task in ids] == [["succeeded"] * 3] * 9
    started = [job.key for harness in harnesses for job in harness.started]
    assert len(started) == len(set(started)) == 9 * 4
    assert (
        get_ledger_hashes(harnesses[0].core)
        == get_ledger_hashes(harnesses[1].core)
        == get_ledger_hashes(harnesses[2].core)
    )


def test_one_submit_through_every_node_is_one_task() -> None:
    harnesses = make_mesh("a", "b", "c")
    ids = {task for harness in harnesses for task in harness.submit(make_spec(), make_spec(), key="once")}
    assert len(ids) == 2
    advance_all(harnesses, 0.5)
    jobs = [(harness, job) for harness in harnesses for job in harness.started]
    assert sorted(job.key.task for _, job in jobs) == sorted(ids)
    for harness, job in jobs:
        harness.end_job(job, written=1)
    advance_all(harnesses, 0.5)
    assert {harness.run_state(task) for harness in harnesses for task in ids} == {"succeeded"}


def test_the_run_of_a_dead_steward_continues_under_another() -> None:
    harnesses = make_mesh("a", "b", "c")
    (task,) = harnesses[0].submit(make_spec("many"))
    deliver_messages(*harnesses)
    old = find_steward(harnesses, task)
    (planner,) = [harness for harness in harnesses if harness.jobs]
    planner.end_plan(planner.only_job("plan"), "x", "y", "z")
    advance_all(harnesses, 0.5)
    done = next(harness for harness in harnesses if harness.find_jobs("shard"))
    job = done.find_jobs("shard")[0]
    done.end_job(job, written=10)
    advance_all(harnesses, 0.5)
    rest = [harness for harness in harnesses if harness is not old]
    at = old.now
    for harness in rest:
        live = [make_member(d.name) for d in rest]
        harness.set_members(*live, make_member(old.name, state=MemberState.DEAD, since=at))
    advance_all(rest, 1.5)
    assert {harness.core.find_task_steward(task) for harness in rest} == {None}
    advance_all(rest, 4.0)
    assert find_steward(rest, task) is not old
    jobs = [(harness, j) for harness in rest for j in harness.find_jobs("shard", task)]
    assert {j.key.shard for _, j in jobs} == {"x", "y", "z"} - {job.key.shard}
    for harness, j in jobs:
        harness.end_job(j, written=10)
    advance_all(rest, 1.0)
    publisher = next(harness for harness in rest if harness.find_jobs("publish"))
    publisher.end_job(publisher.only_job("publish"))
    advance_all(rest, 1.0)
    assert [harness.run_state(task) for harness in rest] == ["succeeded"] * 2
    assert rest[0].get_run_fact(task).totals.written == 30  # type: ignore[union-attr]


@pytest.mark.parametrize("reporter", ["plan", "shard", "call"])
def test_a_gap_and_a_note_outlast_their_steward(reporter: str) -> None:
    told = JobCounts(fields={CHOICES: ["a note"]}, warnings=("lost",), notices={"lost": LOST_MESSAGES})
    counts = {kind: told if kind == reporter else JobCounts() for kind in ("plan", "shard")}
    harnesses = make_mesh("a", "b", "c")
    (task,) = harnesses[0].submit(make_spec("many"))
    deliver_messages(*harnesses)
    old = find_steward(harnesses, task)
    (planner,) = [harness for harness in harnesses if harness.jobs]
    plans = (ShardPlan(key="x"), ShardPlan(key="y"))
    planner.end_job(planner.only_job("plan"), "planned", plans=plans, counts=counts["plan"])
    advance_all(harnesses, 0.5)
    first = next(harness for harness in harnesses if harness.find_jobs("shard"))
    if reporter == "call":  # the job dies after its commit, and never reports
        assert old.core.steward.record_gaps(parse_task_id(task), first.find_jobs("shard")[0].key, told.notices)
    else:
        first.end_job(first.find_jobs("shard")[0], counts=counts["shard"])
    advance_all(harnesses, 0.5)

    rest = [harness for harness in harnesses if harness is not old]
    for harness in rest:
        live = [make_member(other.name) for other in rest]
        harness.set_members(*live, make_member(old.name, state=MemberState.DEAD, since=old.now))
    advance_all(rest, 5.5)
    for kind in ("shard", "publish"):
        for harness in rest:
            for job in harness.find_jobs(kind, task):
                harness.end_job(job, written=10)
        advance_all(rest, 1.0)

    fact = rest[0].get_run_fact(task)
    assert (fact.state, fact.error, fact.error_code) == ("partial", "lost", "gap")
    assert reporter == "call" or fact.totals.fields[CHOICES] == ["a note"]


def test_an_executor_continues_a_job_that_a_new_steward_leases_again() -> None:
    """The steward dies and its executor survives. Nothing is started twice."""
    harnesses = make_mesh("a", "b", "c")
    (task,) = harnesses[0].submit(make_spec("many"))
    deliver_messages(*harnesses)
    old = find_steward(harnesses, task)
    planner = next(harness for harness in harnesses if harness.jobs)
    planner.end_plan(planner.only_job("plan"), *"stuvwxyz")
    advance_all(harnesses, 0.5)
    rest = [harness for harness in harnesses if harness is not old]
    for harness in rest:
        harness.set_members(
            *(make_member(d.name) for d in rest), make_member(old.name, state=MemberState.DEAD, since=old.now)
        )
    advance_all(rest, 4.0)
    for harness in rest:
        keys = [job.key for job in harness.started]
        assert len(keys) == len(set(keys))
        for job in harness.find_jobs("shard"):
            harness.end_job(job, written=1)
    advance_all(rest, 3.0)
    assert [harness.find_jobs("shard") for harness in rest if harness.find_jobs("shard")] == []
    for harness in rest:
        for job in harness.find_jobs("publish"):
            harness.end_job(job)
    advance_all(rest, 1.0)
    assert rest[0].run_state(task) == "succeeded"


def test_a_job_that_outlasts_its_steward_is_counted_once() -> None:
    harnesses = make_mesh("a", "b", "c")
    (task,) = harnesses[0].submit(make_spec("many"))
    deliver_messages(*harnesses)
    old = find_steward(harnesses, task)
    planner = next(harness for harness in harnesses if harness.jobs)
    planner.end_plan(planner.only_job("plan"), *"stuvwxyz")
    advance_all(harnesses, 0.5)
    rest = [harness for harness in harnesses if harness is not old]
    running = [(harness, job) for harness in rest for job in harness.find_jobs("shard")]

    def report_progress(counts: JobCounts) -> None:
        for executor, job in running:
            executor.end_job(job, "progress", position=counts.read, counts=counts, initial_records=0)

    report_progress(JobCounts(read=10, written=5, skipped=3, dead=2, bytes=100))
    advance_all(harnesses, 6.0)
    for harness in rest:
        harness.set_members(
            *(make_member(d.name) for d in rest), make_member(old.name, state=MemberState.DEAD, since=old.now)
        )
    advance_all(rest, 6.0)
    report_progress(JobCounts(read=20, written=10, skipped=6, dead=4, bytes=200))
    advance_all(rest, 0.5)

    (live,) = find_steward(rest, task).core.scheduler.tasks.values()
    assert live.run is not None
    shards = live.run.shards
    kept = [shards[job.key.shard] for executor, job in running if shards[job.key.shard].node == executor.name]
    assert kept
    assert [shard.totals for shard in kept] == [Totals(20, 10, 6, 4, 200)] * len(kept)


def test_a_dead_executors_shards_are_given_to_others() -> None:
    harnesses = make_mesh("a", "b", "c")
    (task,) = harnesses[0].submit(make_spec("many"))
    deliver_messages(*harnesses)
    steward = find_steward(harnesses, task)
    planner = next(harness for harness in harnesses if harness.jobs)
    planner.end_plan(planner.only_job("plan"), *"rstuvwxyz")
    advance_all(harnesses, 0.5)
    dead_node = next(harness for harness in harnesses if harness is not steward and harness.find_jobs("shard"))
    lost = {job.key for job in dead_node.find_jobs("shard")}
    rest = [harness for harness in harnesses if harness is not dead_node]
    for harness in rest:
        harness.set_members(
            *(make_member(d.name) for d in rest),
            make_member(dead_node.name, state=MemberState.DEAD, since=dead_node.now),
        )
    advance_all(rest, 1.0)
    for _ in range(4):
        for harness in rest:
            for job in harness.find_jobs("shard"):
                harness.end_job(job, written=1)
        advance_all(rest, 0.5)
    assert lost <= {job.key for harness in rest for job in harness.started}
    for harness in rest:
        for job in harness.find_jobs("publish"):
            harness.end_job(job)
    advance_all(rest, 0.5)
    assert steward.run_state(task) == "succeeded"


@pytest.mark.parametrize(("kind", "tasks"), [("many", 1), ("solo", 30)])
def test_an_executor_presumed_dead_stops_jobs_that_others_run(kind: str, tasks: int) -> None:
    """Otherwise both would continue, and each would find again and again that the other has moved the sink's
    position.
    """
    harnesses = make_mesh("a", "b", "c")
    for harness in harnesses:
        harness.core.executor.concurrency = max(8, 2 * tasks)  # two nodes have room for all
        harness.submit(*[make_spec(kind)] * tasks)
    deliver_messages(*harnesses)
    for harness in harnesses:
        for job in harness.find_jobs("plan"):
            harness.end_plan(job, *"wxyz")
    advance_all(harnesses, 1.0)
    away = harnesses[0]
    rest = harnesses[1:]
    for harness in rest:
        harness.set_members(
            *(make_member(d.name) for d in rest), make_member(away.name, state=MemberState.DEAD, since=away.now)
        )
    advance_all(rest, 1.5)
    twice = {job.key for harness in rest for job in harness.jobs.values()} & away.jobs.keys()
    assert twice, "nothing of it was given to others"
    away.now = rest[0].now
    for harness in harnesses:
        harness.set_members(*(make_member(d.name) for d in harnesses))
    advance_all(harnesses, 2 * HOLDING_INTERVAL)
    assert {key for key, drain in away.stops if not drain} == twice
    assert not any(harness.stops for harness in rest)


def test_a_lost_lease_is_given_again() -> None:
    harnesses = make_mesh("a", "b", "c")
    (task,) = harnesses[0].submit(make_spec("many"))
    deliver_messages(*harnesses)
    planner = next(harness for harness in harnesses if harness.jobs)
    planner.end_plan(planner.only_job("plan"), *"rstuvwxyz")
    advance_all(harnesses, 0.5, lose=messages.LeaseJobs)
    assert sum(len(harness.find_jobs("shard")) for harness in harnesses) < 9
    advance_all(harnesses, 12.0)
    assert sum(len(harness.find_jobs("shard", task)) for harness in harnesses) == 9


@pytest.mark.costly
def test_lost_reports_are_repeated() -> None:
    harnesses = make_mesh("a", "b", "c")
    ids = [harness.submit(make_spec("many"))[0] for harness in harnesses for _ in range(4)]
    deliver_messages(*harnesses)
    for _ in range(8):
        for harness in harnesses:
            for job in list(harness.jobs.values()):
                if job.key.kind == "plan":
                    harness.end_plan(job, "x", "y", "z")
                else:
                    harness.end_job(job, written=1)
        advance_all(harnesses, 0.2, lose=messages.Reports)
        advance_all(harnesses, 4.0)
    assert {harness.run_state(task) for harness in harnesses for task in ids} == {"succeeded"}


@pytest.mark.costly
def test_a_paused_node_gets_nothing_and_the_others_do_its_work() -> None:
    harnesses = make_mesh("a", "b", "c")
    paused = harnesses[1]
    paused.core.executor.set_paused(paused=True)
    advance_all(harnesses, 3.0)
    ids = [harness.submit(make_spec("many"))[0] for harness in harnesses for _ in range(4)]
    for _ in range(5):
        advance_all(harnesses, 1.0)
        for harness in harnesses:
            for job in list(harness.jobs.values()):
                harness.end_plan(job, "x") if job.key.kind == "plan" else harness.end_job(job)
    advance_all(harnesses, 1.0)
    assert paused.started == []
    assert {harnesses[0].run_state(task) for task in ids} == {"succeeded"}


def test_a_leaving_node_gives_its_slots_away_and_a_stable_one_gets_them_back() -> None:
    harnesses = make_mesh("a", "b", "c")
    ids = [harnesses[0].submit(make_spec("many"))[0] for _ in range(12)]
    advance_all(harnesses, 0.5)
    before = {task: find_steward(harnesses, task).name for task in ids}
    leaving = find_steward(harnesses, ids[0])
    leaving.core.steward.hand_over_all_slots()
    leaving.flush()
    deliver_messages(*harnesses)
    advance_all(harnesses, 0.3)
    assert all(find_steward(harnesses, task) is not leaving for task in ids)
    for harness in harnesses:  # it did not leave after all: what it is preferred for comes back
        harness.now += 20.0
    for _ in range(5):
        advance_all(harnesses, 1.0)
        for harness in harnesses:  # a slot waits for its jobs
            for job in harness.take_stops():
                harness.end_job(job, "stopped")
    assert {task: find_steward(harnesses, task).name for task in ids} == before


@pytest.mark.parametrize("phase", [0.2, 0.5, 0.8])
def test_the_slots_of_a_dead_node_are_taken_over_when_the_delay_ends(phase: float) -> None:
    """Not only at the next regular check, once a second."""
    harnesses = make_mesh("a", "b", "c")
    for n in range(24):
        harnesses[n % 3].submit(make_spec("many"))
    deliver_messages(*harnesses)
    advance_all(harnesses, 1 + phase)
    old, *rest = harnesses
    slots = set(old.core.scheduler.owned_slots)
    assert slots
    for harness in rest:
        harness.set_members(
            *(make_member(d.name) for d in rest), make_member(old.name, state=MemberState.DEAD, since=old.now)
        )
    advance_all(rest, OWNERSHIP.takeover_delay - 0.1)
    assert not slots & {slot for harness in rest for slot in harness.core.scheduler.owned_slots}
    advance_all(rest, 0.2)
    assert slots <= {slot for harness in rest for slot in harness.core.scheduler.owned_slots}


def test_nothing_is_leased_under_a_claim_that_a_dead_node_replaced() -> None:
    """The dead node claimed the slot while this one was cut off. This one learns of the claim and of the death
    together.
    """
    (harness,) = make_mesh("a")
    dead_node, (task,) = CoreHarness("b"), harness.submit(make_spec("many"))
    (slot,) = harness.core.scheduler.owned_slots
    before = harness.only_job("plan").token
    harness.set_members(make_member("a"), make_member("b", state=MemberState.DEAD, since=harness.now - 60.0))
    claim = (None, make_fact_key("e", dead_node.core.writer), StewardClaim(before[0] + 1))
    dead_node.core.write_facts(slot, [claim], dead_node.now, dead_node.wall)
    dead_node.flush()
    (data,) = dead_node.log.values()
    harness.core.handle_message(dead_node.name, messages.Envelopes([data]), harness.now, harness.wall)
    harness.flush()
    harness.end_plan(harness.only_job("plan"), "x")
    harness.advance()
    largest = harness.core.replicator.ensure_ledger(slot).get_claim()
    assert largest == (before[0] + 2, "a", 1)
    assert {job.token for job in harness.find_jobs("shard", task)} <= {largest}
    advance_all([harness], 10.0)
    assert harness.only_job("shard", task).token == largest


def test_each_dead_replica_is_replaced_in_time_although_gossip_has_no_further_news() -> None:
    live = make_mesh("a", "b", "c", "d", "e")[:3]
    for _ in range(24):
        live[0].submit(make_spec("many"))
    advance_all(live, 1.0)

    now = live[0].now
    dead = [
        make_member("d", state=MemberState.DEAD, since=now - OWNERSHIP.replace_after + 5),
        make_member("e", state=MemberState.DEAD, since=now - OWNERSHIP.replace_after + 10),
    ]
    for harness in live:
        harness.set_members(*map(make_member, "abc"), *dead)

    for seconds, expected in ((4.0, "abcde"), (5.0, "abce"), (5.0, "abc")):
        advance_all(live, seconds)
        for harness in live:
            assert "".join(sorted(node.id for node in harness.core.ownership.placement.candidates)) == expected

    assert get_ledger_hashes(live[0].core) == get_ledger_hashes(live[1].core) == get_ledger_hashes(live[2].core)
    assert not any(harness.core.copies.count_missing_copies().slots for harness in live)
