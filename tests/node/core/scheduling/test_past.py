"""What a steward tells executors about earlier runs, and what it does about shards that a sink has lost."""

import pytest
from msgspec.structs import replace

from node.core import user_facts
from node.core.protocol.jobs import Job, position_digest
from node.core.scheduling.results import MAX_REPEATS
from node.core.scheduling.run_start import covered_by
from state.facts import FIRST_RUN, Part
from tests.node.core.harness import Desk, spec

INCREMENTAL = {"mode": "incremental", "incremental": {"field": "n"}}


@pytest.fixture
def desk() -> Desk:
    desk = Desk()
    desk.join()
    return desk


def finish_shards(desk: Desk, high: int | None = None) -> Job:
    """End all leased shards, and return the job that publishes."""
    desk.step()
    for job in desk.waiting("shard"):
        desk.end(job, written=10, position=10, attempt=job.attempt, high=high)
    desk.step()
    return desk.one("publish")


def lose(desk: Desk, publish: Job, shard: str) -> None:
    desk.end(publish, "failed", attempt=publish.attempt, error="lost", lost_shards=(shard,))
    desk.step()


def test_only_lost_shards_are_repeated_and_the_cursor_comes_from_the_repetition(desk: Desk) -> None:
    (task,) = desk.submit(spec("many", **INCREMENTAL))
    desk.plan(desk.one("plan"), "a", "b")
    desk.step()
    for job, high in zip(desk.waiting("shard"), [5, 9], strict=True):
        desk.end(job, written=10, position=10, high=high)
    desk.step()
    assert desk.one("publish").positions == (position_digest(10),) * 2
    lose(desk, desk.one("publish"), "b")
    again = desk.one("shard")
    assert (again.key.shard, again.resume, again.high) == ("b", None, None)
    desk.end(finish_shards(desk, high=7))
    fact = desk.run_fact(task)
    assert fact is not None
    assert (fact.state, fact.totals.written, fact.cursor) == ("succeeded", 20, 7)


def test_a_sink_that_keeps_losing_shards_fails_the_run(desk: Desk) -> None:
    (task,) = desk.submit(spec("many"))
    desk.plan(desk.one("plan"), "a")
    for _ in range(MAX_REPEATS + 1):
        lose(desk, finish_shards(desk), "a")
    assert desk.state(task) == "failed"


def test_a_lost_range_whose_repetition_fails_is_not_covered(desk: Desk) -> None:
    (task,) = desk.submit(spec("many", mode="range", range={"field": "n", "from": 0, "to": 2}))
    desk.plan(desk.one("plan"), "a", "b", a=(0, 1), b=(1, 2))
    lose(desk, finish_shards(desk), "b")
    desk.end(desk.one("shard"), "failed", attempt=2, retryable=False)
    desk.step()
    assert desk.state(task) == "failed"
    assert covered_by(desk.reader(task).work, 0) == []


def test_the_last_published_run_outlives_pruning(desk: Desk) -> None:
    """A task that is stopped fails on every run of its schedule, and must not forget why."""
    desk.core.table.keep_runs = 2
    (task,) = desk.submit(spec("many", schedule="* * * * *", **INCREMENTAL))
    desk.next_run(1, notes={})
    (published,) = desk.reader(task).facts.runs
    for number in range(8):
        desk.next_run(number, notes={}, fails=True)
    assert published not in desk.reader(task).facts.runs
    desk.step(60, pace=61)
    past = desk.one("plan").past
    assert past is not None
    assert (past.last_run, past.last_run_with_records, past.later_runs) == (published, published, ())


def test_a_run_that_a_sink_stopped_is_not_continued(desk: Desk) -> None:
    """The sink may have another task's run under the same id."""
    (task,) = desk.submit(spec("solo", mode="incremental"))
    desk.end(desk.one("solo"), "failed", retryable=False, sink_generation=0)
    desk.wish(task, "run", run="second", accept_sink=True)
    job = desk.one("solo")
    assert job.past is not None
    assert job.past.accept_sink
    assert job.sink_run != FIRST_RUN


def test_a_task_that_two_nodes_accepted_has_both_identities(desk: Desk) -> None:
    (task,) = desk.submit(spec("many"), name="twice", key="key")
    entry, slot = desk.batch(task)[0], desk.reader(task).id.slot
    first = entry.created_ms
    (submission,) = user_facts.group([spec("many")], tenant="t", key="other", region="local", name="twice", slots=8)
    origin = user_facts.Origin(node="b", writer=desk.core.writer)
    ((_, _, part),) = user_facts.submit_facts(submission, origin, tenant="t", key="other", now_ms=first)
    assert isinstance(part, Part)
    assert slot == submission.slot
    entry.add_part(entry.segment, min(entry.parts.values()).key, replace(part, created_ms=first - 5))
    desk.plan(desk.one("plan"), "a")
    past = finish_shards(desk).past
    assert past is not None
    assert past.created_ms == (first - 5, first)
