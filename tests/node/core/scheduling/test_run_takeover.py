"""A run that a new steward takes over before it was planned starts from what is known by then.

A run of a task that pauses in a partition starts only where everything is known.
"""

from typing import Any

import msgspec
import pytest

from gossip.member import State
from node.core.protocol.jobs import Counts
from node.core.protocol.messages import Envelopes
from node.core.scheduling.queue import BulkGroup
from node.core.task_view import TaskReader
from node.core.user_facts import run_name
from sharding.ids import parse
from state.facts import FIRST_RUN, CommandFact, Ended, Fact, Finished, RunFact, Totals, key_of
from tests.node.core.harness import WALL, Desk, member, run_all, settle, spec
from tests.node.core.scheduling.test_pause import NAMES, TTL, Mesh
from tests.node.core.scheduling.test_takeover import mesh, steward_of

OTHER = Desk("z").core.writer
RANGE = {"mode": "range", "range": {"field": "day", "from": 0, "to": 30}}
SINCE = {"mode": "incremental", "incremental": {"field": "id", "start": 0}}


def collected(desks: list[Desk], task: str, **shard: Any) -> None:
    """Plan the waiting run, and let it succeed."""
    owner = steward_of(desks, task)
    (holder,) = (desk for desk in desks if desk.waiting("plan", task))
    holder.plan(holder.one("plan", task), "x", x=(0, 30))
    run_all(desks, 0.5)
    (holder,) = (desk for desk in desks if desk.waiting("shard", task))
    holder.end(holder.one("shard", task), written=1, **shard)
    run_all(desks, 0.5)
    (holder,) = (desk for desk in desks if desk.waiting("publish", task))
    holder.end(holder.one("publish", task))
    run_all(desks, 0.5)
    assert steward_of(desks, task) is owner


def dead(desks: list[Desk], gone: Desk) -> list[Desk]:
    """The other desks, after they have taken over from the dead one."""
    rest = [desk for desk in desks if desk is not gone]
    for desk in rest:
        seen = (
            member(str(one.name), state=State.DEAD, since=desk.now) if one is gone else member(str(one.name))
            for one in desks
        )
        desk.join(*seen)
    run_all(rest, 4.0)
    return rest


def test_a_run_without_a_gap_collects_nothing_after_a_takeover() -> None:
    desks = mesh("a", "b", "c")
    (task,) = desks[0].submit(spec("many", **RANGE))
    settle(*desks)
    run_all(desks, 0.5)
    collected(desks, task)
    desks[0].wish(task, "run", run="second")
    run_all(desks, 0.5)
    assert [desk.state(task, "second") for desk in desks] == ["running"] * 3, "nobody has published it yet"
    rest = dead(desks, steward_of(desks, task))
    assert not any(desk.waiting("plan", task) for desk in rest)
    assert any(desk.waiting("publish", task) for desk in rest)


def test_a_run_from_one_side_of_a_cut_starts_after_the_records_of_the_other_side() -> None:
    desks = mesh("a", "b", "c")
    (task,) = desks[0].submit(spec("many", **SINCE))
    settle(*desks)
    run_all(desks, 0.5)
    collected(desks, task, high=50)
    lone = steward_of(desks, task)
    rest = dead(desks, lone)
    rest[0].wish(task, "run", run="20")
    run_all(rest, 0.5)
    collected(rest, task, high=100)
    lone.join(*(member(str(one.name), state=State.ALIVE if one is lone else State.DEAD) for one in desks))
    lone.core.executor.pause(paused=True)
    lone.wish(task, "run", run="21")
    lone.step()
    fact = lone.run_fact(task, "21")
    assert fact is not None
    assert (fact.since, lone.waiting("plan", task)) == ((50, True), [])
    lone.outbox = []
    for desk in desks:
        desk.join(*(member(str(one.name), since=desk.now) for one in desks))
    run_all(desks, 1.0)
    lone.core.executor.pause(paused=False)
    run_all(desks, 4.0)
    (planner,) = (desk for desk in desks if desk.waiting("plan", task))
    since = planner.one("plan", task).since
    assert since is not None
    assert since.value == 100


def test_the_start_of_a_run_that_is_prepared_again_is_recorded() -> None:
    """Otherwise the next steward would start the shards from the old cursor, and collect records twice."""
    desk = Desk()
    desk.join()
    (task,) = desk.submit(spec("many", **SINCE))
    desk.wish(task, "run", run="second")
    desk.plan(desk.one("plan"), "x")
    desk.step()
    desk.end(desk.one("shard"), high=50, written=1)
    desk.step()
    publish = desk.one("publish")
    desk.core.executor.pause(paused=True)
    desk.end(publish)
    desk.step()
    fact = desk.run_fact(task, "second")
    assert fact is not None
    assert (fact.since, desk.waiting("plan")) == ((50, True), [])
    at = parse(task)
    assert at is not None
    late = msgspec.structs.replace(fact, state="succeeded", cursor=100, published=True)
    desk.core.write(
        at.slot, [(at.batch, key_of("r", at.batch, at.place, "late", "other.1"), late)], desk.now, desk.wall
    )
    desk.core.executor.pause(paused=False)
    desk.step(2.0)
    since, fact = desk.one("plan").since, desk.run_fact(task, "second")
    assert since is not None
    assert since.value == 100
    assert fact is not None
    assert fact.since == (100, True)


@pytest.mark.parametrize("victim", NAMES)
def test_the_lesser_side_begins_no_run_of_a_task_that_pauses(victim: str) -> None:
    """It does not know what the other side collects, so the run would start from an old cursor."""
    net = Mesh()
    (task,) = net.desks[0].submit(spec("many", on_partition="pause", **SINCE))
    net.run(2.0)
    lone = next(desk for desk in net.desks if desk.name == victim)
    for desk in net.desks:
        for job in desk.waiting("plan"):
            desk.end(job, "failed", error="x", code="x", retryable=False)
    net.run(1.0)
    net.cut = victim
    net.see(frozenset(frozenset({victim, name}) for name in NAMES if name != victim))
    net.run(2 * TTL)
    for desk in net.desks:
        desk.wish(task, "run", run=f"of-{desk.name}")
    net.run(2 * TTL)
    assert lone.run_fact(task, f"of-{victim}") is None
    at = parse(task)
    assert at is not None
    assert "no majority" in (TaskReader(lone.core, at, WALL).state()[1] or "")
    assert any(desk.waiting("plan", task) for desk in net.desks if desk is not lone)
    net.cut = None
    net.see(frozenset())
    net.run(3 * TTL)
    assert any(desk.waiting("plan", task) for desk in net.desks)


def test_a_published_run_does_not_count_the_shards_of_another_plan() -> None:
    """`collect verify` compares this with the manifest."""
    desk = Desk()
    desk.join()
    (task,) = desk.submit(spec("many"))
    desk.plan(desk.one("plan"), "x")
    desk.step()
    desk.end(desk.one("shard"), written=3)
    desk.step()
    desk.end(desk.one("publish"))
    desk.step()
    at = parse(task)
    assert at is not None
    key = key_of("d", at.batch, at.place, FIRST_RUN, "other.1", 7)
    ended = Ended("y", (0, "other", 1), "succeeded", totals=Totals(2, 2))
    desk.core.write(at.slot, [(at.batch, key, Finished([ended]))], desk.now, desk.wall)
    desk.flush()
    (run,) = TaskReader(desk.core, at, WALL).runs()
    assert run.records.written == 3


def hears(desk: Desk, task: str, key: str, fact: Fact) -> None:
    """A fact of the earlier steward `OTHER` arrives."""
    at = parse(task)
    assert at is not None
    other = Desk("z")
    other.join()
    other.core.replicator.write(at.slot, [(at.batch, key, fact)], other.now)
    other.flush()
    desk.core.receive(other.name, Envelopes(list(other.log.values())), desk.now, desk.wall)
    desk.flush()


def test_a_live_task_that_another_steward_ended_in_bulk_is_stopped() -> None:
    (desk,) = mesh("a")
    (task,) = desk.submit(spec())
    job = desk.one("solo")
    desk.end(job, "progress")
    at = desk.reader(task).id
    group = BulkGroup(at.slot, at.batch, "t", 5, [0])
    group.settle(group.take(1, desk.name, 0.0), Counts(1, 1))
    outcomes = group.take_outcomes(WALL)
    assert outcomes is not None
    hears(desk, task, key_of("o", at.batch, OTHER, 1), outcomes)
    assert desk.state(task) == "succeeded"
    assert desk.stops == [(job.key, False)]
    assert not desk.core.steward.table.tasks
    desk.core.table.keep_runs = 4
    for number in range(1, 13):
        desk.wish(task, "run", run=run_name("run", "t", str(number), now_ms=WALL, revision=number))
        desk.end(desk.started[-1], written=1)
    facts = desk.reader(task).facts
    assert len(facts.runs) <= 5
    assert FIRST_RUN not in facts.runs
    assert [list(summary.states) for summary in facts.summaries] == [["succeeded"]]


def without_wish(*wishes: str, missing: int = 1, **fields: Any) -> tuple[Desk, str, str]:
    """A task, and its second run. Another steward has begun it, but the last `missing` wishes are unknown here."""
    (desk,) = mesh("a")
    (task,) = desk.submit(spec(**fields))
    desk.end(desk.one("solo"))
    for kind in wishes:
        desk.wish(task, kind)
    desk.step(5)
    run = run_name("run", "t", "key", now_ms=desk.wall, revision=len(wishes) + missing)
    begun = RunFact(token=(0, "z", 1), state="running", scheduled_ms=desk.wall, started_ms=desk.wall)
    hears(desk, task, key_of("r", desk.reader(task).id.batch, 0, run, OTHER), begun)
    desk.step(5)
    assert desk.state(task, run) == desk.reader(task).state()[0] == "running"
    assert not desk.jobs
    return desk, task, run


@pytest.mark.parametrize("before", [(), ("cancel",)])
def test_a_run_that_is_known_before_its_wish_waits_for_it(before: tuple[str, ...]) -> None:
    desk, task, run = without_wish(*before)
    assert "waits for the request" in str(desk.reader(task).state()[1])
    desk.wish(task, "run", run=run)
    desk.end(desk.one("solo"))
    assert desk.state(task, run) == "succeeded"


@pytest.mark.parametrize(("missing", "ahead"), [(1, -3600), (2, 0)])
def test_a_run_whose_wish_is_lost_can_be_cancelled(missing: int, ahead: float) -> None:
    desk, task, run = without_wish(missing=missing)
    desk.ahead = ahead
    desk.wish(task, "cancel")
    assert desk.state(task, run) == "cancelled"


def test_a_later_run_takes_over_what_a_run_without_a_wish_has_read_from_a_queue() -> None:
    desk, task, run = without_wish(mode="incremental")
    desk.wish(task, "cancel")
    desk.wish(task, "run", run=run_name("run", "t", "later", now_ms=desk.wall, revision=2))
    assert desk.state(task, run) == "cancelled"
    assert desk.one("solo").origin == run


def test_a_later_run_waits_behind_a_run_whose_wish_is_late() -> None:
    desk, task, run = without_wish()
    later = run_name("run", "t", "later", now_ms=desk.wall, revision=1)
    desk.wish(task, "run", run=later)
    assert not desk.jobs
    wish = CommandFact(1, "run", WALL, [0], run=run)
    at = desk.reader(task).id
    desk.core.write(at.slot, [(at.batch, key_of("w", at.batch, "late", desk.core.writer), wish)], desk.now, desk.wall)
    desk.flush()
    for name in (run, later):
        desk.end(desk.one("solo"))
        assert desk.state(task, name) == "succeeded"


def test_one_request_through_two_nodes_leaves_no_run_waiting() -> None:
    desk, task, run = without_wish()
    for name in (run_name("run", "t", "key", now_ms=WALL, revision=1), run):
        desk.wish(task, "run", run=name)
    desk.end(desk.one("solo"))
    assert desk.state(task, run) == "cancelled"
    assert not desk.core.table.tasks
