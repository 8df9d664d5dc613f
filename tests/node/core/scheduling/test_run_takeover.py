"""A run that a new steward takes over before it was planned starts from what is known by then.

A run of a task that pauses in a partition starts only where everything is known.
"""

from typing import Any

import msgspec
import pytest

from gossip.member import MemberState
from node.core.protocol.jobs import JobCounts
from node.core.protocol.messages import Envelopes
from node.core.scheduling.queue import BulkGroup
from node.core.task_view import TaskReader
from node.core.user_facts import derive_run_id
from sharding.ids import parse_task_id
from state.facts import FIRST_RUN, CommandFact, EndedShard, Fact, FinishedShards, RunFact, Totals, make_fact_key
from tests.node.core.harness import WALL_START_MS, CoreHarness, advance_all, deliver_messages, make_member, make_spec
from tests.node.core.scheduling.test_pause import NAMES, TTL, PartitionedMesh
from tests.node.core.scheduling.test_takeover import find_steward, make_mesh

OTHER_WRITER = CoreHarness("z").core.writer
RANGE = {"mode": "range", "range": {"field": "day", "from": 0, "to": 30}}
INCREMENTAL = {"mode": "incremental", "incremental": {"field": "id", "start": 0}}


def complete_run(desks: list[CoreHarness], task: str, **shard: Any) -> None:
    """Plan the waiting run, and let it succeed."""
    owner = find_steward(desks, task)
    (holder,) = (desk for desk in desks if desk.find_jobs("plan", task))
    holder.end_plan(holder.only_job("plan", task), "x", x=(0, 30))
    advance_all(desks, 0.5)
    (holder,) = (desk for desk in desks if desk.find_jobs("shard", task))
    holder.end_job(holder.only_job("shard", task), written=1, **shard)
    advance_all(desks, 0.5)
    (holder,) = (desk for desk in desks if desk.find_jobs("publish", task))
    holder.end_job(holder.only_job("publish", task))
    advance_all(desks, 0.5)
    assert find_steward(desks, task) is owner


def fail_over(desks: list[CoreHarness], dead_node: CoreHarness) -> list[CoreHarness]:
    """The other desks, after they have taken over from the dead one."""
    rest = [desk for desk in desks if desk is not dead_node]
    for desk in rest:
        seen = (
            make_member(str(peer.name), state=MemberState.DEAD, since=desk.now)
            if peer is dead_node
            else make_member(str(peer.name))
            for peer in desks
        )
        desk.set_members(*seen)
    advance_all(rest, 4.0)
    return rest


def test_a_run_without_a_gap_collects_nothing_after_a_takeover() -> None:
    desks = make_mesh("a", "b", "c")
    (task,) = desks[0].submit(make_spec("many", **RANGE))
    deliver_messages(*desks)
    advance_all(desks, 0.5)
    complete_run(desks, task)
    desks[0].send_command(task, "run", run="second")
    advance_all(desks, 0.5)
    assert [desk.run_state(task, "second") for desk in desks] == ["running"] * 3, "nobody has published it yet"
    rest = fail_over(desks, find_steward(desks, task))
    assert not any(desk.find_jobs("plan", task) for desk in rest)
    assert any(desk.find_jobs("publish", task) for desk in rest)


def test_a_run_from_one_side_of_a_cut_starts_after_the_records_of_the_other_side() -> None:
    desks = make_mesh("a", "b", "c")
    (task,) = desks[0].submit(make_spec("many", **INCREMENTAL))
    deliver_messages(*desks)
    advance_all(desks, 0.5)
    complete_run(desks, task, max_cursor=50)
    lone = find_steward(desks, task)
    rest = fail_over(desks, lone)
    rest[0].send_command(task, "run", run="20")
    advance_all(rest, 0.5)
    complete_run(rest, task, max_cursor=100)
    lone.set_members(
        *(make_member(str(peer.name), state=MemberState.ALIVE if peer is lone else MemberState.DEAD) for peer in desks)
    )
    lone.core.executor.set_paused(paused=True)
    lone.send_command(task, "run", run="21")
    lone.advance()
    fact = lone.get_run_fact(task, "21")
    assert fact is not None
    assert (fact.since, lone.find_jobs("plan", task)) == ((50, True), [])
    lone.outbox = []
    for desk in desks:
        desk.set_members(*(make_member(str(peer.name), since=desk.now) for peer in desks))
    advance_all(desks, 1.0)
    lone.core.executor.set_paused(paused=False)
    advance_all(desks, 4.0)
    (planner,) = (desk for desk in desks if desk.find_jobs("plan", task))
    since = planner.only_job("plan", task).since
    assert since is not None
    assert since.value == 100


def test_the_start_of_a_run_that_is_prepared_again_is_recorded() -> None:
    """Otherwise the next steward would start the shards from the old cursor, and collect records twice."""
    desk = CoreHarness()
    desk.set_members()
    (task,) = desk.submit(make_spec("many", **INCREMENTAL))
    desk.send_command(task, "run", run="second")
    desk.end_plan(desk.only_job("plan"), "x")
    desk.advance()
    desk.end_job(desk.only_job("shard"), max_cursor=50, written=1)
    desk.advance()
    publish = desk.only_job("publish")
    desk.core.executor.set_paused(paused=True)
    desk.end_job(publish)
    desk.advance()
    fact = desk.get_run_fact(task, "second")
    assert fact is not None
    assert (fact.since, desk.find_jobs("plan")) == ((50, True), [])
    at = parse_task_id(task)
    assert at is not None
    late = msgspec.structs.replace(fact, state="succeeded", cursor=100, published=True)
    desk.core.write_facts(
        at.slot,
        [(at.batch, make_fact_key("r", at.batch, at.group_index, "late", "other.1"), late)],
        desk.now,
        desk.wall,
    )
    desk.core.executor.set_paused(paused=False)
    desk.advance(2.0)
    since, fact = desk.only_job("plan").since, desk.get_run_fact(task, "second")
    assert since is not None
    assert since.value == 100
    assert fact is not None
    assert fact.since == (100, True)


@pytest.mark.costly
@pytest.mark.parametrize("victim", NAMES)
def test_the_minority_starts_no_run_of_a_task_that_pauses(victim: str) -> None:
    """It does not know what the other side collects, so the run would start from an old cursor."""
    net = PartitionedMesh()
    (task,) = net.desks[0].submit(make_spec("many", on_partition="pause", **INCREMENTAL))
    net.run(2.0)
    lone = next(desk for desk in net.desks if desk.name == victim)
    for desk in net.desks:
        for job in desk.find_jobs("plan"):
            desk.end_job(job, "failed", error="x", code="x", retryable=False)
    net.run(1.0)
    net.cut = victim
    net.set_dead_pairs(frozenset(frozenset({victim, name}) for name in NAMES if name != victim))
    net.run(2 * TTL)
    for desk in net.desks:
        desk.send_command(task, "run", run=f"of-{desk.name}")
    net.run(2 * TTL)
    assert lone.get_run_fact(task, f"of-{victim}") is None
    at = parse_task_id(task)
    assert at is not None
    assert "no majority" in (TaskReader(lone.core, at, WALL_START_MS).get_state()[1] or "")
    assert any(desk.find_jobs("plan", task) for desk in net.desks if desk is not lone)
    net.cut = None
    net.set_dead_pairs(frozenset())
    net.run(3 * TTL)
    assert any(desk.find_jobs("plan", task) for desk in net.desks)


def test_a_published_run_does_not_count_the_shards_of_another_plan() -> None:
    """`collect cluster verify` compares this with the manifest."""
    desk = CoreHarness()
    desk.set_members()
    (task,) = desk.submit(make_spec("many"))
    desk.end_plan(desk.only_job("plan"), "x")
    desk.advance()
    desk.end_job(desk.only_job("shard"), written=3)
    desk.advance()
    desk.end_job(desk.only_job("publish"))
    desk.advance()
    at = parse_task_id(task)
    assert at is not None
    key = make_fact_key("d", at.batch, at.group_index, FIRST_RUN, "other.1", 7)
    ended = EndedShard("y", (0, "other", 1), "succeeded", totals=Totals(2, 2))
    desk.core.write_facts(at.slot, [(at.batch, key, FinishedShards([ended]))], desk.now, desk.wall)
    desk.flush()
    (run,) = TaskReader(desk.core, at, WALL_START_MS).list_runs()
    assert run.records.written == 3


def receive_fact(desk: CoreHarness, task: str, key: str, fact: Fact) -> None:
    """A fact of the earlier steward `OTHER_WRITER` arrives."""
    at = parse_task_id(task)
    assert at is not None
    other = CoreHarness("z")
    other.set_members()
    other.core.replicator.write(at.slot, [(at.batch, key, fact)], other.now)
    other.flush()
    desk.core.handle_message(other.name, Envelopes(list(other.log.values())), desk.now, desk.wall)
    desk.flush()


def test_a_live_task_that_another_steward_ended_in_bulk_is_stopped() -> None:
    (desk,) = make_mesh("a")
    (task,) = desk.submit(make_spec())
    job = desk.only_job("solo")
    desk.end_job(job, "progress")
    at = desk.get_reader(task).id
    group = BulkGroup(at.slot, at.batch, "t", 5, [0])
    group.mark_tasks_succeeded(group.lease_tasks(1, desk.name, 0.0), JobCounts(1, 1))
    outcomes = group.take_outcomes(WALL_START_MS)
    assert outcomes is not None
    receive_fact(desk, task, make_fact_key("o", at.batch, OTHER_WRITER, 1), outcomes)
    assert desk.run_state(task) == "succeeded"
    assert desk.stops == [(job.key, False)]
    assert not desk.core.steward.scheduler.tasks
    desk.core.scheduler.keep_runs = 4
    for number in range(1, 13):
        desk.send_command(
            task, "run", run=derive_run_id("run", "t", str(number), now_ms=WALL_START_MS, revision=number)
        )
        desk.end_job(desk.started[-1], written=1)
    facts = desk.get_reader(task).facts
    assert len(facts.runs) <= 5
    assert FIRST_RUN not in facts.runs
    assert [list(summary.states) for summary in facts.summaries] == [["succeeded"]]


def start_run_without_command(*commands: str, missing: int = 1, **fields: Any) -> tuple[CoreHarness, str, str]:
    """Return a task whose second run another steward has begun. The last `missing` commands are unknown here."""
    (desk,) = make_mesh("a")
    (task,) = desk.submit(make_spec(**fields))
    desk.end_job(desk.only_job("solo"))
    for kind in commands:
        desk.send_command(task, kind)
    desk.advance(5)
    run = derive_run_id("run", "t", "key", now_ms=desk.wall, revision=len(commands) + missing)
    begun = RunFact(token=(0, "z", 1), state="running", scheduled_ms=desk.wall, started_ms=desk.wall)
    receive_fact(desk, task, make_fact_key("r", desk.get_reader(task).id.batch, 0, run, OTHER_WRITER), begun)
    desk.advance(5)
    assert desk.run_state(task, run) == desk.get_reader(task).get_state()[0] == "running"
    assert not desk.jobs
    return desk, task, run


@pytest.mark.parametrize("before", [(), ("cancel",)])
def test_a_run_that_is_known_before_its_command_waits_for_it(before: tuple[str, ...]) -> None:
    desk, task, run = start_run_without_command(*before)
    assert "waits for the request" in str(desk.get_reader(task).get_state()[1])
    desk.send_command(task, "run", run=run)
    desk.end_job(desk.only_job("solo"))
    assert desk.run_state(task, run) == "succeeded"


@pytest.mark.parametrize(("missing", "ahead"), [(1, -3600), (2, 0)])
def test_a_run_whose_command_is_lost_can_be_cancelled(missing: int, ahead: float) -> None:
    desk, task, run = start_run_without_command(missing=missing)
    desk.clock_offset = ahead
    desk.send_command(task, "cancel")
    assert desk.run_state(task, run) == "cancelled"


def test_a_later_run_continues_the_queue_of_a_run_without_a_command() -> None:
    desk, task, run = start_run_without_command(mode="incremental")
    desk.send_command(task, "cancel")
    desk.send_command(task, "run", run=derive_run_id("run", "t", "later", now_ms=desk.wall, revision=2))
    assert desk.run_state(task, run) == "cancelled"
    assert desk.only_job("solo").origin == run


def test_a_later_run_waits_behind_a_run_whose_command_is_late() -> None:
    desk, task, run = start_run_without_command()
    later = derive_run_id("run", "t", "later", now_ms=desk.wall, revision=1)
    desk.send_command(task, "run", run=later)
    assert not desk.jobs
    wish = CommandFact(1, "run", WALL_START_MS, [0], run=run)
    at = desk.get_reader(task).id
    desk.core.write_facts(
        at.slot, [(at.batch, make_fact_key("w", at.batch, "late", desk.core.writer), wish)], desk.now, desk.wall
    )
    desk.flush()
    for name in (run, later):
        desk.end_job(desk.only_job("solo"))
        assert desk.run_state(task, name) == "succeeded"


def test_one_request_through_two_nodes_leaves_no_run_waiting() -> None:
    desk, task, run = start_run_without_command()
    for name in (derive_run_id("run", "t", "key", now_ms=WALL_START_MS, revision=1), run):
        desk.send_command(task, "run", run=name)
    desk.end_job(desk.only_job("solo"))
    assert desk.run_state(task, run) == "cancelled"
    assert not desk.core.scheduler.tasks
