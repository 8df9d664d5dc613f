"""What a steward tells executors about earlier runs, and what it does about shards that a sink has lost."""

import pytest
from msgspec.structs import replace

from node.core import user_facts
from node.core.protocol.jobs import Job, hash_position
from node.core.scheduling.results import MAX_REPEATS
from node.core.scheduling.run_start import list_covered_range_parts
from state.facts import FIRST_RUN, SubmitPart
from tests.node.core.harness import CoreHarness, make_spec

INCREMENTAL = {"mode": "incremental", "incremental": {"field": "n"}}


@pytest.fixture
def desk() -> CoreHarness:
    desk = CoreHarness()
    desk.set_members()
    return desk


def finish_shards(desk: CoreHarness, max_cursor: int | None = None) -> Job:
    """End all leased shards, and return the job that publishes."""
    desk.advance()
    for job in desk.find_jobs("shard"):
        desk.end_job(job, written=10, position=10, attempt=job.attempt, max_cursor=max_cursor)
    desk.advance()
    return desk.only_job("publish")


def report_lost_shard(desk: CoreHarness, publish: Job, shard: str) -> None:
    desk.end_job(publish, "failed", attempt=publish.attempt, error="lost", lost_shards=(shard,))
    desk.advance()


def test_only_lost_shards_are_repeated_and_the_cursor_comes_from_the_repetition(desk: CoreHarness) -> None:
    (task,) = desk.submit(make_spec("many", **INCREMENTAL))
    desk.end_plan(desk.only_job("plan"), "a", "b")
    desk.advance()
    for job, max_cursor in zip(desk.find_jobs("shard"), [5, 9], strict=True):
        desk.end_job(job, written=10, position=10, max_cursor=max_cursor)
    desk.advance()
    assert desk.only_job("publish").positions == (hash_position(10),) * 2
    report_lost_shard(desk, desk.only_job("publish"), "b")
    again = desk.only_job("shard")
    assert (again.key.shard, again.resume, again.max_cursor) == ("b", None, None)
    desk.end_job(finish_shards(desk, max_cursor=7))
    fact = desk.get_run_fact(task)
    assert fact is not None
    assert (fact.state, fact.totals.written, fact.cursor) == ("succeeded", 20, 7)


def test_a_sink_that_keeps_losing_shards_fails_the_run(desk: CoreHarness) -> None:
    (task,) = desk.submit(make_spec("many"))
    desk.end_plan(desk.only_job("plan"), "a")
    for _ in range(MAX_REPEATS + 1):
        report_lost_shard(desk, finish_shards(desk), "a")
    assert desk.run_state(task) == "failed"


def test_a_lost_range_whose_repetition_fails_is_not_covered(desk: CoreHarness) -> None:
    (task,) = desk.submit(make_spec("many", mode="range", range={"field": "n", "from": 0, "to": 2}))
    desk.end_plan(desk.only_job("plan"), "a", "b", a=(0, 1), b=(1, 2))
    report_lost_shard(desk, finish_shards(desk), "b")
    desk.end_job(desk.only_job("shard"), "failed", attempt=2, retryable=False)
    desk.advance()
    assert desk.run_state(task) == "failed"
    assert list_covered_range_parts(desk.get_reader(task).live_task, 0) == []


def test_the_last_published_run_outlives_pruning(desk: CoreHarness) -> None:
    """A task that is stopped fails on every run of its schedule, and must not forget why."""
    desk.core.scheduler.keep_runs = 2
    (task,) = desk.submit(make_spec("many", schedule="* * * * *", **INCREMENTAL))
    desk.complete_next_run(1, notes={})
    (published,) = desk.get_reader(task).facts.runs
    for number in range(8):
        desk.complete_next_run(number, notes={}, fails=True)
    assert published not in desk.get_reader(task).facts.runs
    desk.advance(60, pace=61)
    past = desk.only_job("plan").past
    assert past is not None
    assert (past.last_run, past.last_run_with_records, past.later_runs) == (published, published, ())


def test_a_run_that_a_sink_stopped_is_not_continued(desk: CoreHarness) -> None:
    """The sink may have another task's run under the same id."""
    (task,) = desk.submit(make_spec("solo", mode="incremental"))
    desk.end_job(desk.only_job("solo"), "failed", retryable=False, sink_generation=0)
    desk.send_command(task, "run", run="second", accept_sink=True)
    job = desk.only_job("solo")
    assert job.past is not None
    assert job.past.accept_sink
    assert job.sink_run != FIRST_RUN


def test_a_task_that_two_nodes_accepted_has_both_identities(desk: CoreHarness) -> None:
    (task,) = desk.submit(make_spec("many"), name="twice", key="key")
    entry, slot = desk.locate_task(task)[0], desk.get_reader(task).id.slot
    first = entry.created_ms
    (submission,) = user_facts.split_submit(
        [make_spec("many")], tenant="t", key="other", region="local", name="twice", slots=8
    )
    origin = user_facts.SubmitOrigin(node="b", writer=desk.core.writer)
    ((_, _, part),) = user_facts.build_submit_facts(submission, origin, tenant="t", key="other", now_ms=first)
    assert isinstance(part, SubmitPart)
    assert slot == submission.slot
    entry.add_part(entry.segment, min(entry.parts.values()).key, replace(part, created_ms=first - 5))
    desk.end_plan(desk.only_job("plan"), "a")
    past = finish_shards(desk).past
    assert past is not None
    assert past.created_ms == (first - 5, first)


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_checkpoints_are_encrypted_only_if_all_nodes_can_decrypt_them(desk: CoreHarness, *, is_upgraded: bool) -> None:
    desk.core.scheduler.outdated_nodes = [] if is_upgraded else ["old"]
    desk.submit(make_spec("many"))
    assert bool(desk.only_job("plan").checkpoint_key) == is_upgraded
