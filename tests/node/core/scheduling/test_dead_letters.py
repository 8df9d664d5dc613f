"""A replay of dead letters: which letters run, and when they leave the list."""

from typing import Any

import pytest

from node.core.protocol.jobs import DeadLetter, JobCounts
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
def desk() -> CoreHarness:
    """It has a task whose only run has left two letters."""
    desk = CoreHarness()
    desk.set_members()
    (task,) = desk.submit(make_spec("many"))
    desk.end_plan(desk.only_job("plan"), "x")
    desk.advance()
    desk.end_job(
        desk.only_job("shard"), counts=JobCounts(3, 1, 0, 2), letters=(make_letter([9, 1, 0]), make_letter([9, 3, 0]))
    )
    desk.advance()
    desk.end_job(desk.only_job("publish", task))
    desk.advance()
    return desk


def get_task_id(desk: CoreHarness) -> str:
    return desk.started[0].key.task


def list_letter_ids(desk: CoreHarness) -> list[str]:
    batch, place = desk.locate_task(get_task_id(desk))
    return [letter.id for _, letter in merge.list_dead_letters(batch.tasks[place])]


def request_replay(desk: CoreHarness, run: str) -> None:
    edited = [{"id": i, "record": {"edited": i}} for i in list_letter_ids(desk)]
    desk.send_command(get_task_id(desk), "letters", run=run, letters=edited)
    desk.advance()


def receive_foreign_replay(desk: CoreHarness, run: str, cleared: list[str]) -> None:
    """Another node reports a replay that has succeeded and cleared these letters."""
    at = parse_task_id(get_task_id(desk))
    assert at is not None
    place = (at.batch, at.group_index, run, desk.core.writer)
    ended = RunFact(token=(1, "z", 1), state="succeeded", scheduled_ms=1, started_ms=1, finished_ms=2)
    facts = [
        (at.batch, model.make_fact_key("x", *place, 1 << 30), ClearedLetters(cleared)),
        (at.batch, model.make_fact_key("r", *place), ended),
    ]
    desk.core.write_facts(at.slot, facts, desk.now, desk.wall)
    desk.flush()


def test_letters_leave_the_list_when_the_replay_is_published(desk: CoreHarness) -> None:
    request_replay(desk, RUNS[0])
    job = desk.only_job("shard")
    assert len(job.letters) == 2
    desk.end_job(job, counts=JobCounts(2, 2))
    desk.advance()
    assert len(list_letter_ids(desk)) == 2
    desk.end_job(desk.only_job("publish"))
    desk.advance()
    assert (desk.run_state(get_task_id(desk), RUNS[0]), list_letter_ids(desk)) == ("succeeded", [])


def test_a_record_is_replayed_from_the_step_that_refused_it(desk: CoreHarness) -> None:
    """Steps 1 and 2 of this task were transforms; they have changed the second record already."""
    request_replay(desk, RUNS[0])
    job = desk.only_job("shard")
    steps = {letter["edited"]: passed for letter, passed in zip(job.letters, job.passed, strict=True)}
    batch, place = desk.locate_task(get_task_id(desk))
    positions = {letter.id: letter.position for _, letter in merge.list_dead_letters(batch.tasks[place])}
    assert {tuple(positions[name]): passed for name, passed in steps.items()} == {(9, 1, 0): 0, (9, 3, 0): 2}


def test_letters_of_a_replay_that_cannot_be_published_stay(desk: CoreHarness) -> None:
    request_replay(desk, RUNS[0])
    desk.end_job(desk.only_job("shard"), counts=JobCounts(2, 2))
    desk.advance()
    desk.end_job(desk.only_job("publish"), "failed", code="sink-unwritable", error="no", retryable=False)
    desk.advance()
    assert (desk.run_state(get_task_id(desk), RUNS[0]), len(list_letter_ids(desk))) == ("failed", 2)


def test_a_replay_that_sets_letters_aside_again_has_succeeded_in_part(desk: CoreHarness) -> None:
    _, second = list_letter_ids(desk)
    request_replay(desk, RUNS[0])
    desk.end_job(desk.only_job("shard"), counts=JobCounts(2, 1, 0, 1), letters=(make_letter([2, 1, 0]),))
    desk.advance()
    desk.end_job(desk.only_job("publish"))
    desk.advance()
    assert (desk.run_state(get_task_id(desk), RUNS[0]), list_letter_ids(desk)) == ("partial", [second])


def test_two_replays_of_one_letter_deliver_it_once(desk: CoreHarness) -> None:
    first, _ = list_letter_ids(desk)
    for run in RUNS:
        request_replay(desk, run)
    desk.end_job(desk.only_job("shard"), counts=JobCounts(2, 1, 0, 1), letters=(make_letter([1, 1, 0]),))
    desk.advance()
    desk.end_job(desk.only_job("publish"))
    desk.advance()
    assert list_letter_ids(desk) == [first]
    job = desk.only_job("shard")
    assert (job.key.run, job.letters) == (RUNS[1], ({"edited": first}, None))
    desk.end_job(job, counts=JobCounts(1, 1))
    desk.advance()
    desk.end_job(desk.only_job("publish"))
    desk.advance()
    assert (desk.run_state(get_task_id(desk), RUNS[1]), list_letter_ids(desk)) == ("succeeded", [])


def test_a_dead_letter_keeps_its_number_when_one_before_it_is_cleared(desk: CoreHarness) -> None:
    """Between two attempts this node learns that a replay on the other side of a partition has cleared the first
    letter.
    """
    first, second = list_letter_ids(desk)
    request_replay(desk, RUNS[0])
    desk.end_job(desk.only_job("shard"), "failed", counts=JobCounts(), code="down", error="is down", retryable=True)
    receive_foreign_replay(desk, RUNS[1], [first])
    assert list_letter_ids(desk) == [second]
    desk.advance(10)
    job = desk.only_job("shard")
    assert job.letters == (None, {"edited": second})
    desk.end_job(job, counts=JobCounts(1, 0, 0, 1), letters=(make_letter([2, 1, 0]),))
    desk.advance()
    desk.end_job(desk.only_job("publish"))
    desk.advance()
    assert (desk.run_state(get_task_id(desk), RUNS[0]), list_letter_ids(desk)) == ("partial", [second])


def test_a_replay_of_delivered_letters_runs_nothing(desk: CoreHarness) -> None:
    for run in RUNS:
        request_replay(desk, run)
    desk.end_job(desk.only_job("shard"), counts=JobCounts(2, 2))
    desk.advance()
    desk.end_job(desk.only_job("publish"))
    desk.advance()
    assert desk.find_jobs("shard") == desk.find_jobs("solo") == desk.find_jobs("plan") == []
    desk.end_job(desk.only_job("publish"))
    desk.advance()
    assert desk.run_state(get_task_id(desk), RUNS[1]) == "succeeded"
