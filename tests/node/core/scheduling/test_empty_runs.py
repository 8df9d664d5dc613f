"""A run that found less than there was does not say that it succeeded, and replaces nothing."""

import pytest

from node.core.protocol.jobs import Counts
from state.facts import Drops
from tests.node.core.harness import Desk, spec

LOCAL_DATES: Drops = {"no value in 'day' that can be compared with the range": (3, "31.01.2024", False)}
AGAIN = "20991231T000000Z-000001-submit-x"
OUTSIDE: Drops = {"outside of the range": (3, "", True)}


def one_node() -> Desk:
    desk = Desk()
    desk.join()
    return desk


def again(desk: Desk, task: str) -> None:
    desk.wish(task, "run", run=AGAIN)


@pytest.mark.parametrize(("drops", "state"), [(LOCAL_DATES, "failed"), (OUTSIDE, "succeeded")])
def test_a_run_whose_records_were_all_unusable_fails(drops: Drops, state: str) -> None:
    desk = one_node()
    (task,) = desk.submit(spec("many"))
    desk.plan(desk.one("plan"), "x", "y")
    for job in desk.waiting("shard"):
        desk.end(job, counts=Counts(drops=drops))
    desk.step()
    if state == "succeeded":
        desk.end(desk.one("publish"))
    fact = desk.run_fact(task)
    assert fact is not None
    assert fact.state == state
    if state == "failed":
        assert "none of the 6 records could be used" in fact.error
        assert "31.01.2024" in fact.error


def test_an_empty_full_run_does_not_replace_what_is_published() -> None:
    desk = one_node()
    (task,) = desk.submit(spec("many"))
    desk.plan(desk.one("plan"), "x")
    desk.end(desk.one("shard"), written=5)
    desk.step()
    desk.end(desk.one("publish"))
    again(desk, task)
    desk.plan(desk.one("plan"), "x")
    desk.end(desk.one("shard"), written=0)
    desk.step()
    assert not desk.waiting("publish")
    fact = desk.run_fact(task, AGAIN)
    assert fact is not None
    assert (fact.state, "at least 1 are expected" in fact.error) == ("failed", True)


def test_unless_the_user_says_that_it_may_be_empty() -> None:
    desk = one_node()
    (task,) = desk.submit(spec("many", expect={"records": 0}))
    for written in (5, 0):
        desk.plan(desk.one("plan"), "x")
        desk.end(desk.one("shard"), written=written)
        desk.step()
        desk.end(desk.one("publish"))
        if written:
            again(desk, task)
    fact = desk.run_fact(task, AGAIN)
    assert fact is not None
    assert fact.state == "succeeded"


def test_a_job_that_does_everything_is_told_what_it_must_bring() -> None:
    desk = one_node()
    (task,) = desk.submit(spec())
    assert desk.one("solo").least == 0
    desk.end(desk.one("solo"), written=5)
    again(desk, task)
    assert desk.one("solo").least == 1


def test_a_small_first_run_must_bring_what_is_expected() -> None:
    desk = one_node()
    desk.submit(spec(expect={"records": 1000}))
    assert desk.one("solo").least == 1000


def test_a_small_run_tells_what_its_source_left_out() -> None:
    desk = one_node()
    (task,) = desk.submit(spec())
    desk.end(desk.one("solo"), counts=Counts(5, 5, drops=OUTSIDE))
    desk.step()
    fact = desk.run_fact(task)
    assert fact is not None
    assert (fact.state, fact.totals.drops) == ("succeeded", OUTSIDE)


@pytest.mark.parametrize(("gone", "least"), [("keep", 0), ("delete", 1), ("mark", 1)])
def test_an_empty_run_does_not_delete_the_rows_of_an_upsert(gone: str, least: int) -> None:
    desk = one_node()
    sink = {"plugin": "s", "mode": "upsert", "key": ["id"], "gone": gone}
    (task,) = desk.submit(spec(sink=[sink]))
    desk.end(desk.one("solo"), written=5)
    again(desk, task)
    assert desk.one("solo").least == least
