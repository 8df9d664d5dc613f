"""The state of a task whose dead letters are replayed."""

import pytest

from node.core.protocol.jobs import Counts, DeadLetter
from node.core.task_view import TaskReader
from node.services.tasks.dead_letters import lease_is_lost
from sharding.ids import parse
from sharding.ownership import Token
from state.merge import letters_of
from tests.node.core.harness import Desk, spec


@pytest.fixture
def desk() -> Desk:
    desk = Desk()
    desk.join()
    return desk


def two_letters(desk: Desk, **fields: object) -> tuple[str, list[dict[str, object]]]:
    """A task whose run has set two records aside, and its letters as the arguments of a replay."""
    (task,) = desk.submit(spec("many", **fields))
    desk.plan(desk.one("plan"), "x")
    desk.step()
    letters = tuple(
        DeadLetter(shard="x", stream="s", position=n, step="sink", code="bad", reason="why", record={}) for n in (1, 2)
    )
    desk.end(desk.one("shard"), counts=Counts(3, 1, 0, 2), letters=letters)
    desk.step()
    desk.end(desk.one("publish", task))
    desk.step()
    batch, place = desk.batch(task)
    ids = [letter.id for _, letter in letters_of(batch.tasks[place])]
    return task, [{"id": one, "record": {}} for one in ids]


def replay(desk: Desk, task: str, run: str, letters: list[dict[str, object]], again: int) -> str:
    """Replay these letters, of which the first `again` are set aside again. Returns the state of the run."""
    desk.wish(task, "letters", run=run, letters=letters)
    refused = tuple(
        DeadLetter(shard="letters", stream="s", position=n, step="sink", code="bad", reason="why", record={})
        for n in range(1, again + 1)
    )
    done = len(letters) - again
    desk.end(desk.one("shard"), counts=Counts(len(letters), done, 0, again), letters=refused)
    desk.step()
    desk.end(desk.one("publish", task))
    desk.step()
    return desk.state(task, run)


def test_a_replay_that_leaves_letters_again_is_partial(desk: Desk) -> None:
    task, letters = two_letters(desk)
    assert replay(desk, task, "r1", letters, again=2) == "partial"
    assert replay(desk, task, "r2", letters, again=1) == "partial"
    at = parse(task)
    assert at is not None
    reader = TaskReader(desk.core, at, desk.wall)
    assert (reader.state()[0], len(reader.dead_letters())) == ("partial", 1)


def test_a_replay_is_partial_until_no_letter_is_left(desk: Desk) -> None:
    task, letters = two_letters(desk)
    assert replay(desk, task, "r1", letters[:1], again=0) == "partial"
    assert replay(desk, task, "r2", letters[1:], again=0) == "succeeded"


def again(desk: Desk, task: str, run: str, letters: tuple[DeadLetter, ...]) -> list[str]:
    """Run the task once more. Returns the ids of the letters that are listed then."""
    desk.wish(task, "run", run=run)
    desk.plan(desk.one("plan"), "x")
    desk.step()
    desk.end(desk.one("shard"), counts=Counts(3, 3 - len(letters), 0, len(letters)), letters=letters)
    desk.step()
    desk.end(desk.one("publish", task))
    desk.step()
    batch, place = desk.batch(task)
    return [f"{run}: {letter.id}" for run, letter in letters_of(batch.tasks[place])]


@pytest.mark.parametrize(
    ("fields", "kept"),
    [({}, 0), ({"sink": [{"plugin": "s", "key": ["id"], "mode": "upsert"}]}, 2)],
)
def test_a_full_run_replaces_the_dead_letters_of_earlier_runs(desk: Desk, fields: dict[str, object], kept: int) -> None:
    """Otherwise each run that met the record would list it once more, and a replay would write it as often."""
    task, _ = two_letters(desk, **fields)
    bad = DeadLetter(shard="x", stream="s", position=1, step="sink", code="bad", reason="why", record={})
    assert [one.split(":")[0] for one in again(desk, task, "r1", (bad,))] == ["0-submit"] * kept + ["r1"]
    assert len(again(desk, task, "r2", ())) == (3 if kept else 0)


def test_letters_are_taken_from_the_node_that_has_the_shard(desk: Desk) -> None:
    (task,) = desk.submit(spec("many"))
    desk.plan(desk.one("plan"), "x", "y")
    desk.step()
    job = desk.waiting("shard")[0]
    older, newer = (0, "b", 1), (job.token[0] + 1, "b", 1)

    def lost(node: str, token: Token) -> bool:
        return lease_is_lost(desk.reader(task), job.key, node=node, token=token)

    assert lost("b", job.token)
    assert lost("b", older)
    assert not lost("a", older), "a job outlives the steward that has started it"
    assert not lost("b", newer), "this steward has been replaced"
    desk.end(job)
    desk.step()
    assert lost("a", job.token), "the shard has ended"
    assert not lost("b", newer), "a later steward has not heard of the end, and waits for the shard"
