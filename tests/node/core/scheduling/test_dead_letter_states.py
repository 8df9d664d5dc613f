"""The state of a task whose dead letters are replayed."""

import pytest

from node.core.protocol.jobs import DeadLetter, JobCounts
from node.core.task_view import TaskReader
from node.services.tasks.storage.dead_letters import is_lease_lost
from sharding.ids import parse_task_id
from sharding.ownership import Token
from state.merge import list_dead_letters
from tests.node.core.harness import CoreHarness, make_spec


@pytest.fixture
def harness() -> CoreHarness:
    harness = CoreHarness()
    harness.set_members()
    return harness


def run_with_two_letters(harness: CoreHarness, **fields: object) -> tuple[str, list[dict[str, object]]]:
    """A task whose run has set two records aside, and its letters as the arguments of a replay."""
    (task,) = harness.submit(make_spec("many", **fields))
    harness.end_plan(harness.only_job("plan"), "x")
    harness.advance()
    letters = tuple(
        DeadLetter(shard="x", stream="s", position=n, step="sink", code="bad", reason="why", record={}) for n in (1, 2)
    )
    harness.end_job(harness.only_job("shard"), counts=JobCounts(3, 1, 0, 2), letters=letters)
    harness.advance()
    harness.end_job(harness.only_job("publish", task))
    harness.advance()
    submission, place = harness.locate_task(task)
    ids = [letter.id for _, letter in list_dead_letters(submission.tasks[place])]
    return task, [{"id": letter_id, "record": {}} for letter_id in ids]


def replay_letters(harness: CoreHarness, task: str, run: str, letters: list[dict[str, object]], again: int) -> str:
    """Replay these letters, of which the first `again` are set aside again. Returns the state of the run."""
    harness.send_command(task, "letters", run=run, letters=letters)
    refused = tuple(
        DeadLetter(shard="letters", stream="s", position=n, step="sink", code="bad", reason="why", record={})
        for n in range(1, again + 1)
    )
    done = len(letters) - again
    harness.end_job(harness.only_job("shard"), counts=JobCounts(len(letters), done, 0, again), letters=refused)
    harness.advance()
    harness.end_job(harness.only_job("publish", task))
    harness.advance()
    return harness.run_state(task, run)


def test_a_replay_that_leaves_letters_again_is_partial(harness: CoreHarness) -> None:
    task, letters = run_with_two_letters(harness)
    assert replay_letters(harness, task, "r1", letters, again=2) == "partial"
    assert replay_letters(harness, task, "r2", letters, again=1) == "partial"
    at = parse_task_id(task)
    assert at is not None
    reader = TaskReader(harness.core, at, harness.wall)
    assert (reader.get_state()[0], len(reader.list_dead_letters())) == ("partial", 1)


def test_a_replay_is_partial_until_no_letter_is_left(harness: CoreHarness) -> None:
    task, letters = run_with_two_letters(harness)
    assert replay_letters(harness, task, "r1", letters[:1], again=0) == "partial"
    assert replay_letters(harness, task, "r2", letters[1:], again=0) == "succeeded"


def test_the_last_correction_outlives_the_runs_that_are_pruned(harness: CoreHarness) -> None:
    harness.core.scheduler.keep_runs = 2
    task, (first, second) = run_with_two_letters(harness)
    submission, place = harness.locate_task(task)
    [origin] = {run for run, _ in list_dead_letters(submission.tasks[place])}
    for number in range(1, 4):
        corrected = first | {"record": {"try": number}}
        assert replay_letters(harness, task, f"r{number}", [corrected], again=1) == "partial"
    for number in range(4, 10):
        harness.send_command(task, "run", run=f"r{number}")
        harness.end_job(harness.only_job("plan"), "failed", error="x", code="x", retryable=False)
        harness.advance()

    facts = submission.tasks[place]
    assert "r3" not in facts.runs
    listed = [(run, letter.id, letter.record) for run, letter in list_dead_letters(facts)]
    assert listed == [(origin, first["id"], {"try": 3}), (origin, second["id"], {})]
    assert replay_letters(harness, task, "s1", [first, second], again=0) == "succeeded"
    assert list_dead_letters(facts) == []


def run_again(harness: CoreHarness, task: str, run: str, letters: tuple[DeadLetter, ...]) -> list[str]:
    """Run the task once more. Returns the ids of the letters that are listed then."""
    harness.send_command(task, "run", run=run)
    harness.end_plan(harness.only_job("plan"), "x")
    harness.advance()
    harness.end_job(harness.only_job("shard"), counts=JobCounts(3, 3 - len(letters), 0, len(letters)), letters=letters)
    harness.advance()
    harness.end_job(harness.only_job("publish", task))
    harness.advance()
    submission, place = harness.locate_task(task)
    return [f"{run}: {letter.id}" for run, letter in list_dead_letters(submission.tasks[place])]


@pytest.mark.parametrize(
    ("fields", "kept"),
    [({}, 0), ({"sink": [{"plugin": "s", "key": ["id"], "mode": "upsert"}]}, 2)],
)
def test_a_full_run_replaces_the_dead_letters_of_earlier_runs(
    harness: CoreHarness, fields: dict[str, object], kept: int
) -> None:
    """Otherwise each run that met the record would list it once more, and a replay would write it as often."""
    task, _ = run_with_two_letters(harness, **fields)
    bad = DeadLetter(shard="x", stream="s", position=1, step="sink", code="bad", reason="why", record={})
    assert [entry.split(":")[0] for entry in run_again(harness, task, "r1", (bad,))] == ["0-submit"] * kept + ["r1"]
    assert len(run_again(harness, task, "r2", ())) == (3 if kept else 0)


def test_letters_are_taken_from_the_node_that_has_the_shard(harness: CoreHarness) -> None:
    (task,) = harness.submit(make_spec("many"))
    harness.end_plan(harness.only_job("plan"), "x", "y")
    harness.advance()
    job = harness.find_jobs("shard")[0]
    older, newer = (0, "b", 1), (job.token[0] + 1, "b", 1)

    def lost(node: str, token: Token) -> bool:
        return is_lease_lost(harness.get_reader(task), job.key, node=node, token=token)

    assert lost("b", job.token)
    assert lost("b", older)
    assert not lost("a", older), "a job outlives the steward that has started it"
    assert not lost("b", newer), "this steward has been replaced"
    harness.end_job(job)
    harness.advance()
    assert lost("a", job.token), "the shard has ended"
    assert not lost("b", newer), "a later steward has not heard of the end, and waits for the shard"
