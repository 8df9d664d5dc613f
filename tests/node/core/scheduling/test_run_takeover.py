"""A run that a new steward takes over before it was planned starts from what is known by then.

A run of a task that pauses in a partition starts only where everything is known.
"""

from typing import Any

import msgspec
import pytest

from gossip.member import MemberState
from node.core.protocol.jobs import JobCounts
from node.core.protocol.messages import Envelopes
from node.core.scheduling.queue import BulkGroup, BulkLease
from node.core.task_view import TaskReader
from node.core.user_facts import derive_run_id
from node.spec.effective import decode_spec
from sharding.ids import parse_task_id
from state.facts import (
    FIRST_RUN,
    CommandFact,
    EndedShard,
    Fact,
    FinishedShards,
    RunFact,
    RunProgress,
    ShardProgress,
    Totals,
    make_fact_key,
)
from tests.node.core.harness import WALL_START_MS, CoreHarness, advance_all, deliver_messages, make_member, make_spec
from tests.node.core.scheduling.partitions import NAMES, TTL, PartitionedMesh
from tests.node.core.scheduling.runs import complete_run
from tests.support.takeovers import INCREMENTAL, fail_over, find_steward, make_mesh

OTHER_WRITER = CoreHarness("z").core.writer
RANGE = {"mode": "range", "range": {"field": "day", "from": 0, "to": 30}}


def test_a_run_without_a_gap_collects_nothing_after_a_takeover() -> None:
    harnesses = make_mesh("a", "b", "c")
    (task,) = harnesses[0].submit(make_spec("many", **RANGE))
    deliver_messages(*harnesses)
    advance_all(harnesses, 0.5)
    complete_run(harnesses, task)
    harnesses[0].send_command(task, "run", run="second")
    advance_all(harnesses, 0.5)
    assert [harness.run_state(task, "second") for harness in harnesses] == ["running"] * 3, (
        "nobody has published it yet"
    )
    rest = fail_over(harnesses, find_steward(harnesses, task))
    assert not any(harness.find_jobs("plan", task) for harness in rest)
    assert any(harness.find_jobs("publish", task) for harness in rest)


def test_a_run_from_one_side_of_a_cut_starts_after_the_records_of_the_other_side() -> None:
    harnesses = make_mesh("a", "b", "c")
    (task,) = harnesses[0].submit(make_spec("many", **INCREMENTAL))
    deliver_messages(*harnesses)
    advance_all(harnesses, 0.5)
    complete_run(harnesses, task, max_cursor=50)
    lone = find_steward(harnesses, task)
    rest = fail_over(harnesses, lone)
    rest[0].send_command(task, "run", run="20")
    advance_all(rest, 0.5)
    complete_run(rest, task, max_cursor=100)
    lone.set_members(
        *(
            make_member(str(peer.name), state=MemberState.ALIVE if peer is lone else MemberState.DEAD)
            for peer in harnesses
        )
    )
    lone.core.executor.set_paused(paused=True)
    lone.send_command(task, "run", run="21")
    lone.advance()
    fact = lone.get_run_fact(task, "21")
    assert fact is not None
    assert (fact.since, lone.find_jobs("plan", task)) == ((50, True), [])
    lone.outbox = []
    for harness in harnesses:
        harness.set_members(*(make_member(str(peer.name), since=harness.now) for peer in harnesses))
    advance_all(harnesses, 1.0)
    lone.core.executor.set_paused(paused=False)
    advance_all(harnesses, 4.0)
    (planner,) = (harness for harness in harnesses if harness.find_jobs("plan", task))
    since = planner.only_job("plan", task).since
    assert since is not None
    assert since.value == 100


def test_the_start_of_a_run_that_is_prepared_again_is_recorded() -> None:
    """Otherwise the next steward would start the shards from the old cursor, and collect records twice."""
    harness = CoreHarness()
    harness.set_members()
    (task,) = harness.submit(make_spec("many", **INCREMENTAL))
    harness.send_command(task, "run", run="second")
    harness.end_plan(harness.only_job("plan"), "x")
    harness.advance()
    harness.end_job(harness.only_job("shard"), max_cursor=50, written=1)
    harness.advance()
    publish = harness.only_job("publish")
    harness.core.executor.set_paused(paused=True)
    harness.end_job(publish)
    harness.advance()
    fact = harness.get_run_fact(task, "second")
    assert fact is not None
    assert (fact.since, harness.find_jobs("plan")) == ((50, True), [])
    at = parse_task_id(task)
    assert at is not None
    late = msgspec.structs.replace(fact, state="succeeded", cursor=100, published=True)
    harness.core.write_facts(
        at.slot,
        [(at.submission, make_fact_key("r", at.submission, at.task_index, "late", "other.1"), late)],
        harness.now,
        harness.wall,
    )
    harness.core.executor.set_paused(paused=False)
    harness.advance(2.0)
    since, fact = harness.only_job("plan").since, harness.get_run_fact(task, "second")
    assert since is not None
    assert since.value == 100
    assert fact is not None
    assert fact.since == (100, True)


@pytest.mark.costly
@pytest.mark.parametrize("victim", NAMES)
def test_the_minority_starts_no_run_of_a_task_that_pauses(victim: str) -> None:
    """It does not know what the other side collects, so the run would start from an old cursor."""
    net = PartitionedMesh()
    (task,) = net.harnesses[0].submit(make_spec("many", on_partition="pause", **INCREMENTAL))
    net.run(2.0)
    lone = next(harness for harness in net.harnesses if harness.name == victim)
    for harness in net.harnesses:
        for job in harness.find_jobs("plan"):
            harness.end_job(job, "failed", error="x", code="x", retryable=False)
    net.run(1.0)
    net.cut = victim
    net.set_dead_pairs(frozenset(frozenset({victim, name}) for name in NAMES if name != victim))
    net.run(2 * TTL)
    for harness in net.harnesses:
        harness.send_command(task, "run", run=f"of-{harness.name}")
    net.run(2 * TTL)
    assert lone.get_run_fact(task, f"of-{victim}") is None
    at = parse_task_id(task)
    assert at is not None
    assert "no majority" in (TaskReader(lone.core, at, WALL_START_MS).get_state()[1] or "")
    assert any(harness.find_jobs("plan", task) for harness in net.harnesses if harness is not lone)
    net.cut = None
    net.set_dead_pairs(frozenset())
    net.run(3 * TTL)
    assert any(harness.find_jobs("plan", task) for harness in net.harnesses)


def test_a_published_run_does_not_count_the_shards_of_another_plan() -> None:
    """`collect cluster verify` compares this with the manifest."""
    harness = CoreHarness()
    harness.set_members()
    (task,) = harness.submit(make_spec("many"))
    harness.end_plan(harness.only_job("plan"), "x")
    harness.advance()
    harness.end_job(harness.only_job("shard"), written=3)
    harness.advance()
    harness.end_job(harness.only_job("publish"))
    harness.advance()
    at = parse_task_id(task)
    assert at is not None
    key = make_fact_key("d", at.submission, at.task_index, FIRST_RUN, "other.1", 7)
    ended = EndedShard("y", (0, "other", 1), "succeeded", totals=Totals(2, 2))
    harness.core.write_facts(at.slot, [(at.submission, key, FinishedShards([ended]))], harness.now, harness.wall)
    harness.flush()
    (run,) = TaskReader(harness.core, at, WALL_START_MS).list_runs()
    assert run.records.written == 3


def receive_fact(harness: CoreHarness, task: str, key: str, fact: Fact) -> None:
    """A fact of the earlier steward `OTHER_WRITER` arrives."""
    at = parse_task_id(task)
    assert at is not None
    other = CoreHarness("z")
    other.set_members()
    other.core.replicator.write(at.slot, [(at.submission, key, fact)], other.now)
    other.flush()
    harness.core.handle_message(other.name, Envelopes(list(other.log.values())), harness.now, harness.wall)
    harness.flush()


def test_a_job_that_was_leased_in_bulk_does_not_get_the_late_position_of_a_former_steward() -> None:
    (harness,) = make_mesh("a")
    (task,) = harness.submit(make_spec())
    assert harness.only_job("solo").resume is None

    at = harness.get_reader(task).id
    token = (0, "z", 1)
    facts: dict[str, Fact] = {
        "r": RunFact(token, "running", WALL_START_MS, WALL_START_MS),
        "q": RunProgress({"0": ShardProgress(token, "running", position=39)}),
    }
    other = CoreHarness("z")
    other.set_members()
    writes = [
        (at.submission, make_fact_key(kind, at.submission, 0, FIRST_RUN, OTHER_WRITER), facts[kind]) for kind in facts
    ]
    other.core.replicator.write(at.slot, writes, other.now)
    other.flush()
    harness.core.handle_message(other.name, Envelopes(list(other.log.values())), harness.now, harness.wall)
    harness.flush()

    run = harness.get_reader(task).live_run
    assert run is not None
    assert run.shards["0"].position is None


def test_a_live_task_that_another_steward_ended_in_bulk_is_stopped() -> None:
    (harness,) = make_mesh("a")
    (task,) = harness.submit(make_spec())
    job = harness.only_job("solo")
    harness.end_job(job, "progress")
    at = harness.get_reader(task).id
    group = BulkGroup(at.slot, at.submission, "t", decode_spec(make_spec()), [0])
    group.lease_tasks(1, BulkLease(harness.name, 0.0, WALL_START_MS))
    group.mark_tasks_succeeded({0: 0}, JobCounts(1, 1))
    outcomes = group.take_outcomes(WALL_START_MS)
    assert outcomes is not None
    receive_fact(harness, task, make_fact_key("o", at.submission, OTHER_WRITER, 1), outcomes)
    assert harness.run_state(task) == "succeeded"
    assert harness.stops == [(job.key, False)]
    assert not harness.core.steward.scheduler.tasks
    harness.core.scheduler.keep_runs = 4
    for number in range(1, 13):
        harness.send_command(
            task, "run", run=derive_run_id("run", "t", str(number), now_ms=WALL_START_MS, revision=number)
        )
        harness.end_job(harness.started[-1], written=1)
    facts = harness.get_reader(task).facts
    assert len(facts.runs) <= 5
    assert FIRST_RUN not in facts.runs
    assert [list(summary.states) for summary in facts.summaries] == [["succeeded"]]


def start_run_without_command(*commands: str, missing: int = 1, **fields: Any) -> tuple[CoreHarness, str, str]:
    """Return a task whose second run another steward has begun. The last `missing` commands are unknown here."""
    (harness,) = make_mesh("a")
    (task,) = harness.submit(make_spec(**fields))
    harness.end_job(harness.only_job("solo"))
    for kind in commands:
        harness.send_command(task, kind)
    harness.advance(5)
    run = derive_run_id("run", "t", "key", now_ms=harness.wall, revision=len(commands) + missing)
    begun = RunFact(token=(0, "z", 1), state="running", scheduled_ms=harness.wall, started_ms=harness.wall)
    receive_fact(harness, task, make_fact_key("r", harness.get_reader(task).id.submission, 0, run, OTHER_WRITER), begun)
    harness.advance(5)
    assert harness.run_state(task, run) == harness.get_reader(task).get_state()[0] == "running"
    assert not harness.jobs
    return harness, task, run


@pytest.mark.parametrize("before", [(), ("cancel",)])
def test_a_run_that_is_known_before_its_command_waits_for_it(before: tuple[str, ...]) -> None:
    harness, task, run = start_run_without_command(*before)
    assert "waits for the request" in str(harness.get_reader(task).get_state()[1])
    harness.send_command(task, "run", run=run)
    harness.end_job(harness.only_job("solo"))
    assert harness.run_state(task, run) == "succeeded"


@pytest.mark.parametrize(("missing", "ahead"), [(1, -3600), (2, 0)])
def test_a_run_whose_command_is_lost_can_be_cancelled(missing: int, ahead: float) -> None:
    harness, task, run = start_run_without_command(missing=missing)
    harness.clock_offset = ahead
    harness.send_command(task, "cancel")
    assert harness.run_state(task, run) == "cancelled"


def test_a_later_run_continues_the_queue_of_a_run_without_a_command() -> None:
    harness, task, run = start_run_without_command(mode="incremental")
    harness.send_command(task, "cancel")
    harness.send_command(task, "run", run=derive_run_id("run", "t", "later", now_ms=harness.wall, revision=2))
    assert harness.run_state(task, run) == "cancelled"
    assert harness.only_job("solo").origin == run


def test_a_later_run_waits_behind_a_run_whose_command_is_late() -> None:
    harness, task, run = start_run_without_command()
    later = derive_run_id("run", "t", "later", now_ms=harness.wall, revision=1)
    harness.send_command(task, "run", run=later)
    assert not harness.jobs
    wish = CommandFact(1, "run", WALL_START_MS, [0], run=run)
    at = harness.get_reader(task).id
    harness.core.write_facts(
        at.slot,
        [(at.submission, make_fact_key("w", at.submission, "late", harness.core.writer), wish)],
        harness.now,
        harness.wall,
    )
    harness.flush()
    for name in (run, later):
        harness.end_job(harness.only_job("solo"))
        assert harness.run_state(task, name) == "succeeded"


def test_one_request_through_two_nodes_leaves_no_run_waiting() -> None:
    harness, task, run = start_run_without_command()
    for name in (derive_run_id("run", "t", "key", now_ms=WALL_START_MS, revision=1), run):
        harness.send_command(task, "run", run=name)
    harness.end_job(harness.only_job("solo"))
    assert harness.run_state(task, run) == "cancelled"
    assert not harness.core.scheduler.tasks
