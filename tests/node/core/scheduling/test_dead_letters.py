"""A replay of dead letters: which letters run, and when they leave the list."""

from typing import Any

import pytest

from node.core.protocol.jobs import DeadLetter, JobCounts
from node.core.protocol.wire import pack_job
from sharding.ids import parse_task_id
from state import facts as model
from state import merge
from state.facts import ClearedLetters, RunFact
from tests.node.core.harness import CoreHarness, make_spec

RUNS = ("20260101T000000Z-000001-letters-a", "20260101T000000Z-000002-letters-b")


def make_letter(position: Any) -> DeadLetter:
    return DeadLetter(
        shard="x", stream="", position=position, step="transform t", code="bad", reason="is bad", record={"n": 1}
    )


@pytest.fixture
def harness() -> CoreHarness:
    """It has a task whose only run has left two letters."""
    harness = CoreHarness()
    harness.set_members()
    (task,) = harness.submit(make_spec("many"))
    harness.end_plan(harness.only_job("plan"), "x")
    harness.advance()
    harness.end_job(
        harness.only_job("shard"),
        counts=JobCounts(3, 1, 0, 2),
        letters=(make_letter([9, 1, 0]), make_letter([9, 3, 0])),
    )
    harness.advance()
    harness.end_job(harness.only_job("publish", task))
    harness.advance()
    return harness


def get_task_id(harness: CoreHarness) -> str:
    return harness.started[0].key.task


def list_letter_ids(harness: CoreHarness) -> list[str]:
    submission, place = harness.locate_task(get_task_id(harness))
    return [letter.id for _, letter in merge.list_dead_letters(submission.tasks[place])]


def request_replay(harness: CoreHarness, run: str) -> None:
    edited = [{"id": i, "record": {"edited": i}} for i in list_letter_ids(harness)]
    harness.send_command(get_task_id(harness), "letters", run=run, letters=edited)
    harness.advance()


def receive_foreign_replay(harness: CoreHarness, run: str, cleared: list[str]) -> None:
    """Another node reports a replay that has succeeded and cleared these letters."""
    at = parse_task_id(get_task_id(harness))
    assert at is not None
    place = (at.submission, at.task_index, run, harness.core.writer)
    ended = RunFact(token=(1, "z", 1), state="succeeded", scheduled_ms=1, started_ms=1, finished_ms=2)
    facts = [
        (at.submission, model.make_fact_key("x", *place, 1 << 30), ClearedLetters(cleared)),
        (at.submission, model.make_fact_key("r", *place), ended),
    ]
    harness.core.write_facts(at.slot, facts, harness.now, harness.wall)
    harness.flush()


def test_letters_leave_the_list_when_the_replay_is_published(harness: CoreHarness) -> None:
    request_replay(harness, RUNS[0])
    job = harness.only_job("shard")
    assert len(pack_job(job).letters) == 2
    harness.end_job(job, counts=JobCounts(2, 2))
    harness.advance()
    assert len(list_letter_ids(harness)) == 2
    harness.end_job(harness.only_job("publish"))
    harness.advance()
    assert (harness.run_state(get_task_id(harness), RUNS[0]), list_letter_ids(harness)) == ("succeeded", [])


def test_a_record_is_replayed_from_the_step_that_refused_it(harness: CoreHarness) -> None:
    """Steps 1 and 2 of this task were transforms; they have changed the second record already."""
    request_replay(harness, RUNS[0])
    job = harness.only_job("shard")
    steps = {
        letter["edited"]: passed for letter, passed in zip(pack_job(job).letters, pack_job(job).passed, strict=True)
    }
    submission, place = harness.locate_task(get_task_id(harness))
    positions = {letter.id: letter.position for _, letter in merge.list_dead_letters(submission.tasks[place])}
    assert {tuple(positions[name]): passed for name, passed in steps.items()} == {(9, 1, 0): 0, (9, 3, 0): 2}


def test_letters_of_a_replay_that_cannot_be_published_stay(harness: CoreHarness) -> None:
    request_replay(harness, RUNS[0])
    harness.end_job(harness.only_job("shard"), counts=JobCounts(2, 2))
    harness.advance()
    harness.end_job(harness.only_job("publish"), "failed", code="sink-unwritable", error="no", retryable=False)
    harness.advance()
    assert (harness.run_state(get_task_id(harness), RUNS[0]), len(list_letter_ids(harness))) == ("failed", 2)


def test_a_replay_that_sets_letters_aside_again_has_succeeded_in_part(harness: CoreHarness) -> None:
    _, second = list_letter_ids(harness)
    request_replay(harness, RUNS[0])
    harness.end_job(harness.only_job("shard"), counts=JobCounts(2, 1, 0, 1), letters=(make_letter([2, 1, 0]),))
    harness.advance()
    harness.end_job(harness.only_job("publish"))
    harness.advance()
    assert (harness.run_state(get_task_id(harness), RUNS[0]), list_letter_ids(harness)) == ("partial", [second])


def test_two_replays_of_one_letter_deliver_it_once(harness: CoreHarness) -> None:
    first, _ = list_letter_ids(harness)
    for run in RUNS:
        request_replay(harness, run)
    harness.end_job(harness.only_job("shard"), counts=JobCounts(2, 1, 0, 1), letters=(make_letter([1, 1, 0]),))
    harness.advance()
    harness.end_job(harness.only_job("publish"))
    harness.advance()
    assert list_letter_ids(harness) == [first]
    job = harness.only_job("shard")
    assert (job.key.run, pack_job(job).letters) == (RUNS[1], ({"edited": first}, None))
    harness.end_job(job, counts=JobCounts(1, 1))
    harness.advance()
    harness.end_job(harness.only_job("publish"))
    harness.advance()
    assert (harness.run_state(get_task_id(harness), RUNS[1]), list_letter_ids(harness)) == ("succeeded", [])


def test_a_dead_letter_keeps_its_number_when_one_before_it_is_cleared(harness: CoreHarness) -> None:
    """Between two attempts this node learns that a replay on the other side of a partition has cleared the first
    letter.
    """
    first, second = list_letter_ids(harness)
    request_replay(harness, RUNS[0])
    harness.end_job(
        harness.only_job("shard"), "failed", counts=JobCounts(), code="down", error="is down", retryable=True
    )
    receive_foreign_replay(harness, RUNS[1], [first])
    assert list_letter_ids(harness) == [second]
    harness.advance(10)
    job = harness.only_job("shard")
    assert pack_job(job).letters == (None, {"edited": second})
    harness.end_job(job, counts=JobCounts(1, 0, 0, 1), letters=(make_letter([2, 1, 0]),))
    harness.advance()
    harness.end_job(harness.only_job("publish"))
    harness.advance()
    assert (harness.run_state(get_task_id(harness), RUNS[0]), list_letter_ids(harness)) == ("partial", [second])


def test_a_replay_of_delivered_letters_runs_nothing(harness: CoreHarness) -> None:
    for run in RUNS:
        request_replay(harness, run)
    harness.end_job(harness.only_job("shard"), counts=JobCounts(2, 2))
    harness.advance()
    harness.end_job(harness.only_job("publish"))
    harness.advance()
    assert harness.find_jobs("shard") == harness.find_jobs("solo") == harness.find_jobs("plan") == []
    harness.end_job(harness.only_job("publish"))
    harness.advance()
    assert harness.run_state(get_task_id(harness), RUNS[1]) == "succeeded"
