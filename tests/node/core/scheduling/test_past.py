"""What a steward tells executors about earlier runs, and what it does about shards that a sink has lost."""

import pytest
from msgspec.structs import replace

from node.core import user_facts
from node.core.protocol.jobs import Job, hash_position
from node.core.protocol.wire import pack_job
from node.core.scheduling.results import MAX_REPEATS
from node.core.scheduling.run_start import list_covered_range_parts
from state.facts import FIRST_RUN, SubmitPart
from tests.node.core.harness import CoreHarness, make_spec

INCREMENTAL = {"mode": "incremental", "incremental": {"field": "n"}}


@pytest.fixture
def harness() -> CoreHarness:
    harness = CoreHarness()
    harness.set_members()
    return harness


def finish_shards(harness: CoreHarness, max_cursor: int | None = None) -> Job:
    """End all leased shards, and return the job that publishes."""
    harness.advance()
    for job in harness.find_jobs("shard"):
        harness.end_job(job, written=10, position=10, attempt=job.attempt, max_cursor=max_cursor)
    harness.advance()
    return harness.only_job("publish")


def report_lost_shard(harness: CoreHarness, publish: Job, shard: str) -> None:
    harness.end_job(publish, "failed", attempt=publish.attempt, error="lost", lost_shards=(shard,))
    harness.advance()


def test_only_lost_shards_are_repeated_and_the_cursor_comes_from_the_repetition(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("many", **INCREMENTAL))
    harness.end_plan(harness.only_job("plan"), "a", "b")
    harness.advance()
    for job, max_cursor in zip(harness.find_jobs("shard"), [5, 9], strict=True):
        harness.end_job(job, written=10, position=10, max_cursor=max_cursor)
    harness.advance()
    assert pack_job(harness.only_job("publish")).positions == (hash_position(10),) * 2
    report_lost_shard(harness, harness.only_job("publish"), "b")
    again = harness.only_job("shard")
    assert (again.key.shard, again.resume, again.max_cursor) == ("b", None, None)
    harness.end_job(finish_shards(harness, max_cursor=7))
    fact = harness.get_run_fact(task)
    assert fact is not None
    assert (fact.state, fact.totals.written, fact.cursor) == ("succeeded", 20, 7)


def test_a_sink_that_keeps_losing_shards_fails_the_run(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("many"))
    harness.end_plan(harness.only_job("plan"), "a")
    for _ in range(MAX_REPEATS + 1):
        report_lost_shard(harness, finish_shards(harness), "a")
    assert harness.run_state(task) == "failed"


def test_a_lost_range_whose_repetition_fails_is_not_covered(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("many", mode="range", range={"field": "n", "from": 0, "to": 2}))
    harness.end_plan(harness.only_job("plan"), "a", "b", a=(0, 1), b=(1, 2))
    report_lost_shard(harness, finish_shards(harness), "b")
    harness.end_job(harness.only_job("shard"), "failed", attempt=2, retryable=False)
    harness.advance()
    assert harness.run_state(task) == "failed"
    assert list_covered_range_parts(harness.get_reader(task).live_task, 0) == []


def test_the_last_published_run_outlives_pruning(harness: CoreHarness) -> None:
    """A task that is stopped fails on every run of its schedule, and must not forget why."""
    harness.core.scheduler.keep_runs = 2
    (task,) = harness.submit(make_spec("many", schedule="* * * * *", **INCREMENTAL))
    harness.complete_next_run(1, notes={})
    (published,) = harness.get_reader(task).facts.runs
    for number in range(8):
        harness.complete_next_run(number, notes={}, fails=True)
    assert published not in harness.get_reader(task).facts.runs
    harness.advance(60, pace=61)
    past = harness.only_job("plan").past
    assert past is not None
    assert (past.last_run, past.last_run_with_records, past.later_runs) == (published, published, ())


def test_a_run_that_a_sink_stopped_is_not_continued(harness: CoreHarness) -> None:
    """The sink may have another task's run under the same id."""
    (task,) = harness.submit(make_spec("solo", mode="incremental"))
    harness.end_job(harness.only_job("solo"), "failed", retryable=False, sink_generation=0)
    harness.send_command(task, "run", run="second", accept_sink=True)
    job = harness.only_job("solo")
    assert job.past is not None
    assert job.past.accept_sink
    assert job.sink_run != FIRST_RUN


def test_a_task_that_two_nodes_accepted_has_both_identities(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("many"), name="twice", key="key")
    entry, slot = harness.locate_task(task)[0], harness.get_reader(task).id.slot
    first = entry.created_ms
    (submission,) = user_facts.split_submit(
        [make_spec("many")], tenant="t", key="other", region="local", name="twice", slots=8
    )
    origin = user_facts.SubmitOrigin(node="b", writer=harness.core.writer)
    ((_, _, part),) = user_facts.build_submit_facts(submission, origin, tenant="t", key="other", now_ms=first)
    assert isinstance(part, SubmitPart)
    assert slot == submission.slot
    entry.add_part(entry.segment, min(entry.parts.values()).key, replace(part, created_ms=first - 5))
    harness.end_plan(harness.only_job("plan"), "a")
    past = finish_shards(harness).past
    assert past is not None
    assert past.created_ms == (first - 5, first)


def test_a_job_has_the_key_of_its_checkpoints(harness: CoreHarness) -> None:
    harness.submit(make_spec("many"))
    assert harness.only_job("plan").checkpoint_key
